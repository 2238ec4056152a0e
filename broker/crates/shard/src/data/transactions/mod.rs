//! A lane's side of transactions: joining them, accepting their writes, and ending them.
//!
//! The durable state is in the log (`corelog_log::Transactions`). A [`Participant`] holds only the pending work, and
//! exists only until the leadership ends:
//!
//! | file | subject |
//! | --- | --- |
//! | `joining` | each producer's writes, in order, and the request to the coordinator that the first write may need |
//! | `write` | a native write or an offset commit, step by step; atomic writes |
//! | `ending` | a decision, from `End` to `Done` and its confirmation |
//! | `room` | each account's share of the lane's transaction table |
//!
//! The log may temporarily refuse any append, and a new leader's log may contain any prefix of the entries. Each step
//! therefore checks the log to see what is left to do, and is safe to repeat. The rules are numbered as in
//! `broker/testing/model/README.md`, under "Transactions".

mod ending;
mod joining;
mod room;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corelog_api::refusal::NOT_LEADER;
use corelog_api::transaction::CommitMessage;
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::Account;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::producer::{ProducerEpoch, is_foreign};
use corelog_connections::Connections;
use corelog_health::report::Fault;
use corelog_hosts::groups::{Groups, GroupsHandler};
use corelog_hosts::queues::{Queues, QueuesHandler};
use corelog_lanes::Lanes;
use corelog_lanes::inspection::Inspector;
use corelog_lanes::lane::Lane;
use corelog_lanes::own_batch::{append_for_transaction, append_refusal};
use corelog_lanes::partitions::Partitions;
use corelog_log::{AppendError, LaneTransaction, Log, TransactionEntry, TransactionNumber};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId, ProducerId};
use corelog_step::{Cx, LaneIndex};
use ending::Decision;
use joining::{Joined, WriteQueue, Writer};
pub(super) use room::require_room;
pub(crate) use write::check_one_lane;

use super::fetch::Fetches;
use super::produce::ProduceHandler;
use crate::observe::recorder::Recorder;

/// Interval at which requests to coordinators are retried and waiting writes are timed out.
const TICK: Nanos = Nanos::from_millis(50);
/// How long a write waits for its transaction, and how long a reply waits for its commit.
const WAIT_MAX: Nanos = Nanos::from_secs(3);
/// A transaction is reported as a fault once it has stayed open this long past its deadline, in ms.
const OVERDUE_MS: i64 = 60_000;
/// Maximum number of such faults that one shard reports.
const FAULTS_MAX: usize = 8;

const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the lane could not commit the write: repeat the request to learn its result",
);

/// The lanes that this shard leads and that have seen a transaction during the current leadership.
#[derive(Debug, Default)]
pub(crate) struct Participants {
    lanes: BTreeMap<LaneIndex, Participant>,
    /// Time of the next tick. `None` while no lane has anything to retry or expire.
    tick_at: Option<Monotonic>,
}

#[derive(Debug)]
struct Participant {
    /// The leader epoch.
    epoch: Epoch,
    queues: BTreeMap<Writer, WriteQueue>,
    /// The producers whose oldest write may be able to proceed.
    ready: BTreeSet<Writer>,
    /// Decisions whose `End` is not appended yet.
    decisions: VecDeque<Decision>,
    /// The transactions that are between `End` and `Done`. Each maps to the journals that have already received its
    /// outcome.
    endings: BTreeMap<ProducerId, Journals>,
    /// The replies that are waiting for a commit, oldest first.
    held: VecDeque<Held>,
}

/// Maps each group or queue partition to an offset. The partition's journal must be appended to the log up to that
/// offset.
#[derive(Debug, Default)]
struct Journals(BTreeMap<PartitionId, Offset>);

/// A reply that is held until the lane is committed up to `end`.
#[derive(Debug)]
struct Held {
    end: Lsn,
    until: Monotonic,
    answer: Answer,
}

#[derive(Debug)]
enum Answer {
    Confirm(CommitMessage),
    Reply(Caller, Result<Reply, Refusal>),
}

/// Why a step could not be completed.
#[derive(Clone, Copy, Debug)]
enum Halt {
    /// The log or a journal is full, or a state partition is still loading.
    Blocked,
    /// The helper thread is inspecting the next batch.
    Inspection,
    /// The transaction is not open in the lane.
    NeedsJoin,
    Refused(Refusal),
}

impl From<Refusal> for Halt {
    fn from(refusal: Refusal) -> Self {
        if refusal.code == ErrorCode::Recovering { Self::Blocked } else { Self::Refused(refusal) }
    }
}

/// Returns the producer's transaction, if the transaction accepts writes with this epoch, sender and kind.
pub(super) fn open_transaction<'a>(
    log: &'a Log,
    producer: ProducerEpoch,
    sender: &Account,
    is_atomic: bool,
) -> Option<&'a LaneTransaction> {
    log.transactions().get(producer.id).filter(|transaction| {
        let has_kind = matches!(transaction.number, TransactionNumber::Atomic(_)) == is_atomic;
        transaction.producer == producer
            && transaction.outcome.is_none()
            && has_kind
            && !is_foreign(&transaction.owner, sender)
    })
}

