//! Runs the work queues of the partitions that this shard leads. The queue logic is in `corelog_coordinator::queue`.
//!
//! The first request for a partition creates a host, and the host replays the state partition. The host is dropped when
//! the leadership ends, or after a period without use. The queues of a deleted topic take no requests, but are still
//! loaded to record the outcome of a transaction, because the topic may be undeleted.
//!
//! A partition's queues do their work in runs. A run is triggered by a request, a commit, a read or a deadline, and
//! serves all requests since the previous run with one journal batch. Fetches and describe requests wait for the next
//! run or for a log read. A watch waits until a record is available, and leases nothing.
//!
//! This file schedules the runs. `requests` executes a request, `partition` executes a run, and `charges` divides up
//! the memory.

mod bucket_read;
mod charges;
pub mod dead_letters;
mod feed;
mod key_order;
mod partition;
mod problems;
mod requests;
mod storage;
mod usage;
mod waiters;
mod workers;

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::refusal::{INTERNAL_TOPIC, NOT_LEADER, OVERLOADED, RECOVERING};
use corelog_api::{Caller, Callers, Refusal, Subject};
use corelog_base::account::{Account, Charge, Use};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::DiskState;
use corelog_connections::Connections;
use corelog_controller::Change;
use corelog_coordinator::group::ConnectionId;
use corelog_coordinator::queue::{Context, Queue};
use corelog_health::report::Fault;
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_lanes::partitions::{Partition, Partitions};
use corelog_log::{Read, ReadId, Retention};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::QueueRequest;
use corelog_step::turns::{Demand, Turns};
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};
use partition::{PartitionQueues, PartitionQueuesHandler};
use usage::Usage;

use super::connection_of;
use super::groups::Groups;
use super::host::{Host, Leadership, Serving};

/// A partition runs at least this often, to handle retention, refills, overdue replies and the end of its leadership.
const TICK: Nanos = Nanos::from_millis(200);
/// The tick interval while the journal is waiting for space in the log.
const BUSY_TICK: Nanos = Nanos::from_millis(5);
/// A host is dropped after this time if it has no requests and no leases.
const UNUSED: Nanos = Nanos::from_secs(60);
/// Replaces `UNUSED` when there is a large due-time index, because rebuilding the index requires reading all its
/// records. The time is this long because some workers connect only once a day.
const UNUSED_WITH_INDEX: Nanos = Nanos::from_secs(25 * 3_600);
/// A due-time index of this size (about 650 records) counts as large.
const LARGE_INDEX_BYTES: usize = 16 << 10;
/// Replaces `UNUSED` for queues that exceed their account's share. Another account's tool may have loaded these queues.
const UNUSED_BEYOND_SHARE: Nanos = Nanos::from_secs(2);
/// Replaces `UNUSED` for the queues of a deleted topic, which should not take up their accounts' memory.
const UNUSED_DELETED: Nanos = Nanos::from_secs(2);
/// Maximum number of partitions that one turn takes from the schedule. Thousands of ticks can be due at the same time.
const DUE_PER_TURN: usize = 1_024;

const LOADING: Refusal =
    Refusal { message: "the leader is loading the partition's queues", ..RECOVERING };
const NO_ROOM: Refusal = Refusal {
    message: "the account has filled its share of the memory for stored state: let its jobs run, or delete some \
              of its queues or groups",
    ..OVERLOADED
};

/// The queues of this shard.
#[derive(Debug, Default)]
pub struct Queues {
    hosted: BTreeMap<PartitionId, HostedPartition>,
    /// The next run of each hosted partition, earliest first. Partitions in `due` are excluded.
    schedule: BTreeSet<Run>,
    due: Turns<PartitionId>,
    /// The open connections on which workers have fetched. When any other connection closes, the queues need not be
    /// searched.
    worker_connections: BTreeSet<ConnectionId>,
    /// Sum over all hosted partitions.
    usage: Usage,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Run {
    at: Monotonic,
    partition: PartitionId,
}

/// A partition whose queues are in memory.
#[derive(Debug)]
struct HostedPartition {
    host: Box<Host<PartitionQueues>>,
    /// This partition's entry in the schedule.
    next_run: Run,
    /// Time of the latest request.
    used_at: Monotonic,
    /// This partition's part of the shard's usage.
    usage: Usage,
    /// The charge for state that belongs to no single queue. The account whose request loaded the partition pays this
    /// charge.
    charge: Charge,
}

/// Work that a run of the queues leaves to other parts of the shard.
#[derive(Debug, Default)]
pub struct FollowUp {
    /// Lanes in which a read has hit a corrupt entry.
    pub damaged_lanes: Vec<LaneIndex>,
    /// Metadata changes that are needed for dead letters, for ordered queues, or for removing finished jobs.
    pub changes: Vec<Change>,
}

impl Queues {
    /// Schedules a partition's queues to run in the next turn, if they are in memory. `partition` may also be the state
    /// partition.
    #[inline]
    pub fn wake(&mut self, partition: PartitionId, now: Monotonic) {
        if let Some(hosted) = self.hosted.get_mut(&partition.without_queue_state())
            && hosted.next_run.at > now
        {
            hosted.reschedule(&mut self.schedule, now);
        }
    }

