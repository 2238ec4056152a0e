//! The final phase of a run. The faults stop, and every partition must accept a write, even if a minority of brokers
//! stays broken. Then all brokers are brought back and all records are read back, once before and once after a power
//! cut of all brokers. Finally, the disks are compared.

use std::collections::BTreeMap;

use corelog::engine::{
    AdminReply, AdminRequest, AssignmentId, ConsumerConfig, ConsumerId, Fetched, Position,
    RequestId,
};
use corelog::{Durability, Error};
use corelog_protocol::ids::{LaneId, Offset};

use super::machine::{Machine, number};
use super::plan::{CutStyle, CutWay, Left, RACKS, ROOMY_BYTES, rack_name};
use super::streams::ANSWER;
use super::{Action, BrokerAction, World};
use crate::check::Checks;
use crate::check::history::{PartitionRef, ReadBack};
use crate::check::logs::compare;
use crate::check::placement::is_placed;
use crate::trace::Violation;
use crate::workload::records::{Sender, compacted_partition};
use crate::workload::{ADMIN, Role, topic_name};

const TICK: u64 = 20_000_000;
/// The run does not end while a request has been waiting longer than this, so the request either gets a response or is
/// detected as unanswered.
const WAITING: u64 = 1_000_000_000;
/// I14: with a majority available and no faults, every lane accepts writes within this time.
const PROGRESS: u64 = 5_000_000_000;
/// The corresponding limit with stalled disks. Brokers notice a stall after 2 s, and the controller needs another
/// second, plus three more if the broker was appointed leader at the last moment.
const PROGRESS_HUNG: u64 = 10_000_000_000;
/// Time for the scrubber to find and repair corruption that no reader has hit. It sleeps for a minute between passes.
const SCRUBBED: u64 = 75_000_000_000;
/// Interval between checks for remaining corruption.
const LOOK: u64 = 5_000_000_000;
/// Time limit for the whole final phase.
const PATIENCE: u64 = 120_000_000_000;
/// Time limit for replicas to catch up.
const CATCH_UP: u64 = 20_000_000_000;
/// Time limit for a clean broker shutdown.
const STOP: u64 = 10_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Phase {
    #[default]
    Running,
    /// A majority is available, so each partition must accept a write.
    Progress,
    /// All brokers are available. Waits until the outcome of every record is known.
    Settling,
    /// Waits for the bounds of each partition.
    Bounds,
    Reading,
    /// Waits until each replica has every committed entry.
    CatchingUp,
    Stopping,
    Over,
}

#[derive(Debug, Default)]
pub struct Ending {
    phase: Phase,
    /// When the current phase began, and when the ending as a whole began.
    since: u64,
    began: u64,
    rounds: u32,
    /// Partitions that have accepted a write.
    probed: BTreeMap<PartitionRef, bool>,
    probe: Option<Sender>,
    verifier: Option<Verifier>,
    /// For each bounds request, its partition and the lowest end offset that the response may contain.
    asked: BTreeMap<RequestId, (PartitionRef, u64)>,
    bounds: BTreeMap<PartitionRef, (u64, u64)>,
    stopped: usize,
    /// When to check for corruption again.
    looks_at: u64,
    /// How much of each lane was committed when the brokers began to shut down. They then hand over their lanes, which
    /// commits more entries.
    settled: BTreeMap<u32, usize>,
}

/// The client that reads everything back.
#[derive(Debug)]
struct Verifier {
    client: usize,
    consumer: ConsumerId,
    reads: BTreeMap<AssignmentId, (PartitionRef, ReadBack)>,
}

impl Ending {
    /// Whether this administrator request is a bounds request.
    pub fn has_asked(&self, request: RequestId) -> bool {
        self.asked.contains_key(&request)
    }

    /// When the current phase began.
    pub fn since(&self) -> u64 {
        self.since
    }

    pub fn has_begun(&self) -> bool {
        self.phase != Phase::Running
    }

    pub fn is_stopping(&self) -> bool {
        self.phase == Phase::Stopping
    }

    pub fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }

    pub fn on_stopped(&mut self, _broker: usize) {
        self.stopped += 1;
    }
}

