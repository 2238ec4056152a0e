//! Runs a group coordinator for each coordinator partition that this shard leads. The group logic is in
//! `corelog_coordinator::group`.
//!
//! The coordinator partitions are those of the internal topic `__groups`. A partition's host is created as soon as the
//! shard becomes the partition's leader, because sessions must expire even if no request arrives. This file runs the
//! hosts, and `coordinator_partition` executes requests.

mod coordinator_partition;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use coordinator_partition::{CoordinatorPartition, Parked};
use corelog_api::kafka_group::KafkaGroupRequest;
use corelog_api::refusal::{CANCELED, NOT_LEADER, RECOVERING};
use corelog_api::{Caller, Callers, Refusal, Reply, Subject};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_connections::Connections;
use corelog_controller::view::View;
use corelog_coordinator::group::{
    ConnectionId, Context, Coordinator, GroupError, Journal, Problem, Usage, WallWatch, WorkBudget,
};
use corelog_health::report::Fault;
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_lanes::partitions::Partitions;
use corelog_log::{Read, ReadId};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    GROUPS_TOPIC, GroupLoss, GroupRequest, GroupSummary, TRANSACTIONS_TOPIC,
};
use corelog_step::{Cx, LaneIndex};

use super::connection_of;
use super::host::{Leadership, Serving};

/// Interval at which the shard loads new coordinator partitions, sweeps idle groups, and fails overdue replies.
const TICK: Nanos = Nanos::from_millis(200);
/// A classic group's subscriptions may use an eighth of the shard's budget, clamped to these bounds. Each rebalance
/// writes all subscriptions, and that write must be committed before a held reply times out.
const CLASSIC_BYTES_MIN: usize = 4 << 20;
const CLASSIC_BYTES_MAX: usize = 32 << 20;
/// Once a step has replayed or appended this many bytes, it does not start on another coordinator partition.
const STEP_BYTES: usize = 64 << 10;

/// The coordinators of this shard.
#[derive(Debug, Default)]
pub struct Groups {
    /// The partitions of the internal topic, by number. Empty until the topic exists.
    partitions: Vec<PartitionId>,
    /// The partition ids of `__transactions`. Like the group coordinator partitions, they are closed to clients.
    transaction_partitions: Option<RangeInclusive<PartitionId>>,
    hosts: BTreeMap<PartitionId, CoordinatorPartition>,
    parked: Parked,
    /// Whether any coordinator partition is loading, or has pending records or replies. If not, a step has nothing to
    /// do here.
    is_busy: bool,
    tick_at: Monotonic,
    /// Number of the first coordinator partition that the last step skipped for lack of time. The next step starts
    /// there.
    deferred_number: Option<usize>,
    /// The time at which a replay or a deferred coordinator partition must continue, if that time is before the next
    /// tick.
    continue_at: Option<Monotonic>,
    /// Total time by which ticks were late. It is subtracted from the session clock, so that session timers do not
    /// advance while the process is paused.
    paused: Nanos,
    wall: WallWatch,
    budget: WorkBudget,
    /// The coordinator partition that got the last time slice. The partitions are served round-robin.
    last_served: PartitionId,
    /// The open connections that have carried a heartbeat, including connections on other shards.
    member_connections: BTreeSet<ConnectionId>,
    /// Member connections that have closed since the last tick. A single scan over the members handles them all.
    closed_connections: BTreeSet<ConnectionId>,
    /// Bytes of group state that count against the shard's budget.
    held_bytes: usize,
}

/// A list of groups sorted by name, together with their problems for the health check.
#[derive(Debug, Default)]
pub struct GroupsReport {
    pub summaries: Vec<GroupSummary>,
    pub faults: Vec<Fault>,
}

impl Groups {
    /// Heap bytes of the groups' state that count against the shard's budget.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Picks up the coordinator partitions once the internal topic has been created.
    pub fn on_view(&mut self, view: &View, now: Monotonic) {
        if self.transaction_partitions.is_none()
            && let Some(topic) = view.topic(TRANSACTIONS_TOPIC)
        {
            let ids = || topic.partitions().map(|(id, _)| id);
            self.transaction_partitions =
                ids().min().zip(ids().max()).map(|(first, last)| first..=last);
        }
        if self.partitions.is_empty()
            && let Some(topic) = view.topic(GROUPS_TOPIC)
        {
            self.partitions = topic.partitions().map(|(id, _)| id).collect();
            self.tick_at = now;
        }
    }

