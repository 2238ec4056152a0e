//! Steps the shards, and executes their effects.

use corelog_base::io::connection::Conn;
use corelog_base::io::disk::{DirectoryId, DiskRequest, OpId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::ShardId;
use corelog_shard::Shard;
use corelog_shard::effect::Effect;
use corelog_shard::event::Event;

use super::aim::moment_of_moves;
use super::lost_files::FileLoss;
use super::machine::Process;
use super::streams::{Owner, Reading};
use super::{Action, BrokerAction, World};
use crate::check::Checks;
use crate::check::journal::is_journal;
use crate::check::memory::check_closed;
use crate::disk::Fault;
use crate::steps::{brief, effect_number, event_number};

impl World {
    pub(super) fn broker_action(&mut self, broker: usize, shard: usize, what: BrokerAction) {
        match what {
            BrokerAction::DiskDone { op, fault } => self.disk_done(broker, shard, op, fault),
            BrokerAction::AuditFlushed => self.step(broker, shard, Event::AuditFlushed),
            BrokerAction::Turn => self.step(broker, shard, Event::Turn),
            BrokerAction::RunTask(task) => {
                task.run();
                self.step(broker, shard, Event::Offloaded);
            }
            BrokerAction::BucketDone { op, result } => {
                self.step(broker, shard, Event::Bucket { op, result });
                self.watch_cuts(broker);
            }
            BrokerAction::MeasureSpace => self.measure_space(broker, shard),
            BrokerAction::DialFailed { dial, is_refused: true } => {
                self.step(broker, shard, Event::DialRefused { dial });
            }
            BrokerAction::DialFailed { dial, is_refused: false } => {
                self.step(broker, shard, Event::Dialed { dial, conn: None });
            }
            BrokerAction::Wake { at } => {
                let Some(sim) = self.machines[broker].shard(shard) else { return };
                if sim.wake_at == Some(at) {
                    sim.wake_at = None;
                    self.step(broker, shard, Event::Woken);
                }
            }
            BrokerAction::ShardMessage { from, message } => {
                self.step(broker, shard, Event::FromShard { from, message })
            }
            BrokerAction::Closed { conn } => self.conn_closed(broker, shard, conn),
            BrokerAction::Verified { conn, verdict } => {
                self.step(broker, shard, Event::Verified { conn, verdict })
            }
        }
    }

    pub(super) fn for_broker(&mut self, at: u64, broker: usize, shard: usize, what: BrokerAction) {
        if let Some(life) = self.machines[broker].life() {
            self.queue.at(at, Action::Broker { broker, life, shard, what });
        }
    }

    /// Feeds one event to a shard, and applies its effects to the world.
    pub(super) fn step(&mut self, broker: usize, shard: usize, event: Event) {
        let now = self.broker_now(broker);
        let budget = self.plan.memory_bytes;
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        if sim.is_stopped {
            return;
        }
        self.trace.mix(&[self.now, broker as u64, shard as u64, event_number(&event)]);
        self.trace.line(self.now, || format!("{broker}.{shard} <- {}", brief(&event)));
        self.checks.neighbours.observe(self.now, &sim.shard, &sim.memory);
        let work_before = sim.shard.work().total();
        sim.shard.step(now, event, &mut sim.memory, &mut sim.effects);
        let work = sim.shard.work().total() - work_before;
        self.checks.neighbours.observe(self.now, &sim.shard, &sim.memory);
        let checked = self.checks.memory.on_step(&sim.memory, budget);
        let checked = checked.and_then(|()| self.checks.work.on_step(work));
        // The cleaner acts on these commit indexes, whether or not any message reveals them.
        let Checks { commits, disks, .. } = &mut self.checks;
        let checked = checked.and_then(|()| {
            sim.shard
                .commit_indexes()
                .filter(|_| !disks.is_damaged)
                .try_for_each(|(lane, end)| commits.claim(lane.0, end.0, disks, "a log"))
        });
        let mut effects = std::mem::take(&mut sim.effects);
        self.check(checked);
        if self.plan.is_secured {
            self.check_access(broker, shard);
        }
        let list = std::mem::take(&mut effects.list);
        for effect in list {
            self.trace.mix(&[effect_number(&effect)]);
            self.trace.line(self.now, || format!("{broker}.{shard} -> {effect:?}"));
            self.carry_out(broker, shard, effect, &effects.pieces);
        }
        effects.clear();
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        sim.effects = effects;
        let version = sim.shard.view().version();
        if std::mem::replace(&mut sim.version_seen, version) != version {
            self.on_view(broker, shard);
        }
    }

    /// Called when a shard has a new view of the metadata.
    fn on_view(&mut self, broker: usize, shard: usize) {
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        let state = &sim.shard.view().state().clone();
        let Checks { metadata, commits, disks, .. } = &mut self.checks;
        let checked = metadata.on_view(broker, state);
        let checked = checked.and_then(|()| commits.on_view(state, disks));
        let views = [&sim.moves, state.moves()].into_iter().flat_map(|moves| moves.started());
        let sealed =
            views.filter(|started| started.is_sealed()).flat_map(|sealed| &sealed.route.partitions);
        self.checks.sealed_at.extend(sealed.map(|partition| (*partition, self.now)));
        let moment =
            moment_of_moves(&std::mem::replace(&mut sim.moves, state.moves().clone()), &sim.moves);
        self.check(checked);
        self.aim(moment, broker, broker);
        self.upset_first_copy(broker);
        if self.plan.has_pools {
            self.watch_pools(broker, shard);
        }
        if self.plan.grows {
            self.watch_placement(broker, shard);
        }
    }

    fn carry_out(&mut self, broker: usize, shard: usize, effect: Effect, pieces: &[Piece]) {
        match effect {
            Effect::Receive { conn, target } => {
                let reading = target.map_or(Reading::Shared, Reading::Target);
                self.set_reading(broker, shard, conn, reading);
            }
            Effect::Pause { conn } => self.set_reading(broker, shard, conn, Reading::Off),
            Effect::Send { conn, pieces: range } => {
                let pieces = &pieces[range.start as usize..range.end as usize];
                self.shard_sends(broker, shard, conn, pieces);
            }
            Effect::Prioritize { .. } | Effect::ResetOnClose { .. } => {}
            Effect::Close { conn, after_sends } => {
                self.shard_closes(broker, shard, conn, after_sends)
            }
            Effect::Dial { dial, address, shard: wanted, .. } => {
                let Some(life) = self.machines[broker].life() else { return };
                let owner = Owner::Dialer { broker, life, shard, dial };
                self.open_stream(broker, owner, address, Some(wanted));
            }
            Effect::Verify { conn, credential, .. } => {
                self.verify_later(broker, shard, conn, &credential)
            }
            Effect::Offload(task) => {
                self.counts.one("tasks offloaded");
                let at = self.now + self.draw_delay(500_000);
                self.for_broker(at, broker, shard, BrokerAction::RunTask(task));
            }
            Effect::Bucket(pending) => self.bucket_request(broker, shard, *pending),
            Effect::Audit(_) => {}
            Effect::FlushAudit => {
                let at = self.now + self.draw_delay(5_000_000);
                self.for_broker(at, broker, shard, BrokerAction::AuditFlushed);
            }
            Effect::Disk { op, request } => self.disk_request(broker, shard, op, request),
            Effect::SendToShard { to, message } => {
                let delay = self.draw_delay(50_000);
                let now = self.now;
                let Some(process) = &mut self.machines[broker].process else { return };
                let to = usize::from(to.0);
                let message_arrives_at =
                    &mut process.message_arrives_at[shard * process.shards.len() + to];
                *message_arrives_at = (*message_arrives_at).max(now + delay);
                let at = *message_arrives_at;
                let what = BrokerAction::ShardMessage { from: ShardId(shard as u16), message };
                self.for_broker(at, broker, to, what);
            }
            Effect::Turn => {
                let at = self.now + self.random.below(3_000);
                self.for_broker(at, broker, shard, BrokerAction::Turn);
            }
            Effect::Wake { at } => {
                // A timer may be a little late, never early.
                let when = at.0.max(self.now).saturating_add(self.random.below(100_000));
                if let Some(sim) = self.machines[broker].shard(shard) {
                    sim.wake_at = Some(at);
                }
                self.for_broker(when, broker, shard, BrokerAction::Wake { at });
            }
            Effect::Ready => {
                let Some(sim) = self.machines[broker].shard(shard) else { return };
                sim.is_ready = true;
                if self.machines[broker].is_ready() {
                    self.counts.one("checked I9 recoveries");
                    if matches!(self.machines[broker].file_loss, FileLoss::Unnoticed { .. }) {
                        self.after(0, Action::CheckFiles { broker });
                    }
                }
            }
            Effect::Stopped => self.on_stopped(broker, shard),
        }
    }

    fn on_stopped(&mut self, broker: usize, shard: usize) {
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        sim.is_stopped = true;
        // Do not wait for a peer that is not reading. Its connection closes when the shard stops.
        let has_conns = sim.conns.iter().any(Option::is_some);
        let checked = if has_conns { Ok(()) } else { self.checks.memory.on_stopped(&sim.memory) };
        self.check(checked);
        let checked = check_closed(self.machines[broker].disk.open_files(shard as u16));
        self.check(checked);
        if self.machines[broker].process.as_ref().is_some_and(Process::is_stopped) {
            self.process_stopped(broker);
        }
    }

    fn disk_request(&mut self, broker: usize, shard: usize, op: OpId, request: DiskRequest) {
        if self.plan.is_month {
            self.count_write(broker, shard, &request);
        }
        if self.plan.grows {
            self.aim(self.moment_of_request(broker, &request), broker, broker);
        }
        let fault = self.draw_fault(broker, shard, op, &request);
        let at = self.now + self.disk_delay(broker, &request);
        let machine = &mut self.machines[broker];
        let Some(process) = &mut machine.process else { return };
        machine.disk.start(shard as u16, op, request, &mut process.shards[shard].memory);
        if let Some(hung) = &mut machine.trouble.hung {
            return hung.push((shard, op));
        }
        self.for_broker(at, broker, shard, BrokerAction::DiskDone { op, fault });
    }

    fn disk_delay(&mut self, broker: usize, request: &DiskRequest) -> u64 {
        let most = match request {
            DiskRequest::Read { .. } | DiskRequest::Write { .. } => self.plan.disk_latency / 2,
            DiskRequest::Flush { .. } | DiskRequest::SyncFolder { .. } => self.plan.disk_latency,
            _ => self.plan.disk_latency / 4,
        };
        let machine = &self.machines[broker];
        let times = if self.now < machine.trouble.slow.1 { machine.trouble.slow.0 } else { 1 };
        let stalled = machine.trouble.stalled_until.saturating_sub(self.now);
        self.draw_delay(most * times).max(stalled)
    }

    fn disk_done(&mut self, broker: usize, shard: usize, op: OpId, fault: Option<Fault>) {
        if self.count_down_to_power_cut(broker) {
            return;
        }
        if self.plan.has_forger {
            self.aim_at_forgery(broker, shard as u16, op);
        }
        match fault {
            None => self.note_flushed(broker, shard as u16, op),
            Some(Fault::Refuse(_)) => {}
            Some(Fault::Lose | Fault::Misdirect { .. }) => self.note_lost(broker, shard, op),
        }
        let machine = &mut self.machines[broker];
        let Some(process) = &mut machine.process else { return };
        let done = machine.disk.finish(shard as u16, op, fault, &mut process.shards[shard].memory);
        self.checks.reserve.on_disk_done(&done, self.plan.segment_bytes);
        // In some runs the disks have an IOPS limit, so that small writes are held back.
        if self.plan.seed % 6 == 1 && self.random.chance(1, 4) {
            let directory = DirectoryId(self.random.below(self.plan.directories.into()) as u16);
            let until = Monotonic(self.now + self.random.below(2_000_000));
            self.step(broker, shard, Event::DiskPaced { directory, until });
        }
        self.step(broker, shard, Event::Disk { op, done });
    }

    /// If this request is an fsync, records the entries that it makes durable.
    pub(super) fn note_flushed(&mut self, broker: usize, shard: u16, op: OpId) {
        let mut checked = Ok(());
        let disk = &self.machines[broker].disk;
        for (inode, position, bytes) in disk.covered_by(shard, op) {
            let file = disk.files().name_of(inode);
            if self.plan.grows && file.is_some_and(|file| self.is_copy(broker, file)) {
                continue;
            }
            if file.is_some_and(is_journal) {
                checked =
                    checked.and_then(|()| self.checks.on_durable_journal_write(broker, bytes));
                continue;
            }
            // A replay writes parts of write groups, which cannot be parsed on their own.
            if Shard::is_replay(op) {
                checked =
                    self.checks.on_durable_files(broker, [disk.files().live(inode)].into_iter());
                break;
            }
            // A misdirected write may have landed there.
            let before =
                if self.checks.disks.is_damaged { &[] } else { disk.files().durable(inode) };
            let before = before.get(position as usize..).unwrap_or_default();
            checked = checked.and_then(|()| self.checks.on_durable_write(broker, before, bytes));
        }
        self.check(checked);
    }

    /// A write that the disk acknowledges but loses counts as durable, because the broker cannot know otherwise.
    fn note_lost(&mut self, broker: usize, shard: usize, op: OpId) {
        let machine = &self.machines[broker];
        let Some(process) = &machine.process else { return };
        if let Some(DiskRequest::Write { slot, len, .. }) = machine.disk.request(shard as u16, op) {
            let bytes = &process.shards[shard].memory.bytes(*slot)[..*len as usize];
            let checked = self.checks.on_durable_write(broker, &[], bytes);
            self.check(checked);
        }
    }

    /// Delivers bytes to a shard, either into the shared buffer or into the target that the shard specified.
    pub(super) fn deliver(
        &mut self,
        broker: usize,
        shard: usize,
        conn: Conn,
        bytes: &[u8],
        target: Option<Piece>,
    ) {
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        let (slot, start) =
            target.map_or((sim.receive, 0), |piece| (piece.slot, piece.start as usize));
        sim.memory.deliver(slot, start, bytes);
        let piece = Piece::new(slot, start, bytes.len());
        self.step(broker, shard, Event::Received { conn, piece });
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        if target.is_none() {
            // If the shard holds on to pieces of the shared buffer, they must read as garbage.
            sim.memory.bytes_mut(sim.receive)[..bytes.len()].fill(0xdb);
        }
    }

    /// The broker that listens at an address.
    pub(super) fn broker_at(&self, address: std::net::SocketAddr) -> Option<usize> {
        (0..self.plan.brokers).find(|broker| self.address_of(*broker) == address)
    }
}