impl World {
    fn enter(&mut self, phase: Phase) {
        self.line(|| format!("the end: {phase:?}"));
        self.ending.phase = phase;
        self.ending.since = self.now;
    }

    pub(super) fn end(&mut self) {
        let checked = self.checks.deliveries.end_pauses(self.now);
        self.check(checked);
        self.check_healed();
        self.ending.began = self.now;
        self.return_needed_disks();
        (0..self.plan.brokers).for_each(|broker| self.end_restore(broker));
        self.heal();
        self.leave_broken();
        self.enter(Phase::Progress);
        let producer = self.checks.history.add_producer();
        let client = self.add_client(Role::Probe, |config| {
            config.producer.delivery_nanos_max = 30_000_000_000;
        });
        self.ending.probe = Some(Sender { client, producer, delivery: None });
        self.ending.probed = self.cx().places().into_iter().map(|place| (place, false)).collect();
        if self.workloads().topics.are_created(&self.plan) {
            self.plan_work(client, 1);
        }
        self.after(TICK, Action::Ending);
    }

    /// Ends all faults, and starts every broker.
    fn heal(&mut self) {
        self.plan.net_latency = self.plan.net_latency.min(500_000);
        self.plan.disk_latency = self.plan.disk_latency.min(1_000_000);
        self.plan.chunk_bytes = self.plan.chunk_bytes.max(4096);
        self.plan.disk_bytes = ROOMY_BYTES;
        for broker in 0..self.plan.brokers {
            let machine = &mut self.machines[broker];
            machine.trouble.stalled_until = 0;
            machine.trouble.slow = (1, 0);
            machine.trouble.full_until = 0;
            machine.due_cut = None;
            machine.stays_down = false;
            machine.trouble.faults.clear();
            for (shard, op) in machine.trouble.hung.take().unwrap_or_default() {
                self.for_broker(
                    self.now,
                    broker,
                    shard,
                    BrokerAction::DiskDone { op, fault: None },
                );
            }
            self.free_disk(broker);
            let machine = &self.machines[broker];
            if let Some(until) = machine.paused_until {
                self.resume(broker, until);
            }
            if self.machines[broker].trouble.has_failed {
                self.power_cut(broker, CutStyle::Torn(50), false);
            }
            // A broker that is shutting down starts once its shutdown is complete.
            self.start_broker(broker);
        }
        self.heal_network();
        for stream in 0..self.streams.len() {
            if std::mem::take(&mut self.streams[stream].faults.is_silent).contains(&true) {
                self.reset_stream(stream);
            }
        }
    }

    fn leave_broken(&mut self) {
        // A replica with a torn tail cannot tell which entries it has acknowledged, so its lane may have to wait for
        // all replicas.
        if self.machines.iter().any(Machine::may_be_torn) {
            self.counts.one("minorities left whole, for a torn tail");
            return;
        }
        // The same holds for a disk with corruption, so that disk is the one to leave out. If several disks are
        // corrupt, each may have the only copy of an entry, so all of them must respond.
        let mut corrupt =
            (0..self.plan.brokers).filter(|broker| self.machines[*broker].trouble.has_corruption);
        let (corrupt, another) = (corrupt.next(), corrupt.next());
        if another.is_some() {
            self.counts.one("minorities left whole, for rot on several disks");
            return;
        }
        let first = self.random.below(self.plan.brokers as u64) as usize;
        let first = corrupt.unwrap_or(first);
        let chosen = |count: usize| (0..count).map(|step| (first + step) % self.plan.brokers);
        match self.plan.left {
            Left::Nothing => {}
            Left::Down(count) => {
                for broker in chosen(count).collect::<Vec<_>>() {
                    self.line(|| format!("broker {broker} stays down"));
                    self.machines[broker].stays_down = true;
                    self.kill(broker);
                }
            }
            Left::CutOff(count) => {
                for broker in chosen(count).collect::<Vec<_>>() {
                    self.line(|| format!("broker {broker} stays cut off"));
                    let hosts = 0..self.plan.brokers + self.clients.len() + 1;
                    let ways = Self::ways_between(broker, hosts, CutWay::Both, false);
                    self.cut(ways, PATIENCE);
                }
            }
            Left::Paused(count) => {
                for broker in chosen(count).collect::<Vec<_>>() {
                    self.line(|| format!("broker {broker} stays paused"));
                    self.pause(broker, PATIENCE);
                }
            }
            Left::Hung(count) => {
                for broker in chosen(count).collect::<Vec<_>>() {
                    self.line(|| format!("the disk of broker {broker} completes nothing"));
                    self.counts.one("disks that stand still at the end");
                    self.machines[broker].trouble.hung = Some(Vec::new());
                }
            }
        }
    }