    /// The coordinator partition with this number. Returns `None` until the internal topic exists.
    pub fn coordinator_partition(&self, number: u32) -> Option<PartitionId> {
        self.partitions.get(number as usize).copied()
    }

    /// Whether this is a coordinator partition for groups or for transactional ids. Each of the two kinds has
    /// consecutive partition ids.
    #[inline]
    pub fn is_coordinator_partition(&self, partition: PartitionId) -> bool {
        matches!(self.partitions[..], [first, .., last] if (first..=last).contains(&partition))
            || self.transaction_partitions.as_ref().is_some_and(|hosts| hosts.contains(&partition))
    }

    /// The time at which the groups need their next step. `None` if the cluster has never had a group.
    pub fn next_tick(&self) -> Option<Monotonic> {
        (!self.partitions.is_empty())
            .then(|| self.continue_at.map_or(self.tick_at, |at| at.min(self.tick_at)))
    }

    /// Whether groups may be waiting for [`Self::on_turn`].
    #[inline]
    pub fn wants_turn(&self) -> bool {
        self.budget.has_backlog() || self.budget.is_spent()
    }

    /// Gives one time slice to the waiting groups. Requests that arrive before the next turn then get a separate
    /// budget.
    pub fn on_turn(&mut self, cx: &mut Cx<'_>) {
        self.budget.refill();
        let view = Arc::clone(cx.view);
        let context = self.context(cx, &view);

        let waiting = self.hosts.iter().filter(|(_, host)| host.machine().has_waiting());
        let next = waiting.map(|(id, _)| *id).min_by_key(|id| (*id <= self.last_served, *id));
        if let Some(id) = next
            && let Some(host) = self.hosts.get_mut(&id).and_then(CoordinatorPartition::serving)
        {
            host.machine.continue_waiting(&context, host.journal, |account, units| {
                cx.work.charge_account(cx.now.monotonic, account, units);
            });
            self.last_served = id;
            cx.counters.group_slices += 1;
            // Mark the groups as busy, so that the end of the step counts the memory that the groups have allocated.
            self.is_busy = true;
        }

        self.count_work(cx);
        self.budget.refill();
        self.budget.set_backlog(self.hosts.values().any(|host| host.machine().has_waiting()));
    }

    /// Counts the work that a request caused in pattern matching and in assignment.
    fn count_request(&self, cx: &mut Cx<'_>, caller: Caller, sender: &Subject) {
        let units = self.count_work(cx);

        // A connection is charged for all work in its turn. A forwarded request has no turn on this shard.
        if units > 0 && caller.conn().is_none() {
            cx.work.charge_account(cx.now.monotonic, &sender.account(), units);
        }
    }

    /// Adds the coordinators' latest work to the step's work (I25), and returns the amount added.
    fn count_work(&self, cx: &mut Cx<'_>) -> u64 {
        let work = self.budget.take_work();
        cx.work.add(work.units);
        cx.counters.group_pattern_matches += work.matches;
        cx.counters.group_assignments += work.assignments;
        work.units
    }

    pub fn usage(&self) -> Usage {
        let mut sum = Usage::default();
        for usage in self.hosts.values().map(|host| host.machine().usage()) {
            sum.groups += usage.groups;
            sum.members += usage.members;
            sum.bytes += usage.bytes;
        }
        sum
    }

    /// Reports the groups whose names sort after `after` in the coordinator partition with this number. Reports no
    /// groups unless this shard coordinates them.
    pub fn report(&self, cx: &Cx<'_>, host: u32, after: &str, count_max: usize) -> GroupsReport {
        let mut report = GroupsReport::default();
        let Some(coordinator) = self.coordinator(host) else { return report };
        let context = self.context(cx, cx.view);

        for (summary, problems) in coordinator.reports_after(&context, after).take(count_max) {
            let name = summary.name.as_str();
            report
                .faults
                .extend(problems.into_iter().map(|problem| fault_of(name.into(), problem)));
            report.summaries.push(summary);
        }
        report
    }

