//! Runs a transaction coordinator for each partition of `__transactions` that this shard leads. The coordinator logic
//! is in `corelog_coordinator::transaction`, and the lane side is in `data/transactions/`.
//!
//! If a request must wait for the previous transaction to end, it is parked here and retried after each change.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::refusal::{CANCELED, NOT_LEADER, OVERLOADED, RECOVERING};
use corelog_api::transaction::{CommitMessage, Coordination};
use corelog_api::{Caller, Callers, Refusal, Reply, Rights, Subject};
use corelog_base::account::{Charge, Use};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::Connections;
use corelog_controller::view::View;
use corelog_coordinator::group::WallWatch;
use corelog_coordinator::transaction::{Answer, Context, Coordinator, Counts, Journal, Record};
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_lanes::partitions::Partitions;
use corelog_log::{Log, Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    TRANSACTIONS_TOPIC, TransactionList, TransactionReply, producer_home, transaction_home,
};
use corelog_step::counters::ShardCounters;
use corelog_step::{Cx, LaneIndex};

use super::held_replies::Recipient;
use super::host::{Host, Leadership, Serving, StateMachine};

/// Interval at which new coordinator partitions are loaded, transactions are timed out, and decisions are resent.
const TICK: Nanos = Nanos::from_millis(100);
/// The tick interval while none of this shard's coordinator partitions has an unfinished transaction.
const IDLE_TICK: Nanos = Nanos::from_millis(500);
/// How long a request may stay parked.
const PARKED_MAX: Nanos = Nanos::from_secs(3);
/// Estimated heap bytes of a parked request, assuming the longest id.
const PARKED_BYTES: usize = 2 << 10;

const LOADING: Refusal =
    Refusal { message: "the coordinator is loading its transactions", ..RECOVERING };
const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the coordinator could not commit the transaction's state: repeat the request to learn its result",
);
const STILL_ENDING: Refusal = Refusal::retry_soon(
    ErrorCode::TransactionBusy,
    "a lane has not confirmed the end of the id's previous transaction: see `corelog transaction describe`",
);

impl StateMachine for Coordinator {
    type Record = Record;
    type Reply = TransactionReply;

    const NAME: &'static str = "transactions";

    fn replay(&mut self, _: &Cx<'_>, name: &str, record: Record) {
        self.apply_committed(name, record);
    }

    fn snapshot_bytes(&self) -> usize {
        self.bytes()
    }

    fn write_snapshot(&mut self, journal: &mut Journal) -> bool {
        self.continue_snapshot(journal)
    }

    fn snapshot_counter(counters: &mut ShardCounters) -> &mut u64 {
        &mut counters.transaction_snapshots
    }

    fn on_reply_sent(&mut self, _: &mut Cx<'_>, reply: TransactionReply, _: Offset) -> Reply {
        reply.into()
    }
}

/// The transaction coordinators of this shard.
#[derive(Debug, Default)]
pub struct Coordinators {
    /// The partitions of the internal topic, by number. Empty until the topic exists.
    partitions: Vec<PartitionId>,
    by_id: BTreeMap<PartitionId, CoordinatorPartition>,
    /// Whether any coordinator partition is loading, has pending records or replies, or has changed in this step.
    is_busy: bool,
    tick_at: Monotonic,
    wall: WallWatch,
    counts: Counts,
    /// Bytes that count against the shard's budget.
    held_bytes: usize,
}

#[derive(Debug)]
struct CoordinatorPartition {
    host: Host<Coordinator>,
    parked: VecDeque<Parked>,
    /// The high watermark at the last run, or `None` if a request or a message has arrived since.
    seen_end: Option<Offset>,
    /// The journal is not appended before this time, because the lanes are being cut for a restore point.
    held_until: Monotonic,
}

#[derive(Debug)]
struct Parked {
    caller: Caller,
    request: Coordination,
    until: Monotonic,
    /// The request's bytes, charged to its sender's account.
    charge: Charge,
}

impl Coordinators {
    /// Picks up the coordinator partitions once the internal topic has been created.
    pub fn on_view(&mut self, view: &View, now: Monotonic) {
        if self.partitions.is_empty()
            && let Some(topic) = view.topic(TRANSACTIONS_TOPIC)
        {
            self.partitions = topic.partitions().map(|(id, _)| id).collect();
            self.tick_at = now;
        }
    }

    /// The coordinator partition with this number. Returns `None` until the internal topic exists.
    pub fn coordinator_partition(&self, number: u32) -> Option<PartitionId> {
        self.partitions.get(number as usize).copied()
    }

    /// The time at which the coordinators need their next step. `None` if the cluster has never had a transactional id.
    pub fn next_tick(&self) -> Option<Monotonic> {
        (!self.partitions.is_empty()).then_some(self.tick_at)
    }