/// The epoch in which this shard serves the lane as its leader.
fn leadership(lanes: &Lanes, index: LaneIndex) -> Option<Epoch> {
    let lane = &lanes[index];
    let is_serving = lane.serves_as_leader() && !lanes.is_removed(index);
    is_serving.then(|| lane.log().epoch())
}

impl Journals {
    fn are_appended(&self, log: &Log) -> bool {
        self.0.iter().all(|(partition, end)| {
            log.partition(*partition).is_none_or(|bounds| bounds.next_offset >= *end)
        })
    }
}

impl Participant {
    fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.decisions.is_empty()
            || !self.endings.is_empty()
            || !self.held.is_empty()
    }

    /// Holds a reply until everything that the lane has appended so far is committed.
    fn hold(&mut self, cx: &Cx<'_>, lane: &Lane, answer: Answer) {
        self.held.push_back(Held {
            end: lane.log().next_lsn(),
            until: cx.now.monotonic + WAIT_MAX,
            answer,
        });
    }

    /// Fails everything that is waiting, because the leadership has ended.
    fn close(self, cx: &mut Cx<'_>, connections: &mut Connections) {
        self.queues.into_values().for_each(|queue| queue.fail(cx, connections, NOT_LEADER));
        for held in self.held {
            if let Answer::Reply(caller, _) = held.answer {
                connections.refuse(cx, caller, NOT_COMMITTED);
            }
        }
    }
}

impl Participants {
    /// Whether there is any work to do at the end of this step. A new leader has no pending work in memory yet, so this
    /// also checks the logs for unfinished transactions.
    #[inline]
    pub fn has_work(&self, now: Monotonic, lanes: &Lanes) -> bool {
        match self.tick_at {
            Some(at) => at <= now || self.lanes.values().any(Participant::has_work),
            None => lanes.active().any(|lane| lane.log().transactions().has_unfinished()),
        }
    }

    pub fn next_tick(&self) -> Option<Monotonic> {
        self.tick_at
    }

    /// True if no requests are waiting here.
    pub fn is_idle(&self) -> bool {
        self.lanes
            .values()
            .all(|participant| participant.queues.is_empty() && participant.held.is_empty())
    }

    /// Returns the participant for the lane's current leadership, and closes any participant from an earlier
    /// leadership.
    fn follow_leadership(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lanes: &Lanes,
        lane: LaneIndex,
    ) -> Option<&mut Participant> {
        let epoch = leadership(lanes, lane);
        if self.lanes.get(&lane).is_some_and(|participant| Some(participant.epoch) != epoch)
            && let Some(ended) = self.lanes.remove(&lane)
        {
            ended.close(cx, connections);
        }
        let epoch = epoch?;
        self.tick_at.get_or_insert(cx.now.monotonic);
        Some(self.lanes.entry(lane).or_insert_with(|| {
            let (queues, ready, decisions, endings, held) = Default::default();
            Participant { epoch, queues, ready, decisions, endings, held }
        }))
    }

    /// Fails everything that is waiting, because the shard is shutting down.
    pub fn close_all(&mut self, cx: &mut Cx<'_>, connections: &mut Connections) {
        std::mem::take(&mut self.lanes)
            .into_values()
            .for_each(|participant| participant.close(cx, connections));
    }
}

/// Lists the transaction problems for the health check. Covers the lanes that this shard leads.
pub(crate) fn faults(cx: &Cx<'_>, lanes: &Lanes) -> Vec<Fault> {
    let mut faults = Vec::new();
    for lane in
        lanes.indexes().filter(|lane| leadership(lanes, *lane).is_some()).map(|lane| &lanes[lane])
    {
        faults.extend(room::fault(cx, lane));
        let is_overdue = |transaction: &&LaneTransaction| {
            cx.now.wall.0.saturating_sub(transaction.deadline.0) > OVERDUE_MS
        };
        for transaction in
            lane.log().transactions().unfinished().filter(is_overdue).take(FAULTS_MAX)
        {
            let written = transaction.spans.iter().map(|(partition, _)| *partition);
            let mut partitions =
                written.chain(transaction.states.iter().map(|state| state.without_queue_state()));
            faults.extend(partitions.find_map(|partition| {
                let topic = cx.view.state().topic_of(partition)?;
                let (producer, index) = (transaction.producer.id, topic.index_of(partition)?);
                Some(Fault::TransactionOverdue { producer, topic: topic.name.clone(), index })
            }));
        }
    }
    faults.truncate(FAULTS_MAX);
    faults
}

/// Borrows the lane state that a transaction may change.
pub(crate) struct ParticipantHandler<'a> {
    pub participants: &'a mut Participants,
    pub groups: &'a mut Groups,
    pub queues: &'a mut Queues,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub fetches: &'a mut Fetches,
    pub inspector: &'a mut Inspector,
    pub recorder: &'a mut Recorder,
    /// Messages for coordinators.
    pub out: &'a mut Vec<CommitMessage>,
}

