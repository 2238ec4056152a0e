//! How brokers go down and come back: kills, shutdowns, power cuts and pauses.

use std::collections::BTreeSet;

use corelog_base::io::disk::{DiskRequest, OpId};
use corelog_shard::event::Event;

use super::machine::DueCut;
use super::plan::{CutStyle, Theme};
use super::{Action, World};
use crate::check::journal::is_journal;
use crate::disk::{Loose, SimDisk};

impl World {
    /// Kills the process. Its machine keeps running, so each disk request in flight either completes or does not, and
    /// unsynced bytes can still be lost later.
    pub(super) fn kill(&mut self, broker: usize) {
        if self.machines[broker].process.is_none() {
            return;
        }
        self.counts.one("kills");
        self.line(|| format!("KILL broker {broker}"));
        self.end_process(broker);
    }

    /// Called when all shards have stopped.
    pub(super) fn process_stopped(&mut self, broker: usize) {
        self.line(|| format!("broker {broker} has stopped"));
        let has_failed = self.machines[broker].trouble.has_failed;
        self.end_process(broker);
        self.lose_files_if_planned(broker, has_failed);
        self.ending.on_stopped(broker);
        if !self.ending.is_stopping() {
            let down = 1 + self.random.below(100_000_000);
            self.after(down, Action::Start { broker });
        }
    }

    fn end_process(&mut self, broker: usize) {
        if self.machines[broker].trouble.has_failed {
            // The data of a failed fsync is lost, even though the process could still read it.
            return self.power_cut(broker, CutStyle::Torn(50), false);
        }
        self.count_broker(broker);
        let orders: Vec<(u16, OpId, bool)> = self.machines[broker]
            .disk
            .in_flight()
            .map(|(shard, op, request)| (shard, op, matches!(request, DiskRequest::Flush { .. })))
            .collect();
        let mut carried_out = BTreeSet::new();
        for (shard, op, is_flush) in orders {
            if self.random.chance(1, 2) {
                carried_out.insert((shard, op));
                if is_flush {
                    self.note_flushed(broker, shard, op);
                }
            }
        }
        let machine = &mut self.machines[broker];
        machine.process = None;
        machine.paused_until = None;
        machine.held.clear();
        machine.trouble.hung.iter_mut().for_each(Vec::clear);
        machine.disk.abandon(&carried_out);
        let keeps = self.random.chance(1, 2);
        self.end_streams_of(broker, keeps);
        if self.checks.disks.is_damaged {
            let image = self.machines[broker].disk.crash(|_| true);
            self.void_lost_entries(&image);
        }
    }

    fn end_streams_of(&mut self, broker: usize, keeps_socket: bool) {
        for stream in 0..self.streams.len() {
            for end in 0..2 {
                let state = &self.streams[stream].ends[end];
                if state.host == broker && !state.is_over {
                    self.owner_died(stream, end, keeps_socket);
                } else if state.host == broker {
                    // A paused process may not have learned of the close yet.
                    self.checks.answers.on_closed(stream as u64);
                }
            }
        }
    }

    /// Cuts the machine's power. Everything that has not been fsynced is lost, except what `style` keeps.
    pub(super) fn power_cut(&mut self, broker: usize, style: CutStyle, is_damaging: bool) {
        if !self.machines[broker].is_on {
            return;
        }
        self.counts.one("power losses");
        self.count_broker(broker);
        let random = &mut self.random;
        let (mut kept, mut lost) = (0, 0);
        let mut lost_sectors = Vec::new();
        let mut image = self.machines[broker].disk.crash(|loose| {
            let keep = match style {
                CutStyle::Bare => false,
                CutStyle::Torn(share) => random.chance(share, 100),
            };
            if let Loose::Sector { inode, position, .. } = loose {
                *(if keep { &mut kept } else { &mut lost }) += 1;
                lost_sectors.extend((!keep).then_some((*inode, *position)));
            }
            keep
        });
        let decays = self.plan.theme == Theme::Decay;
        let has_bad = decays && self.corrupt_under_head(broker, &mut image, &lost_sectors);
        // Skip the journals. Their entries count as durable once a replay has copied them into the segments.
        let files = image.files.iter().filter(|(path, _)| !is_journal(path));
        let checked =
            self.checks.on_durable_files(broker, files.map(|(_, bytes)| bytes.as_slice()));
        self.check(checked);
        if self.checks.take_unflushed_acks(broker) && kept == 0 {
            self.counts.one("leaders that lost acknowledged entries");
        }
        if is_damaging {
            self.damage(&mut image);
        }
        self.void_lost_entries(&image);
        let machine = &mut self.machines[broker];
        machine.disk = SimDisk::load(&image);
        machine.process = None;
        machine.trouble.has_failed = false;
        machine.paused_until = None;
        machine.held.clear();
        machine.due_cut = None;
        machine.is_on = false;
        machine.trouble.was_torn |= kept > 0 || has_bad;
        self.counts.add("sectors kept by power losses", kept);
        self.counts.add("sectors lost by power losses", lost);
        self.trace.mix(&[self.now, 50, image.digest()]);
        self.line(|| format!("POWER CUT of broker {broker}: {kept} sectors kept, {lost} lost"));
        self.end_streams_of(broker, false);
        self.pump_everything();
    }