    pub(super) fn go_on_ending(&mut self) {
        let waited = self.now - self.ending.since;
        if self.now - self.ending.began > PATIENCE {
            let text = format!(
                "{:?} has not come to an end; {} records have no fate, {} are unresolved; requests: {:?}; {}",
                self.ending.phase,
                self.checks.history.open(),
                self.checks.outcomes.unresolved_count(),
                self.checks.answers.check_patience(self.now, WAITING),
                self.describe_brokers()
            );
            self.violated(Violation::new("liveness", text));
        }
        if self.plan.brokers == 1 {
            let checked = self.checks.answers.check_patience(self.now, ANSWER);
            self.check(checked);
        }
        self.take_out_retired_disks();
        let phase = self.ending.phase;
        match phase {
            Phase::Progress => self.watch_progress(waited),
            // Readers block on a damaged bucket, so their time limit starts once it is repaired.
            Phase::Settling if self.awaits_bucket_repair(self.ending.began) => {
                self.ending.since = self.now
            }
            Phase::Settling
                if self.is_settled()
                    && self
                        .with_workloads(|workloads, cx| workloads.have_recovered(cx, waited)) =>
            {
                self.ask_bounds()
            }
            Phase::Bounds if self.ending.bounds.len() == self.ending.asked.len() => self.read_all(),
            Phase::CatchingUp => self.watch_catching_up(waited),
            Phase::Stopping => self.watch_stopping(waited),
            _ => {}
        }
        self.after(TICK, Action::Ending);
    }

    fn watch_progress(&mut self, waited: u64) {
        // A broker that is shutting down waits up to 5 s for its last sends. The majority is only healthy again once
        // that broker has restarted.
        let is_stopping =
            |machine: &Machine| machine.process.as_ref().is_some_and(|it| it.is_stopping);
        if self.plan.brokers == 1 && is_stopping(&self.machines[0]) {
            self.ending.since = self.now;
            return;
        }
        let late: Vec<_> = self.ending.probed.iter().filter(|(_, done)| !**done).collect();
        if late.is_empty() && self.workloads().topics.are_grown(&self.plan) {
            self.counts.one("checked I14 progress");
            self.counts.add("I14 progress, ms", waited / 1_000_000);
            self.heal();
            self.enter(Phase::Settling);
        } else if waited
            > if matches!(self.plan.left, Left::Hung(_)) { PROGRESS_HUNG } else { PROGRESS }
        {
            let text = format!(
                "{:?} is left broken: after {} ms there is no write to {late:?}, topics made: {}; {}",
                self.plan.left,
                waited / 1_000_000,
                self.workloads().topics.are_grown(&self.plan),
                self.describe_brokers()
            );
            self.violated(Violation::new("I14", text));
        }
    }

    /// Describes the state of each broker, for a violation message.
    fn describe_brokers(&self) -> String {
        let describe = |broker: usize| {
            let machine = &self.machines[broker];
            let Some(process) = &machine.process else { return format!("broker {broker} is down") };
            let view = process.shards[0].shard.view();
            let lanes = view.state().lanes().iter();
            let lanes: Vec<_> = lanes
                .map(|lane| format!("{}: {} {:?}", lane.id, lane.epoch, lane.leader_id()))
                .collect();
            let (version, is_ready) = (view.version(), machine.is_ready());
            format!("broker {broker}: ready {is_ready}, version {version}, {}", lanes.join(", "))
        };
        (0..self.plan.brokers).map(describe).collect::<Vec<_>>().join("; ")
    }