impl ParticipantHandler<'_> {
    /// Handles a message from a coordinator. If this shard does not lead the lane, the message is dropped and the
    /// sender retries it.
    pub fn on_message(&mut self, cx: &mut Cx<'_>, lane: LaneId, message: CommitMessage) {
        let Some(lane) = self.lanes.index_of(lane) else { return };
        let Some(participant) =
            self.participants.follow_leadership(cx, self.connections, self.lanes, lane)
        else {
            return;
        };
        match message {
            CommitMessage::Joined {
                producer, number, journal_end, remaining_ms, owner, ..
            } => {
                let joined = Joined { producer, number, journal_end, remaining_ms, owner };
                participant.on_joined(cx, &mut self.lanes[lane], joined);
            }
            CommitMessage::JoinRefused { producer, token, code, .. } => {
                participant.on_join_refused(cx, self.connections, producer, token, code);
            }
            CommitMessage::Decide { producer, number, outcome, decided_end, .. } => {
                participant.on_decision(Decision { producer, number, outcome, decided_end });
            }
            CommitMessage::Join { .. }
            | CommitMessage::Confirm { .. }
            | CommitMessage::Abort { .. } => {}
        }
    }

    /// Runs all work that is no longer blocked.
    pub fn advance(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.monotonic;
        let is_tick = self.participants.tick_at.is_none_or(|at| at <= now);
        let mut needs_tick = false;
        for lane in self.lanes.indexes() {
            if !self.participants.lanes.contains_key(&lane)
                && !self.lanes[lane].log().transactions().has_unfinished()
            {
                continue;
            }
            self.participants.follow_leadership(cx, self.connections, self.lanes, lane);
            // Take the participant out of the map, because advancing the participant borrows all other state.
            if let Some(mut participant) = self.participants.lanes.remove(&lane) {
                self.advance_lane(cx, lane, &mut participant, is_tick);
                needs_tick |= participant.has_work() || !participant.queues.is_empty();
                self.participants.lanes.insert(lane, participant);
            }
            // If the lane has unfinished transactions, keep ticking, so that a follower notices when it becomes the
            // leader.
            needs_tick |= self.lanes[lane].log().transactions().has_unfinished();
        }
        if is_tick {
            self.participants.tick_at = needs_tick.then_some(now + TICK);
        }
    }

    fn advance_lane(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        is_tick: bool,
    ) {
        if is_tick {
            participant.ready.extend(participant.queues.keys().cloned());
            self.adopt_unfinished(cx, lane, participant);
        }
        // Ending a transaction unblocks the producer's next writes, and an atomic write can in turn produce another
        // transaction to end.
        self.advance_endings(cx, lane, participant);
        for writer in participant.take_ready() {
            self.advance_writes(cx, lane, participant, writer);
        }

        // Replies are held in log order. An overdue confirmation is dropped, because the coordinator resends its
        // decision.
        let high_watermark = self.lanes[lane].log().commit_index();
        let is_committed = |held: &Held| held.end <= high_watermark;
        while let Some(held) = participant
            .held
            .pop_front_if(|held| is_committed(held) || held.until <= cx.now.monotonic)
        {
            match (is_committed(&held), held.answer) {
                (true, Answer::Confirm(message)) => self.out.push(message),
                (true, Answer::Reply(caller, result)) => self.connections.reply(cx, caller, result),
                (false, Answer::Confirm(_)) => {}
                (false, Answer::Reply(caller, _)) => {
                    self.connections.refuse(cx, caller, NOT_COMMITTED)
                }
            }
        }
    }

    fn produce(&mut self) -> ProduceHandler<'_> {
        ProduceHandler {
            participants: self.participants,
            groups: self.groups,
            queues: self.queues,
            connections: self.connections,
            lanes: self.lanes,
            partitions: self.partitions,
            fetches: self.fetches,
            inspector: self.inspector,
            recorder: self.recorder,
        }
    }

    fn groups(&mut self) -> GroupsHandler<'_> {
        let Self { groups, connections, lanes, partitions, .. } = self;
        GroupsHandler { groups, connections, lanes, partitions }
    }

    fn queues(&mut self) -> QueuesHandler<'_> {
        let Self { queues, groups, connections, lanes, partitions, .. } = self;
        QueuesHandler { queues, groups, connections, lanes, partitions }
    }
}

fn append_entry(cx: &mut Cx<'_>, lane: &mut Lane, entry: &TransactionEntry) -> Result<(), Halt> {
    halt_unless_appended(append_for_transaction(lane, |log| {
        log.append_transaction_entry(&mut cx.io(), entry)
    }))
    .map(drop)
}

fn halt_unless_appended<T>(result: Result<Option<T>, AppendError>) -> Result<T, Halt> {
    result.map_err(append_refusal)?.ok_or(Halt::Blocked)
}