    #[inline]
    pub fn has_work(&self, now: Monotonic) -> bool {
        self.is_busy || self.next_tick().is_some_and(|at| at <= now)
    }

    /// The number of records that were ever appended to the journals in this log.
    pub fn journal_records(&self, log: &Log) -> u64 {
        let bounds = self.partitions.iter().filter_map(|partition| log.partition(*partition));
        bounds.map(|bounds| bounds.next_offset.0).sum()
    }

    /// Prevents this lane's coordinator partitions from appending until the given time.
    pub fn hold_journals(&mut self, lane: LaneIndex, until: Monotonic) {
        for hosted in self.by_id.values_mut().filter(|hosted| hosted.host.leadership().lane == lane)
        {
            hosted.held_until = until;
        }
    }

    /// Heap bytes that count against the shard's budget.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub fn each_counter(&self, cx: &Cx<'_>, mut visit: impl FnMut(&str, u64)) {
        let sum = |count: fn(&Coordinator) -> usize| {
            self.by_id.values().map(|hosted| count(hosted.host.machine()) as u64).sum()
        };
        visit("transactional_ids", sum(Coordinator::id_count));
        visit("transactions_unfinished", sum(Coordinator::unfinished_count));
        let began =
            self.by_id.values().filter_map(|hosted| hosted.host.machine().oldest_began_at());
        let age_ms = began.min().map_or(0, |oldest| cx.now.wall.0.saturating_sub(oldest.0));
        visit("transactions_oldest_us", u64::try_from(age_ms.saturating_mul(1_000)).unwrap_or(0));
        visit("transactions_committed", self.counts.committed);
        visit("transactions_aborted", self.counts.aborted);
        visit("transactions_timed_out", self.counts.timed_out);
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
        if let Some(hosted) = self.by_id.get_mut(&partition) {
            hosted.host.on_read(cx, lane, id, read, &pieces);
        }
        cx.memory.release_all(pieces);
    }

    /// Returns a lane in which a coordinator partition's replay has hit a corrupt entry since the last call.
    pub fn take_damaged_lane(&mut self, now: Monotonic) -> Option<LaneIndex> {
        self.by_id.values_mut().find_map(|CoordinatorPartition { host, .. }| {
            host.take_damage(now).then(|| host.leadership().lane)
        })
    }
}

/// Borrows the state that requests to a coordinator may change.
pub struct CoordinatorsHandler<'a> {
    pub coordinators: &'a mut Coordinators,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
}