    pub(super) fn probe_work(&mut self) {
        let Some(probe) = self.ending.probe else { return };
        if self.ending.phase != Phase::Progress {
            return;
        }
        let late = self.ending.probed.iter().filter(|(_, done)| !**done);
        for place in late.map(|(place, _)| *place).collect::<Vec<_>>() {
            let (topic, partition) = (place.topic, Some(place.partition));
            self.cx().produce(probe, topic, partition, 64, Durability::QuorumDurable);
        }
    }

    pub(super) fn on_probe_delivered(&mut self, client: usize, place: PartitionRef) {
        if self.clients[client].role == Role::Probe
            && let Some(done) = self.ending.probed.get_mut(&place)
        {
            *done = true;
        }
    }

    /// The outcome is unknown, so the probe writes another record.
    pub(super) fn on_probe_failed(&mut self, client: usize) {
        if self.clients[client].role == Role::Probe {
            self.plan_work(client, 10_000_000);
        }
    }

    fn is_settled(&self) -> bool {
        self.machines.iter().all(|machine| machine.is_ready())
            && self.are_swapped_disks_registered()
            && self.workloads().topics.are_grown(&self.plan)
            && self.checks.history.open() == 0
            && self.checks.outcomes.unresolved_count() == 0
            && !self.checks.answers.has_waiting(self.now, WAITING)
    }

    fn ask_bounds(&mut self) {
        self.enter(Phase::Bounds);
        self.ending.bounds.clear();
        self.ending.asked.clear();
        for place in self.checks.history.promised() {
            self.ask_bound(place);
        }
    }

    fn ask_bound(&mut self, place: PartitionRef) {
        let floor = self.checks.history.end_at_least(place);
        let (topic, partition) = (topic_name(place.topic), place.partition);
        let id =
            self.cx().ask(ADMIN, AdminRequest::Offsets { topic, partition, at: Position::End });
        self.ending.asked.insert(id, (place, floor));
    }

    pub(super) fn on_bounds(&mut self, id: RequestId, answer: Result<AdminReply, Error>) {
        let Some((place, floor)) = self.ending.asked.get(&id).copied() else { return };
        match answer {
            Ok(AdminReply::Offsets(offsets)) => {
                let bounds = (offsets.log_start.0, offsets.committed_end.0);
                if bounds.1 < floor {
                    let text = format!(
                        "{place:?} ends at {}, and {floor} offsets were acknowledged or seen",
                        bounds.1
                    );
                    self.violated(Violation::new("I1", text));
                }
                self.ending.bounds.insert(place, bounds);
            }
            _ => {
                self.ending.asked.remove(&id);
                self.ask_bound(place);
            }
        }
    }

    fn read_all(&mut self) {
        self.enter(Phase::Reading);
        let client = self.add_client(Role::Verifier, |_| {});
        // Reads must return the same data from leaders and from followers.
        let rack = self.random.chance(1, 2).then(|| rack_name(self.random.below(RACKS)));
        let mut config = ConsumerConfig::default().wait_ms_max(10);
        config.rack = rack;
        let consumer = self.with_client(client, |engine, _, _| engine.consumer(config));
        let mut reads = BTreeMap::new();
        for (place, (log_start, committed_end)) in self.ending.bounds.clone() {
            let position = Position::Offset(Offset(log_start));
            let assignment = self.cx().assign(client, consumer, place, position);
            let read = ReadBack { log_start, committed_end, ..ReadBack::default() };
            reads.insert(assignment, (place, read));
        }
        self.ending.verifier = Some(Verifier { client, consumer, reads });
        self.plan_work(client, 1);
    }