    /// Called when a disk read completes. The read belongs either to the replay of the state partition, or to a queue
    /// that requested records.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        id: ReadId,
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(HostedPartition { host, .. }) = self.hosted.get_mut(&partition) {
            match host.serving() {
                Some(serving) => {
                    let reader = &mut serving.machine.reader;
                    let read = if reader.awaits(partition, id) {
                        lane.fall_back_to_bucket(partition, read)
                    } else {
                        read
                    };
                    reader.on_read(cx, lane, id, read, &pieces);
                }
                None => host.on_read(cx, lane, id, read, &pieces),
            }
        }
        cx.memory.release_all(pieces);
        self.wake(partition, cx.now.monotonic);
    }

    /// Called when a client's connection to this or another shard has closed.
    pub fn on_connection_closed(&mut self, now: Monotonic, connection: ConnectionId) {
        if !self.worker_connections.remove(&connection) {
            return;
        }
        for serving in self.hosted.values_mut().filter_map(|hosted| hosted.host.serving()) {
            for active in serving.machine.queues.values_mut() {
                active.workers.on_connection_closed(now, connection);
                active.queue.roster_mut().on_connection_closed(connection);
            }
        }
    }

    /// The partitions whose queues are in memory, ascending from `first`.
    pub fn loaded_from(&self, first: PartitionId) -> impl Iterator<Item = PartitionId> {
        self.hosted.range(first..).map(|(partition, _)| *partition)
    }

    /// The problems of a partition's queues, for the health check. Returns `None` if the queues are not in memory or
    /// their topic was deleted.
    pub fn faults(&self, cx: &Cx<'_>, partition: PartitionId) -> Option<Vec<Fault>> {
        let queues = self.hosted.get(&partition)?.host.machine();
        let topic = cx.view.state().topic_of(partition)?;
        Some(Vec::from_iter(queues.faults(cx, topic, topic.index_of(partition)?)))
    }

    /// Whether any queue must stay in memory because it has a problem.
    pub fn has_problems(&self) -> bool {
        self.hosted.values().any(|hosted| hosted.host.machine().has_problems())
    }

    #[inline]
    pub fn next_run(&self) -> Option<Monotonic> {
        self.schedule.first().map(|run| run.at)
    }

    #[inline]
    pub fn demand(&self, now: Monotonic) -> Demand {
        if self.next_run().is_some_and(|at| at <= now) { Demand::Prompt } else { self.due.demand() }
    }

    pub fn usage(&self) -> Usage {
        self.usage
    }
}

impl HostedPartition {
    /// Continues the replay, if it is not complete.
    fn continue_load(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) {
        let Some(replayed) = self.host.continue_replay(cx, lane) else { return };
        cx.counters.queue_loads += 1;
        cx.counters.queue_losses += u64::from(replayed.has_missing_range);
        self.handler(cx, lane).expect("the replay is complete").resume(cx);
    }