    /// Called when a client's connection to this or another shard has closed.
    pub fn on_connection_closed(&mut self, connection: ConnectionId) {
        if self.member_connections.remove(&connection) {
            self.closed_connections.insert(connection);
        }
    }

    /// Returns the coordinator for the coordinator partition with this number, once the partition has been replayed.
    fn coordinator(&self, number: u32) -> Option<&Coordinator> {
        self.hosts
            .get(&self.coordinator_partition(number)?)
            .filter(|host| host.is_replayed())
            .map(CoordinatorPartition::machine)
    }

    /// Called when a disk read completes for a coordinator partition that is loading.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &Lane,
        partition: PartitionId,
        id: ReadId,
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(host) = self.hosts.get_mut(&partition) {
            host.on_read(cx, lane, id, read, &pieces);
        }
        cx.memory.release_all(pieces);
    }

    /// Returns a lane in which a coordinator partition's replay has hit a corrupt entry since the last call.
    pub fn take_damaged_lane(&mut self, now: Monotonic) -> Option<LaneIndex> {
        let mut hosts = self.hosts.values_mut();
        hosts.find_map(|host| host.take_damage(now).then(|| host.leadership().lane))
    }

    fn context<'a>(&self, cx: &Cx<'_>, view: &'a View) -> Context<'a> {
        let (usage, settings) = (self.usage(), cx.config.groups);
        // If a tick is overdue, the process was paused and members could not reach it. The session clock therefore
        // stops at the time at which the tick was due.
        let monotonic = Monotonic(cx.now.monotonic.min(self.tick_at).0 - self.paused.0);
        Context {
            now: Now { monotonic, ..cx.now },
            metadata: view.state(),
            settings,
            interval: settings.interval(usage.members),
            stored: cx.ledgers.stored.clone(),
            may_grow: true,
            classic_bytes_max: (cx.config.memory_bytes / 8)
                .clamp(CLASSIC_BYTES_MIN, CLASSIC_BYTES_MAX),
            budget: self.budget.clone(),
            wall_trusted_ms: self.wall.trusted_ms(cx.now, cx.fitness.is_clock_confirmed),
            clock_lead_ms: cx.fitness.clock_lead_ms,
            connection: None,
            subject: &Subject::Unauthenticated,
        }
    }
}

fn fault_of(name: Box<str>, problem: Problem) -> Fault {
    match problem {
        Problem::Unowned { partitions } => {
            Fault::GroupUnowned { name, partitions: partitions as u32 }
        }
        Problem::RebalanceStuck => Fault::GroupStuck { name },
        Problem::Standstill(at) => Fault::GroupStandstill {
            name,
            topic: at.topic.into(),
            index: at.index,
            offset: at.offset,
            removals: at.removals,
            reason: at.reason.into(),
        },
        Problem::Skip(GroupLoss { topic, index, records }) => {
            Fault::GroupSkippedRecords { name, topic: topic.into(), index, records }
        }
        Problem::Loss(loss) => Fault::GroupLostRecords {
            name,
            topic: loss.topic.into(),
            index: loss.index,
            records: loss.records,
        },
    }
}

/// Borrows the state that group requests may change.
pub struct GroupsHandler<'a> {
    pub groups: &'a mut Groups,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
}

/// A request's reply if it needs no commit, or `None` if the host holds the reply or has parked the request.
type Executed = Result<Option<Reply>, Refusal>;