    pub(super) fn verifier_work(&mut self, client: usize) {
        // The verifier of an earlier read-back has no work left.
        let verifier = self.ending.verifier.as_ref().filter(|verifier| verifier.client == client);
        let Some(&Verifier { consumer, .. }) = verifier else { return };
        while let Some(fetched) =
            self.with_client(client, |engine, now, effects| engine.take(now, consumer, effects))
        {
            match fetched {
                Fetched::Batch(batch) => {
                    let Some((place, _)) = self.verified(batch.assignment) else {
                        continue;
                    };
                    let place = *place;
                    let seen = self.cx().read_batch(place, &batch);
                    if let Some((_, read)) = self.verified(batch.assignment) {
                        read.records.extend(seen);
                    }
                }
                Fetched::Error { assignment, error, .. } => {
                    self.on_verifier_error(client, assignment, &error)
                }
            }
        }
        let Some(Verifier { reads, .. }) = &mut self.ending.verifier else { return };
        // If the last records were compacted away, no record shows that the end has been reached.
        let has_waited = self.now - self.ending.since > PROGRESS;
        if has_waited || reads.values().all(|(_, read)| read.is_complete()) {
            let expired = &self.checks.commits.expired;
            for (place, read) in reads.values_mut() {
                let Some(id) = compacted_partition(expired, *place) else { continue };
                let missing =
                    (0..read.committed_end).filter(|offset| !read.records.contains_key(offset));
                read.compacted =
                    missing.filter(|offset| expired.may_be_compacted(id, *offset)).collect();
            }
        }
        let is_complete = reads.values().all(|(_, read)| read.is_complete());
        if is_complete && self.ending.phase == Phase::Reading {
            self.judge();
        } else {
            self.plan_work(client, 1_000_000);
        }
    }

    fn verified(&mut self, assignment: AssignmentId) -> Option<&mut (PartitionRef, ReadBack)> {
        self.ending.verifier.as_mut()?.reads.get_mut(&assignment)
    }

    fn on_verifier_error(&mut self, client: usize, assignment: AssignmentId, error: &Error) {
        let Some((place, read)) = self.verified(assignment) else { return };
        let place = *place;
        let next = read.next();
        match error {
            Error::Refused(_) => {
                self.cx().seek(client, assignment, Position::Offset(Offset(next)));
            }
            Error::RangeCorrupt { first, end } => {
                let checked = self.cx().check_corrupt(place, next, first.0..end.0);
                if checked.is_ok()
                    && let Some((_, read)) = self.verified(assignment)
                {
                    // Records that were read before do not count twice.
                    read.corrupt.push((next, end.0));
                }
                self.check(checked);
                self.cx().seek(client, assignment, Position::Offset(*end));
            }
            Error::OffsetOutOfRange { offset, log_start, .. } if offset < log_start => {
                let checked = self.cx().check_out_of_range(place, error);
                self.check(checked);
                if let Some((_, read)) = self.verified(assignment) {
                    read.log_start = log_start.0;
                    read.records.retain(|offset, _| *offset >= log_start.0);
                }
                self.cx().seek(client, assignment, Position::Offset(*log_start));
            }
            _ => {
                let text = format!("{place:?} cannot be read back at {next}: {error}");
                self.violated(Violation::new("I1", text));
            }
        }
    }

    fn judge(&mut self) {
        let Some(Verifier { reads, .. }) = self.ending.verifier.take() else { return };
        for (place, read) in reads.values() {
            if read.log_start > 0 {
                self.counts.one("partitions trimmed by retention");
            }
            let expired = &self.checks.commits.expired;
            let id = compacted_partition(expired, *place);
            if let Some(offset) =
                id.and_then(|id| expired.resurrected(id, &read.records, read.committed_end))
            {
                self.violated(Violation::new(
                    "I3",
                    format!(
                        "{place:?} offset {offset} is the last \
                    value of its key, but was replaced or deleted"
                    ),
                ));
            }
            // Each of these ranges was checked when it was reported as corrupt.
            let is_lost = !read.corrupt.is_empty();
            let wall_ms = self.client_now().wall.0 + self.wall_slack_ms;
            let checked = self.checks.history.check_read_back(*place, read, wall_ms, is_lost);
            self.check(checked);
            let records = read.records.iter().map(|(offset, id)| (*offset, *id));
            let checked = self.checks.order.check(records, place);
            self.check(checked);
        }
        let checked = self.checks.access.check_disks(&self.checks.disks, &mut self.counts);
        self.check(checked);
        self.ending.rounds += 1;
        self.counts.one("full reads");
        if self.ending.rounds == 1 {
            self.last_cut();
            self.enter(Phase::Settling);
        } else {
            self.enter(Phase::CatchingUp);
        }
    }