    pub(super) fn plan_power_cut(&mut self, broker: usize, due: DueCut) {
        let Some(life) = self.machines[broker].life() else { return };
        self.machines[broker].due_cut = Some(due);
        // An idle disk completes nothing, so force the power cut after a delay.
        self.after(30_000_000, Action::PowerCut { broker, life });
    }

    pub(super) fn overdue_power_cut(&mut self, broker: usize, life: u64) {
        let machine = &self.machines[broker];
        if machine.life() != Some(life) {
            return;
        }
        if let Some(due) = machine.due_cut {
            self.cut_due(broker, due);
        } else if machine.trouble.has_failed {
            self.power_cut(broker, CutStyle::Torn(50), false);
            self.after(50_000_000, Action::Start { broker });
        }
    }

    fn cut_due(&mut self, broker: usize, due: DueCut) {
        self.power_cut(broker, due.style, due.damage);
        if due.again {
            self.counts.one("power cuts of a recovery planned");
            let (left, again) = (self.random.below(25) as u32, self.random.chance(1, 3));
            self.machines[broker].due_cut = Some(DueCut { left, again, ..due });
        }
        self.after(due.down, Action::Start { broker });
    }

    /// Restarts the machine, because a broker never reuses a disk that has failed a write.
    pub(super) fn give_up_disk(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        if !std::mem::replace(&mut machine.trouble.has_failed, true)
            && let Some(life) = machine.life()
        {
            let delay = 50_000_000 + self.random.below(300_000_000);
            self.after(delay, Action::PowerCut { broker, life });
        }
    }

    /// True if the power has just failed.
    pub(super) fn count_down_to_power_cut(&mut self, broker: usize) -> bool {
        match &mut self.machines[broker].due_cut {
            Some(due) if due.left == 0 => {
                let due = *due;
                self.cut_due(broker, due);
                true
            }
            Some(due) => {
                due.left -= 1;
                false
            }
            None => false,
        }
    }

    pub(super) fn pause(&mut self, broker: usize, length: u64) {
        self.with_workloads(|workloads, _| workloads.groups.forget_streams());
        let until = self.now + length;
        let machine = &mut self.machines[broker];
        if machine.process.is_none() || machine.paused_until.is_some() {
            return;
        }
        machine.paused_until = Some(until);
        self.counts.one("pauses");
        self.after(length, Action::Resume { broker, until });
    }

    pub(super) fn resume(&mut self, broker: usize, until: u64) {
        if self.machines[broker].paused_until == Some(until) {
            self.machines[broker].paused_until = None;
            self.line(|| format!("broker {broker} goes on"));
            self.checks.access.on_resumed(broker, self.now);
            for action in std::mem::take(&mut self.machines[broker].held) {
                self.after(0, action);
            }
            self.pump_everything();
        }
    }

    pub(super) fn stop_broker(&mut self, broker: usize) {
        if !self.machines[broker].is_ready() || self.machines[broker].paused_until.is_some() {
            return;
        }
        self.counts.one("stops in good order");
        let Some(process) = &mut self.machines[broker].process else { return };
        process.is_stopping = true;
        for shard in 0..process.shards.len() {
            self.step(broker, shard, Event::Stop);
        }
    }
}