    /// Returns the handler for this partition's queues, or `None` during the replay.
    fn handler(&mut self, cx: &Cx<'_>, lane: &Lane) -> Option<PartitionQueuesHandler<'_>> {
        let (partition, high_watermark) = (self.next_run.partition, self.host.high_watermark(lane));
        let Serving { machine, journal, appender, replies } = self.host.serving()?;
        let bounds = lane.log().partition(partition);
        let context = Context {
            now: cx.now,
            partition,
            readable: bounds
                .map(|bounds| {
                    bounds.log_start..lane.log().stable_end(partition, bounds.high_watermark)
                })
                .unwrap_or_default(),
            jumps: lane.log().jumps(partition),
            budget: usage::budget(cx.config.memory_bytes),
            journal,
            high_watermark,
        };
        Some(PartitionQueuesHandler { state: machine, context, appender, replies })
    }

    /// When the next run is due, unless a request, a commit or a read comes first.
    fn next_deadline(&self, cx: &Cx<'_>, lane: &Lane) -> Monotonic {
        let (now, state) = (cx.now.monotonic, self.host.machine());
        let is_room_near = lane.is_busy()
            || lane.log().holds_journals()
            || lane.log().disk_state() == DiskState::Full;
        let tick = if self.host.has_backlog() && is_room_near { BUSY_TICK } else { TICK };
        let deadlines = [
            self.host.next_deadline(now),
            state.reader.next_deadline(now),
            state.next_deadline(cx.now),
        ];
        deadlines.into_iter().flatten().fold(now + tick, Monotonic::min)
    }

    fn reschedule(&mut self, schedule: &mut BTreeSet<Run>, at: Monotonic) {
        schedule.remove(&self.next_run);
        self.next_run.at = at;
        schedule.insert(self.next_run);
    }

    /// Remeasures this partition, and updates the shard's total usage and the shard's held bytes.
    fn update_usage(&mut self, cx: &mut Cx<'_>, total: &mut Usage) {
        let mut usage = self.host.machine().usage();
        // The factor of 2 allows for the overhead of the map nodes.
        usage.state_bytes += 2 * size_of::<Host<PartitionQueues>>();
        usage.cached_bytes += self.host.read_bytes();
        total.update(cx, &mut self.usage, usage);

        let of_queues = self.host.serving().map_or(0, |serving| serving.machine.update_charges());
        self.charge.set(usage.state_bytes - of_queues);
    }

    fn is_unused(&self, now: Monotonic) -> bool {
        let queues = self.host.machine();
        let has_large_index = queues.index_bytes() >= LARGE_INDEX_BYTES;
        let unused_max = if has_large_index { UNUSED_WITH_INDEX } else { UNUSED };
        let is_overdue = self.used_at + unused_max <= now
            || self.used_at + UNUSED_BEYOND_SHARE <= now
                && queues.is_idle_beyond_share(now, &self.charge);
        is_overdue && !self.host.is_busy() && queues.is_at_rest()
    }
}

/// Returns a partition's host, creating it if necessary.
fn load<'a>(
    hosted: &'a mut BTreeMap<PartitionId, HostedPartition>,
    schedule: &mut BTreeSet<Run>,
    cx: &mut Cx<'_>,
    lane: &mut Lane,
    partition: PartitionId,
    leadership: Leadership,
    account: &Account,
) -> &'a mut HostedPartition {
    let now = cx.now.monotonic;
    let hosted = hosted.entry(partition).or_insert_with(|| {
        let state = partition.queue_state();
        lane.log_mut().open_partition(state, Retention { age_ms: None, bytes: None });
        let host = Box::new(Host::new(state, leadership, ReadOwner::Queues(partition)));
        let next_run = Run { at: now, partition };
        schedule.insert(next_run);
        let charge = cx.ledgers.stored.charge(account, Use::Queues);
        HostedPartition { host, next_run, used_at: now, usage: Usage::default(), charge }
    });
    hosted.used_at = now;
    // If the stored state is small, replay it immediately, so that the first request does not have to be retried.
    hosted.continue_load(cx, lane);
    hosted
}

/// Borrows the state that queue requests may change.
pub struct QueuesHandler<'a> {
    pub queues: &'a mut Queues,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
    pub groups: &'a Groups,
}