    /// Cuts the power of all brokers one last time, once everything is quiet, to show that nothing survived only by
    /// luck.
    fn last_cut(&mut self) {
        let style = if self.random.chance(1, 2) { CutStyle::Bare } else { CutStyle::Torn(50) };
        self.counts.one("power losses of all");
        for broker in 0..self.plan.brokers {
            self.power_cut(broker, style, false);
            let delay = 1 + self.random.below(300_000_000);
            self.after(delay, Action::Start { broker });
        }
    }

    fn watch_catching_up(&mut self, waited: u64) {
        if self.now < self.ending.looks_at {
            return;
        }
        let Checks { commits, disks, corrupt, .. } = &self.checks;
        let lacks = |broker: &usize| commits.first_missing(*broker, disks, corrupt).is_some();
        // With more brokers than replicas, some brokers never host the lane.
        let is_everywhere = self.plan.replicas == self.plan.brokers && !self.plan.grows;
        let lacking = (0..self.plan.brokers).find(lacks).filter(|_| is_everywhere);
        match lacking {
            Some(broker) if waited > CATCH_UP => {
                let missing = commits.first_missing(broker, disks, corrupt);
                let text = format!("broker {broker} does not catch up: it lacks {missing:?}");
                self.violated(Violation::new("I14", text));
            }
            Some(_) => {}
            None if !is_everywhere && waited < CATCH_UP / 4 => {}
            None if waited < SCRUBBED && self.is_corruption_left() => {
                self.ending.looks_at = self.now + LOOK
            }
            None if waited < CATCH_UP && self.lacks_point_since(self.ending.since) => {}
            None if self.plan.is_month && waited < SCRUBBED && self.check_space().is_err() => {
                self.ending.looks_at = self.now + LOOK / 10
            }
            None if self.plan.grows && waited < 2 * CATCH_UP && self.check_placement().is_err() => {
                self.ending.looks_at = self.now + LOOK / 10
            }
            None => {
                if self.plan.grows {
                    self.check(self.check_placement());
                    self.counts.one("checked I16 files of former replicas");
                }
                if self.plan.is_month {
                    self.check(self.check_space());
                    self.counts.one("checked I16 space");
                }
                self.check_restores();
                self.enter(Phase::Stopping);
                self.ending.stopped = 0;
                let lanes = self.checks.commits.lanes();
                self.ending.settled = lanes.map(|(lane, log)| (lane, log.count())).collect();
                for broker in 0..self.plan.brokers {
                    self.stop_broker(broker);
                }
            }
        }
    }

    /// Whether any corruption remains, or a replica lacks committed entries because of corruption.
    fn is_corruption_left(&self) -> bool {
        if !self.machines.iter().any(|machine| machine.trouble.has_corruption) {
            return false;
        }
        let lanes = self.checks.commits.lanes();
        let all = lanes.map(|(lane, log)| (lane, log.count())).collect();
        self.compare_disks(&all).is_err()
    }

    fn compare_disks(&self, settled: &BTreeMap<u32, usize>) -> Result<u64, Violation> {
        // Use the disks as a power cut would leave them, because a clean shutdown must not rely on unsynced data
        // surviving.
        let mut images: Vec<_> =
            self.machines.iter().map(|machine| machine.disk.crash(|_| false)).collect();
        let state = self.checks.commits.expired.state();
        for (broker, image) in images.iter_mut().enumerate() {
            image.files.retain(|file, _| is_placed(state, number(broker), file));
        }
        let replicas = |lane| state.lane(LaneId(lane)).map_or(1, |lane| lane.replicas.len());
        compare(&images, &self.checks, settled, replicas)
    }

    fn watch_stopping(&mut self, waited: u64) {
        if self.ending.stopped < self.plan.brokers {
            if waited > STOP {
                let text = format!(
                    "{} of {} brokers have stopped after {} ms",
                    self.ending.stopped,
                    self.plan.brokers,
                    waited / 1_000_000
                );
                self.violated(Violation::new("liveness", text));
            }
            return;
        }
        match self.compare_disks(&self.ending.settled) {
            _ if self.checks.disks.is_damaged => {}
            Ok(compared) => self.counts.add("checked I7 entries on disks at the end", compared),
            Err(violation) => self.violated(violation),
        }
        self.enter(Phase::Over);
    }
}
