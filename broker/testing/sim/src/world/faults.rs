//! Injects the planned faults.

use super::machine::DueCut;
use super::plan::empty_disk::BackupStep;
use super::plan::{CutWay, FaultKind};
use super::streams::{Owner, Stream};
use super::{Action, WALL_START_MS, World};

impl World {
    pub(super) fn on_fault(&mut self, fault: FaultKind) {
        if self.ending.has_begun() {
            return;
        }
        self.counts.one(fault.name());
        self.line(|| format!("FAULT {fault:?}"));
        match fault {
            FaultKind::Kill { broker, down, shards } => {
                self.machines[broker].shards_next = shards;
                if self.machines[broker].process.is_some() {
                    self.kill(broker);
                    self.after(down, Action::Start { broker });
                }
            }
            FaultKind::PowerCut { broker, style, after, down, shards, again, damage } => {
                self.machines[broker].shards_next = shards;
                self.plan_power_cut(broker, DueCut { left: after, style, down, again, damage });
            }
            FaultKind::AimedCut(aimed) => self.aimed.push(aimed),
            FaultKind::Corrupt { broker, places } => self.corrupt_write_groups(broker, places),
            FaultKind::CopyFiles { broker } => self.copy_files(broker),
            FaultKind::LoseFiles { broker, loss, after_stop } => {
                self.plan_file_loss(broker, loss, after_stop)
            }
            FaultKind::SwapDisk { broker } => self.swap_disk(broker),
            FaultKind::Backup { broker, step } => match step {
                BackupStep::Take => self.back_up(broker),
                BackupStep::Restore => self.restore_backup(broker),
                BackupStep::End => self.end_restore(broker),
            },
            FaultKind::CorruptEverywhere => self.corrupt_everywhere(),
            FaultKind::CorruptApart => self.corrupt_apart(),
            FaultKind::PowerCutAll { style, down } => {
                self.counts.one("power losses of all");
                for broker in 0..self.plan.brokers {
                    self.power_cut(broker, style, false);
                    let later = self.random.below(down.max(1));
                    self.after(1 + later, Action::Start { broker });
                }
            }
            FaultKind::Pause { broker, length } => self.pause(broker, length),
            FaultKind::Restart { broker, shards } => {
                self.machines[broker].shards_next = shards;
                self.stop_broker(broker);
            }
            FaultKind::StallDisk { broker, length } => {
                self.machines[broker].trouble.stalled_until = self.now + length;
            }
            FaultKind::SlowDisk { broker, times, length } => {
                self.machines[broker].trouble.slow = (times, self.now + length);
            }
            FaultKind::FullDisk { broker, room, length } => {
                self.machines[broker].trouble.full_until = self.now + length;
                self.machines[broker].trouble.refusals_before = Some(self.counts.get(FULL));
                self.limit_disk(broker, room);
                self.after(length, Action::FreeDisk { broker });
            }
            FaultKind::Disk { broker, fault } => self.machines[broker].trouble.faults.push(fault),
            FaultKind::Cut { from, to, way, length } => {
                self.counts.one(way_name(way));
                let ways = Self::ways_between(from, std::iter::once(to), way, false);
                self.cut(ways, length);
            }
            FaultKind::Isolate { broker, way, is_inward, with_clients, length } => {
                self.counts.one(way_name(way));
                let clients = if with_clients { self.clients.len() } else { 0 };
                let others = 0..self.plan.brokers + clients;
                let ways = Self::ways_between(broker, others, way, is_inward);
                self.cut(ways, length);
            }
            FaultKind::CutClients { broker, length } => {
                self.counts.one("partial partitions");
                let others = self.plan.brokers..self.plan.brokers + self.clients.len();
                let ways = Self::ways_between(broker, others, CutWay::Both, false);
                self.cut(ways, length);
            }
            FaultKind::Reset { broker, share } => self.reset_some_streams(broker, share),
            FaultKind::HalfOpen(ways) => {
                self.checks.deliveries.on_silent_death(self.now);
                self.some_clients(|stream| stream.faults.silence(ways));
            }
            FaultKind::NewAddress { broker } => self.change_address(broker),
            FaultKind::CorruptUp => self.some_clients(|stream| stream.faults.corrupts = true),
            FaultKind::FailDials { broker, length } => {
                self.network.dials_fail_until.insert(broker, self.now + length);
            }
            FaultKind::WrongClock { broker, ahead_ms } => {
                self.machines[broker].wall_offset_ms = WALL_START_MS + ahead_ms;
            }
            FaultKind::WallJump { broker, millis } => {
                self.machines[broker].wall_offset_ms += millis;
                // A new leader cannot distinguish a clock jump of a few days from downtime. A larger jump must not
                // expire anything.
                if millis.abs() < 8 * 24 * 3_600_000 {
                    self.wall_slack_ms += millis.abs();
                }
            }
        }
    }

    /// Resets each of the broker's connections with a probability of `share` percent.
    fn reset_some_streams(&mut self, broker: usize, share: u64) {
        for stream in 0..self.streams.len() {
            let state = &self.streams[stream];
            let has = state.ends.iter().any(|end| end.host == broker);
            if has && !state.is_over() && self.random.chance(share, 100) {
                self.reset_stream(stream);
            }
        }
    }

    fn some_clients(&mut self, change: impl Fn(&mut Stream)) {
        for stream in &mut self.streams {
            let is_client = matches!(stream.ends[0].owner, Owner::Client { .. });
            if is_client && !stream.is_over() && self.random.chance(1, 2) {
                change(stream);
            }
        }
    }

    /// Ends a full-disk fault, unless another one has begun.
    pub(super) fn free_disk(&mut self, broker: usize) {
        if self.machines[broker].trouble.full_until > self.now {
            return;
        }
        self.limit_disk(broker, u64::MAX);
        let before = self.machines[broker].trouble.refusals_before.take();
        if before.is_some_and(|before| self.counts.get(FULL) > before) {
            self.counts.one("checked I13 full disks");
        }
    }
}

/// Name of the counter for produce requests rejected because of a full disk.
const FULL: &str = "refusals StorageFull";

fn way_name(way: CutWay) -> &'static str {
    match way {
        CutWay::Both => "cuts",
        CutWay::OneWay => "one-way cuts",
    }
}