impl CoordinatorsHandler<'_> {
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        sender: &Subject,
        request: Coordination,
    ) {
        let charge = cx.ledgers.borrowed.charge(&sender.account(), Use::Requests);
        match self.admit(cx, transaction_home(&request.id)) {
            Ok(partition) => self.execute(
                cx,
                partition,
                Parked { caller, request, until: cx.now.monotonic + PARKED_MAX, charge },
            ),
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
    }

    /// Handles a request to list transactions. The caller has confirmed the leadership. The list may show changes that
    /// are not committed yet.
    pub fn on_list(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: &TransactionList,
    ) {
        let result = self.load(cx, request.home).map(|partition| {
            let coordinator = self.coordinators.by_id[&partition].host.machine();
            TransactionReply::List(coordinator.list(Rights::new(subject, cx.view.state()), request))
                .into()
        });
        self.connections.reply(cx, caller, result);
    }

    /// Handles a message from a lane. If this shard cannot serve the message, the shard drops it and the lane resends
    /// it.
    pub fn on_message(&mut self, cx: &mut Cx<'_>, producer: ProducerId, message: CommitMessage) {
        let partition = match message {
            CommitMessage::Confirm { .. } => self.load(cx, producer_home(producer)),
            _ => self.admit(cx, producer_home(producer)),
        };
        if let Ok(partition) = partition {
            self.change(cx, partition, |coordinator, context| {
                coordinator.on_message(context, message)
            });
        }
    }

    /// Returns the coordinator partition with this number, if this shard leads it and has replayed it.
    fn load(&mut self, cx: &mut Cx<'_>, number: u32) -> Result<PartitionId, Refusal> {
        let partition = self.coordinators.coordinator_partition(number).ok_or(NOT_LEADER)?;
        self.follow_leadership(cx, partition);
        let hosted = self.coordinators.by_id.get_mut(&partition).ok_or(NOT_LEADER)?;
        // If the stored state is small, replay it immediately, so that the first request does not have to be retried.
        hosted.continue_load(cx, self.lanes);
        hosted.seen_end = None;
        self.coordinators.is_busy = true;
        if hosted.host.is_replayed() { Ok(partition) } else { Err(LOADING) }
    }

    /// Like [`Self::load`], but for a request that adds to the journal.
    fn admit(&mut self, cx: &mut Cx<'_>, number: u32) -> Result<PartitionId, Refusal> {
        let partition = self.load(cx, number)?;
        let serving =
            self.coordinators.by_id.get_mut(&partition).and_then(|hosted| hosted.host.serving());
        let Serving { journal, appender, .. } = serving.ok_or(LOADING)?;
        appender
            .refusal(journal)
            .or((!cx.can_hold(0)).then_some(OVERLOADED))
            .map_or(Ok(partition), Err)
    }

    /// Replies to a request, holds its reply, or parks the request.
    fn execute(&mut self, cx: &mut Cx<'_>, partition: PartitionId, mut parked: Parked) {
        let caller = parked.caller;
        let result = self.change(cx, partition, |coordinator, context| {
            coordinator.handle(context, &parked.request, parked.charge.account())
        });
        let hosted = self.coordinators.by_id.get_mut(&partition);
        let (Some(result), Some(hosted)) = (result, hosted) else {
            return self.connections.refuse(cx, caller, NOT_LEADER);
        };

        let has_room = parked.charge.amount() + parked.charge.room() >= PARKED_BYTES;
        let result = match result {
            Ok(Answer::Later) if cx.now.monotonic < parked.until && has_room => {
                parked.charge.set(PARKED_BYTES);
                return hosted.parked.push_back(parked);
            }
            Ok(Answer::Later) => return self.connections.refuse(cx, caller, STILL_ENDING),
            Ok(Answer::Now(changed)) => {
                return self.connections.reply(
                    cx,
                    caller,
                    Ok(TransactionReply::Changed(changed).into()),
                );
            }
            Ok(Answer::AfterCommit(changed)) => Ok(TransactionReply::Changed(changed)),
            Err(refusal) => Err(refusal),
        };

        let Serving { journal, replies, .. } =
            hosted.host.serving().expect("it has just handled the request");
        replies.hold(
            cx,
            journal.end(),
            Recipient { caller, if_uncommitted: &NOT_COMMITTED },
            result,
            0,
        );
    }

    /// Calls the coordinator of a coordinator partition. Returns `None` during its replay.
    fn change<R>(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
        change: impl FnOnce(&mut Coordinator, &mut Context<'_>) -> R,
    ) -> Option<R> {
        let Coordinators { by_id, counts, .. } = &mut *self.coordinators;
        let host = &mut by_id.get_mut(&partition)?.host;
        let high_watermark = host.high_watermark(&self.lanes[host.leadership().lane]);
        let Serving { machine, journal, .. } = host.serving()?;
        let mut context = Context {
            now: cx.now,
            metadata: cx.view.state(),
            journal,
            high_watermark,
            random: cx.random,
            counts,
            epoch_max: cx.config.transactions.epoch_max,
            idle_ms_max: cx.config.groups.transactional_id_retention_ms.cast_signed(),
            stored: &cx.ledgers.stored,
        };
        Some(change(machine, &mut context))
    }

    /// Loads coordinator partitions, appends journals, sends the replies that are committed, and collects in `out` the
    /// messages that must be sent to lanes.
    pub fn advance(&mut self, cx: &mut Cx<'_>, out: &mut Vec<CommitMessage>) {
        let now = cx.now.monotonic;
        let is_tick = self.coordinators.tick_at <= now;
        if is_tick {
            self.coordinators.wall.observe(cx.now);
            if cx.fitness.is_peer_far_behind {
                self.coordinators.wall.on_peer_behind(cx.now);
            }
            self.coordinators.tick_at = now + IDLE_TICK;
        }

        for number in 0..self.coordinators.partitions.len() {
            let partition = self.coordinators.partitions[number];
            let is_due = |hosted: &CoordinatorPartition| {
                hosted.seen_end.is_none()
                    || hosted.host.is_busy()
                    || hosted.awaits_commit(self.lanes)
            };
            if is_tick || self.coordinators.by_id.get(&partition).is_some_and(is_due) {
                self.advance_partition(cx, partition, is_tick, out);
            }
        }

        let Coordinators { by_id, is_busy, tick_at, held_bytes, .. } = &mut *self.coordinators;
        *is_busy =
            by_id.values().any(|hosted| hosted.host.is_busy() || hosted.awaits_commit(self.lanes));
        if *is_busy || by_id.values().any(|hosted| hosted.host.machine().is_active()) {
            *tick_at = (*tick_at).min(now + TICK);
        }
        *tick_at = by_id
            .values()
            .flat_map(|hosted| {
                [hosted.host.next_deadline(now), Some(hosted.held_until).filter(|at| *at > now)]
            })
            .flatten()
            .fold(*tick_at, Monotonic::min);

        let bytes = by_id
            .values()
            .map(|hosted| hosted.host.machine().bytes() + hosted.parked.len() * PARKED_BYTES)
            .sum();
        cx.hold(bytes);
        cx.release(std::mem::replace(held_bytes, bytes));
    }

    fn advance_partition(
        &mut self,
        cx: &mut Cx<'_>,
        partition: PartitionId,
        is_tick: bool,
        out: &mut Vec<CommitMessage>,
    ) {
        self.follow_leadership(cx, partition);
        let trusted_ms = self.coordinators.wall.trusted_ms(cx.now, cx.fitness.is_clock_confirmed);
        let is_wall_trusted = trusted_ms >= cx.config.groups.transactional_id_retention_ms;
        let Some(hosted) = self.coordinators.by_id.get_mut(&partition) else {
            return;
        };
        hosted.continue_load(cx, self.lanes);

        // Only a commit, a tick or a request (which clears `seen_end`) can unblock parked requests and messages.
        let lane = hosted.host.leadership().lane;
        let high_watermark = Some(hosted.host.high_watermark(&self.lanes[lane]));
        if std::mem::replace(&mut hosted.seen_end, high_watermark) != high_watermark || is_tick {
            // Transaction timeouts and id expiry are postponed while the log refuses appends.
            let is_writable = hosted
                .host
                .serving()
                .is_some_and(|serving| serving.appender.refusal(serving.journal).is_none());
            for parked in std::mem::take(&mut hosted.parked) {
                self.execute(cx, partition, parked);
            }
            self.change(cx, partition, |coordinator, context| {
                if is_tick && is_writable {
                    coordinator.on_tick(context, is_wall_trusted);
                }
                coordinator.take_messages(context, out);
            });
        }

        let Some(hosted) = self.coordinators.by_id.get_mut(&partition) else {
            return;
        };
        if cx.now.monotonic < hosted.held_until {
            hosted.host.send_replies(cx, self.connections, &self.lanes[lane]);
        } else {
            hosted.host.advance(cx, self.connections, &mut self.lanes[lane]);
        }
    }

    /// Cancels the waiting requests of these callers. Their changes stay in the journal.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        for hosted in self.coordinators.by_id.values_mut() {
            hosted.host.cancel(cx, self.connections, callers);
            hosted.parked.retain(|parked| {
                if callers.contains(parked.caller) {
                    self.connections.refuse(cx, parked.caller, CANCELED);
                }
                !callers.contains(parked.caller)
            });
        }
    }

    /// Called at shutdown. Closes all coordinator partitions and fails their waiting requests.
    pub fn close_all(&mut self, cx: &mut Cx<'_>) {
        for hosted in std::mem::take(&mut self.coordinators.by_id).into_values() {
            hosted.close(cx, self.connections);
        }
    }

    /// Drops the coordinator when its leadership has ended, and creates a new coordinator when a new leadership begins.
    fn follow_leadership(&mut self, cx: &mut Cx<'_>, partition: PartitionId) {
        let leadership = Leadership::of(partition, self.partitions, self.lanes);
        let by_id = &mut self.coordinators.by_id;
        if by_id.get(&partition).map(|hosted| hosted.host.leadership()) == leadership {
            return;
        }
        if let Some(ended) = by_id.remove(&partition) {
            ended.close(cx, self.connections);
        }
        if let Some(leadership) = leadership {
            let host = Host::new(partition, leadership, ReadOwner::Transactions(partition));
            by_id.insert(
                partition,
                CoordinatorPartition {
                    host,
                    parked: VecDeque::new(),
                    seen_end: None,
                    held_until: Monotonic(0),
                },
            );
        }
    }
}

impl CoordinatorPartition {
    fn continue_load(&mut self, cx: &mut Cx<'_>, lanes: &mut Lanes) {
        let lane = &mut lanes[self.host.leadership().lane];
        if self.host.continue_replay(cx, lane).is_some()
            && let Some(serving) = self.host.serving()
        {
            serving.machine.start(cx.now, &cx.ledgers.stored);
            self.seen_end = None;
        }
    }

    /// Whether the coordinator partition has appended records and has not yet seen them commit.
    fn awaits_commit(&self, lanes: &Lanes) -> bool {
        self.seen_end < Some(self.host.appended_end(&lanes[self.host.leadership().lane]))
    }

    fn close(self, cx: &mut Cx<'_>, connections: &mut Connections) {
        self.parked
            .into_iter()
            .for_each(|parked| connections.refuse(cx, parked.caller, NOT_LEADER));
        self.host.close(cx, connections);
    }
}