impl GroupsHandler<'_> {
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: GroupRequest,
    ) {
        cx.counters.group_heartbeats += u64::from(matches!(request, GroupRequest::Heartbeat(_)));
        cx.counters.group_commits += u64::from(matches!(request, GroupRequest::Commit(_)));

        let connection = connection_of(cx, caller);
        if matches!(request, GroupRequest::Heartbeat(_)) {
            self.groups.member_connections.extend(connection);
        }
        self.serve(cx, caller, subject, request.home(), |host, _, cx, context| {
            let context = Context { connection, ..context };
            let reply = coordinator_partition::execute(host, cx, &context, caller, request)?;
            Ok(reply.map(Reply::from))
        });
    }

    /// Handles a Kafka group request. The request's context has no connection, because a closed connection does not
    /// mean that a Kafka member is gone.
    pub fn on_kafka_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: KafkaGroupRequest,
    ) {
        self.serve(cx, caller, subject, request.home(), |host, parked, cx, context| {
            coordinator_partition::execute_kafka(host, parked, cx, &context, caller, request)
        });
    }

    /// Runs a request on the coordinator partition with this number, and replies unless the reply has to wait.
    fn serve(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        number: u32,
        execute: impl FnOnce(
            &mut CoordinatorPartition,
            &mut Parked,
            &mut Cx<'_>,
            Context<'_>,
        ) -> Executed,
    ) {
        let result = self.groups.coordinator_partition(number).ok_or(NOT_LEADER).and_then(|id| {
            self.follow_leadership(cx, id);
            let view = Arc::clone(cx.view);
            let context = Context { subject, ..self.groups.context(cx, &view) };
            let Groups { hosts, parked, is_busy, .. } = &mut *self.groups;
            let host = hosts.get_mut(&id).ok_or(NOT_LEADER)?;
            let result = execute(host, parked, cx, context);
            coordinator_partition::hold_answers(host, parked, cx, self.connections);
            *is_busy |= host.is_busy();
            result
        });
        self.groups.count_request(cx, caller, subject);
        if let Some(result) = result.transpose() {
            self.connections.reply(cx, caller, result);
        }
    }

    /// Lets a transaction change the state of a coordinator partition, and appends the change if the log has space.
    /// Returns the end offset of the journal. `is_required` means that the change ends a transaction, so the change
    /// cannot be refused for lack of resources.
    pub fn change_for_transaction(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
        subject: &Subject,
        is_required: bool,
        change: impl FnOnce(&mut Coordinator, &Context<'_>, &mut Journal) -> Result<(), GroupError>,
    ) -> Result<Offset, Refusal> {
        self.follow_leadership(cx, partition);
        let view = Arc::clone(cx.view);
        let context = Context { subject, ..self.groups.context(cx, &view) };
        let host = self.groups.hosts.get_mut(&partition).ok_or(NOT_LEADER)?;
        self.groups.is_busy = true;
        let lane = &mut self.lanes[host.leadership().lane];
        coordinator_partition::continue_load(host, cx, lane, &context);
        let Serving { machine: coordinator, journal, appender, .. } =
            host.serving().ok_or(RECOVERING)?;
        if !is_required
            && let Some(refusal) = coordinator_partition::journal_refusal(
                coordinator,
                journal,
                appender,
                &subject.account(),
            )
        {
            return Err(refusal);
        }
        let result = change(coordinator, &context, journal).map(|()| journal.end());
        coordinator_partition::hold_answers(host, &mut self.groups.parked, cx, self.connections);
        host.advance(cx, self.connections, lane);
        self.groups.count_work(cx);
        result.map_err(|error| Refusal::new(error.code, error.message))
    }

    /// Cancels the waiting requests of these callers. Their changes stay in the journal, and a member whose request was
    /// parked still counts as joined.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        self.groups.hosts.values_mut().for_each(|host| host.cancel(cx, self.connections, callers));
        // Refuse the parked requests now. A rebalance may last for days, and a shard that has forwarded a request keeps
        // the request in memory until a result arrives.
        while let Some(&caller) = self.groups.parked.range(callers.range()).next() {
            self.groups.parked.remove(&caller);
            self.connections.refuse(cx, caller, CANCELED);
        }
    }

    /// Called at shutdown. Closes all coordinator partitions, and fails their held replies and parked requests.
    pub fn close_all(&mut self, cx: &mut Cx<'_>) {
        for host in std::mem::take(&mut self.groups.hosts).into_values() {
            coordinator_partition::close(host, &mut self.groups.parked, cx, self.connections);
        }
    }

    /// Called at the end of a step. Loads coordinator partitions, appends journals, and sends the replies that are
    /// committed. Returns whether there was anything to do.
    #[inline]
    pub fn finish_step(&mut self, cx: &mut Cx<'_>) -> bool {
        let is_tick = !self.groups.partitions.is_empty() && self.groups.tick_at <= cx.now.monotonic;
        let has_work = is_tick || self.groups.is_busy;
        if has_work {
            self.advance(cx, is_tick);
        }
        has_work
    }

    fn advance(&mut self, cx: &mut Cx<'_>, is_tick: bool) {
        if is_tick {
            self.groups.paused.0 += cx.now.monotonic.since(self.groups.tick_at);
            self.groups.tick_at = cx.now.monotonic + TICK;
            self.groups.wall.observe(cx.now);
            if cx.fitness.is_peer_far_behind {
                self.groups.wall.on_peer_behind(cx.now);
            }
        }

        let view = Arc::clone(cx.view);
        let context = self.groups.context(cx, &view);
        let closed = if is_tick {
            std::mem::take(&mut self.groups.closed_connections)
        } else {
            BTreeSet::new()
        };

        // Idle coordinator partitions are visited only on a tick, so they cost nothing in an ordinary step.
        let first = self.groups.deferred_number.take().unwrap_or(0);
        let mut step_bytes = 0;
        for number in (first..self.groups.partitions.len()).chain(0..first) {
            let partition = self.groups.partitions[number];
            if !is_tick
                && !self.groups.hosts.get(&partition).is_some_and(CoordinatorPartition::is_busy)
            {
                continue;
            }
            self.follow_leadership(cx, partition);
            let Some(host) = self.groups.hosts.get_mut(&partition) else {
                continue;
            };
            if is_tick && let Some(Serving { machine: coordinator, journal, .. }) = host.serving() {
                if !closed.is_empty() {
                    coordinator.on_connections_closed(&context, &closed);
                }
                coordinator.sweep(&context, journal);
            }

            coordinator_partition::hold_answers(
                host,
                &mut self.groups.parked,
                cx,
                self.connections,
            );
            if step_bytes >= STEP_BYTES {
                self.groups.deferred_number.get_or_insert(number);
                continue;
            }

            let lane = &mut self.lanes[host.leadership().lane];
            let bytes_before = host.processed_bytes();
            coordinator_partition::continue_load(host, cx, lane, &context);
            host.advance(cx, self.connections, lane);
            step_bytes += host.processed_bytes().saturating_sub(bytes_before);
        }
        self.groups.count_work(cx);

        // An exhausted budget is not refilled until the next turn, so that the shard serves its other clients first.
        if !self.groups.budget.is_spent() {
            self.groups.budget.refill();
        }

        let hosts = self.groups.hosts.values();
        let is_deferred = self.groups.deferred_number.is_some();
        let deadlines = hosts.filter_map(|host| host.next_deadline(cx.now.monotonic));
        self.groups.continue_at = deadlines.chain(is_deferred.then_some(cx.now.monotonic)).min();
        self.groups.is_busy =
            is_deferred || self.groups.hosts.values().any(CoordinatorPartition::is_busy);

        // After a failover, or with a smaller budget, the groups can need more memory than the ledger's capacity. The
        // excess is not counted against the budget, because counting it would block the shard's requests, even the
        // requests that delete groups.
        let backlog_bytes: usize =
            self.groups.hosts.values().map(CoordinatorPartition::backlog_bytes).sum();
        let bytes = self.groups.usage().bytes.min(cx.ledgers.stored.capacity()) + backlog_bytes;
        cx.hold(bytes);
        cx.release(std::mem::replace(&mut self.groups.held_bytes, bytes));
    }

    /// Drops the coordinator when its leadership has ended, and creates a new coordinator when a new leadership begins.
    fn follow_leadership(&mut self, cx: &mut Cx<'_>, partition: PartitionId) {
        let leadership = Leadership::of(partition, self.partitions, self.lanes);
        let hosts = &mut self.groups.hosts;
        if hosts.get(&partition).map(CoordinatorPartition::leadership) == leadership {
            return;
        }
        if let Some(ended) = hosts.remove(&partition) {
            coordinator_partition::close(ended, &mut self.groups.parked, cx, self.connections);
        }
        if let Some(leadership) = leadership {
            hosts.insert(
                partition,
                CoordinatorPartition::new(partition, leadership, ReadOwner::Groups(partition)),
            );
        }
    }
}