impl QueuesHandler<'_> {
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: Subject,
        request: QueueRequest,
    ) {
        if let Err(refusal) = self.execute(cx, caller, subject, request) {
            self.connections.refuse(cx, caller, refusal);
        }
    }

    /// Executes a request, whose reply follows in a later run. Returns an error if the request was not admitted.
    fn execute(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: Subject,
        request: QueueRequest,
    ) -> Result<(), Refusal> {
        let partition = request.partition();
        let now = cx.now.monotonic;
        if self.groups.is_coordinator_partition(partition) {
            return Err(INTERNAL_TOPIC);
        }
        self.partitions.get(partition).ok_or(NOT_LEADER)?;
        let leadership = self.follow_leadership(cx, partition).ok_or(NOT_LEADER)?;

        let Queues { hosted, schedule, worker_connections, usage, .. } = &mut *self.queues;
        if matches!(&request, QueueRequest::Fetch(fetch) if fetch.worker != 0) {
            worker_connections.extend(connection_of(cx, caller));
        }
        let lane = &mut self.lanes[leadership.lane];
        if lane.is_refusing_batches() {
            return Err(NOT_LEADER);
        }
        if !cx.can_hold(0) {
            return Err(OVERLOADED);
        }

        // If an account has used up its share, it may not create queues or load more partitions, but nothing else is
        // restricted. Its workers must be able to continue, because finishing jobs frees memory.
        let account = subject.account();
        let needs_room = match (hosted.get(&partition), &request) {
            (Some(loaded), QueueRequest::Configure(configure)) => {
                !loaded.host.machine().queues.contains_key(&*configure.queue)
            }
            (Some(_), _) | (None, QueueRequest::Delete(_)) => false,
            // Queues may always be loaded until their state reaches an eighth of the capacity. Groups may have used up
            // the whole capacity, but existing queues must still come back after a failover.
            (None, _) => usage.state_bytes >= cx.ledgers.stored.capacity() / 8,
        };
        if needs_room && cx.ledgers.stored.room(&account) == 0 {
            return Err(NO_ROOM);
        }

        let hosted = load(hosted, schedule, cx, lane, partition, leadership, &account);
        let result = match hosted.handler(cx, lane) {
            Some(mut handler) => {
                handler.state.payer = subject.account();
                handler.execute(cx, caller, subject, request)
            }
            None => Err(LOADING),
        };
        hosted.update_usage(cx, usage);
        self.queues.wake(partition, now);
        result
    }

    /// Lets a transaction change each queue of a partition, and appends the changes if the log has space. Returns the
    /// end offset of the journal. `is_required` means that the change ends a transaction, so the change cannot be
    /// refused for lack of resources.
    pub fn change_for_transaction(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
        is_required: bool,
        mut change: impl FnMut(&mut Queue, &mut Context<'_>),
    ) -> Result<Offset, Refusal> {
        if !is_required {
            self.partitions.get(partition).ok_or(NOT_LEADER)?;
        }
        let leadership = self.follow_leadership(cx, partition).ok_or(NOT_LEADER)?;
        let Queues { hosted, schedule, usage, .. } = &mut *self.queues;
        let lane = &mut self.lanes[leadership.lane];
        let hosted = load(hosted, schedule, cx, lane, partition, leadership, &Account::Reserve);
        let mut handler = hosted.handler(cx, lane).ok_or(LOADING)?;
        if !is_required {
            handler.appender.refusal(handler.context.journal).map_or(Ok(()), Err)?;
            // Expire leases first, so that a job cannot be accepted under a lease that has run out since the last run.
            handler.refresh(cx);
        }
        handler
            .state
            .queues
            .values_mut()
            .for_each(|active| change(&mut active.queue, &mut handler.context));
        let journal_end = handler.context.journal.end();
        hosted.host.advance(cx, self.connections, lane);
        hosted.update_usage(cx, usage);
        self.queues.wake(partition, cx.now.monotonic);
        Ok(journal_end)
    }

    /// Loads and runs a partition's queues, even if they have no workers, because retention waits for them.
    pub fn on_jobs_aged(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, partition: PartitionId) {
        let Some(leadership) = self.follow_leadership(cx, partition) else {
            // The lane does not serve yet, so let its next search report the records again.
            return self.lanes[lane].log_mut().forget_aged(partition);
        };
        let Queues { hosted, schedule, .. } = &mut *self.queues;
        let lane = &mut self.lanes[leadership.lane];
        load(hosted, schedule, cx, lane, partition, leadership, &Account::Reserve);
        self.queues.wake(partition, cx.now.monotonic);
    }

    /// Cancels the waiting requests of these callers. Their acknowledgments stay applied, and their leases are
    /// released.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        let Queues { hosted, schedule, usage, .. } = &mut *self.queues;
        for hosted in hosted.values_mut() {
            hosted.host.cancel(cx, self.connections, callers);
            let Some(serving) = hosted.host.serving() else { continue };
            for active in serving.machine.queues.values_mut() {
                for recipient in active.waiters.take(callers) {
                    recipient.fail(cx, self.connections);
                }
            }
            hosted.update_usage(cx, usage);
            // The released records are in the journal, and other workers may be waiting for them.
            if hosted.host.has_backlog() {
                hosted.reschedule(schedule, cx.now.monotonic);
            }
        }
    }

    /// Runs some of the due partitions, at most once each. The rest wait for the next turn.
    pub fn run_due(&mut self, cx: &mut Cx<'_>) -> FollowUp {
        let Queues { schedule, due, .. } = &mut *self.queues;
        for _ in 0..DUE_PER_TURN {
            let Some(&run) = schedule.first().filter(|run| run.at <= cx.now.monotonic) else {
                break;
            };
            schedule.remove(&run);
            due.push_back(run.partition);
        }

        let mut follow_up = FollowUp::default();
        while let Queues { hosted, due, .. } = &mut *self.queues
            && let Some((turn, partition)) =
                due.begin(cx, |partition| Some(hosted.get(partition)?.host.machine().payer.clone()))
        {
            cx.work.add(cost::QUEUE_RUN);
            self.follow_leadership(cx, partition);
            self.run(cx, partition, &mut follow_up);
            self.queues.due.end(cx, turn);
        }
        follow_up
    }

    fn run(&mut self, cx: &mut Cx<'_>, partition: PartitionId, follow_up: &mut FollowUp) {
        let Queues { hosted, schedule, usage, .. } = &mut *self.queues;
        let Some(hosted) = hosted.get_mut(&partition) else { return };
        let (lane_index, now) = (hosted.host.leadership().lane, cx.now.monotonic);
        let lane = &mut self.lanes[lane_index];
        hosted.continue_load(cx, lane);
        let mut is_damaged = hosted.host.take_damage(now);
        // Send replies before the run. If a reply cannot be sent, its records are released, and the fetches in this run
        // can then lease them.
        hosted.host.send_replies(cx, self.connections, lane);
        if let Some(mut handler) = hosted.handler(cx, lane) {
            handler.run(cx, self.connections, lane);
            follow_up.changes.append(&mut handler.state.dead_letters.changes);
            follow_up.changes.extend(handler.key_order_change(cx));
            is_damaged |= handler.state.reader.take_damage(now);
        }
        // Append the journal last, so that one batch holds both the acknowledgments and the new leases.
        hosted.host.advance(cx, self.connections, lane);
        if let Some(mut handler) = hosted.handler(cx, lane) {
            handler.free_aged(cx, lane);
            follow_up.changes.extend(handler.free_finished(cx, lane));
        }
        if is_damaged {
            follow_up.damaged_lanes.push(lane_index);
        }
        hosted.reschedule(schedule, hosted.next_deadline(cx, lane));
        hosted.update_usage(cx, usage);
    }

    /// Drops a host that is unused, or whose leadership has ended. Returns the current leadership.
    fn follow_leadership(&mut self, cx: &mut Cx<'_>, partition: PartitionId) -> Option<Leadership> {
        let served_lane = self.partitions.get(partition).map(Partition::lane);
        let lane = served_lane.or_else(|| {
            let topic = cx.view.state().stored_topic_of(partition)?;
            self.lanes.index_of(topic.assignment(partition)?.lane)
        });
        // Stop hosting the queues once a move has closed the partition, because their state partition must not grow.
        let lane = lane.filter(|lane| !self.lanes[*lane].is_closed_for_move(cx.view, partition));
        let leadership = lane.and_then(|lane| Leadership::of_lane(lane, self.lanes));

        let has_ended = self.queues.hosted.get(&partition).is_some_and(|hosted| {
            let is_unused = match served_lane {
                Some(_) => hosted.is_unused(cx.now.monotonic),
                None => {
                    hosted.used_at + UNUSED_DELETED <= cx.now.monotonic && !hosted.host.is_busy()
                }
            };
            Some(hosted.host.leadership()) != leadership || is_unused
        });
        if has_ended && let Some(ended) = self.queues.hosted.remove(&partition) {
            self.close(cx, ended);
        }
        leadership
    }

    /// Called at shutdown. Closes all hosts and fails their waiting requests.
    pub fn close_all(&mut self, cx: &mut Cx<'_>) {
        while let Some((_, ended)) = self.queues.hosted.pop_first() {
            self.close(cx, ended);
        }
    }

    fn close(&mut self, cx: &mut Cx<'_>, mut ended: HostedPartition) {
        self.queues.schedule.remove(&ended.next_run);
        self.queues.usage.update(cx, &mut ended.usage, Usage::default());
        for active in ended.host.close(cx, self.connections).queues.into_values() {
            for recipient in active.waiters.into_recipients() {
                recipient.fail(cx, self.connections);
            }
        }
    }
}
