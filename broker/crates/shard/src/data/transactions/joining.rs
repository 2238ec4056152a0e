//! Queues a producer's writes, in order, until the lane has joined their transaction.
//!
//! A lane appends nothing until the coordinator has durably listed the lane in the transaction (rule 6), so every open
//! transaction eventually gets a decision.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::refusal::{NOT_LEADER, OVERLOADED, RECOVERING};
use corelog_api::transaction::{Admission, CommitMessage};
use corelog_api::{Dialect, Refusal, Subject};
use corelog_base::account::Account;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::producer::{ProducerEpoch, is_foreign, is_proved};
use corelog_connections::{Connections, loans};
use corelog_coordinator::transaction::join_refusal;
use corelog_lanes::Lanes;
use corelog_lanes::batch::NewBatch;
use corelog_lanes::lane::Lane;
use corelog_log::{TransactionEntry, TransactionNumber};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_step::loan::Loan;
use corelog_step::{Cx, LaneIndex};

use super::room::{JOIN_ITEMS, require_room};
use super::write::WriteJob;
use super::{Halt, Participant, ParticipantHandler, Participants, WAIT_MAX, append_entry};
use crate::data::produce::NotAppended;

/// Backoff before asking the coordinator again.
const ASK_PAUSE: Nanos = Nanos::from_millis(50);
/// Estimated heap bytes of a waiting write, excluding its batches and lists.
const WRITE_BYTES: usize = 512;

const NOT_JOINED: Refusal = Refusal::retry_soon(
    ErrorCode::TransactionBusy,
    "the lane could not accept the write in time: its log is busy, the coordinator is not responding, \
     or the producer's previous transaction has not ended",
);

const TOO_MANY_WRITES: Refusal = Refusal {
    message: "the waiting requests of this account fill its share of the shard's memory: send fewer at once",
    ..OVERLOADED
};

/// A producer id as used by one principal. Any reader can learn a producer id, so another principal's writes with the
/// same id must not block the owner's writes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Writer {
    producer: ProducerId,
    /// The principal's account. All unauthenticated clients share the unknown account.
    login: Account,
}

/// The fields of [`CommitMessage::Joined`].
pub(super) struct Joined {
    pub producer: ProducerEpoch,
    pub number: Offset,
    pub journal_end: Offset,
    pub remaining_ms: u32,
    pub owner: Account,
}

/// The waiting writes of one producer, oldest first. Never empty between two steps.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    writes: VecDeque<WaitingWrite>,
    /// The outstanding request to the coordinator.
    asked: Option<Question>,
    /// Whether the oldest write was blocked only by another principal's atomic write with the same producer id. If so,
    /// this queue's write is the next to use the id.
    is_passed_over: bool,
}

#[derive(Clone, Copy, Debug)]
struct Question {
    /// Identifies this request, so that a refusal of this request cannot be confused with a refusal of an earlier one.
    token: u64,
    again_at: Monotonic,
}

#[derive(Debug)]
pub(super) struct WaitingWrite {
    join_request: JoinRequest,
    /// The partition that the coordinator uses to identify this lane.
    partition: PartitionId,
    until: Monotonic,
    held_bytes: usize,
    loan: Loan,
    work: Work,
}

/// The values that the coordinator uses to accept or refuse a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct JoinRequest {
    pub producer: ProducerEpoch,
    pub admission: Admission,
    pub sender: Subject,
}

#[derive(Debug)]
pub(super) enum Work {
    /// The batch of a produce request. It owns one reference to its slot.
    Batch(NewBatch),
    Job(Box<WriteJob>),
}

impl Writer {
    fn new(producer: ProducerId, sender: &Account) -> Self {
        let login = if is_proved(sender) { sender.clone() } else { Account::Unknown };
        Self { producer, login }
    }
}

/// The queues of all principals that use this producer id.
pub(super) fn queues_of(
    queues: &BTreeMap<Writer, WriteQueue>,
    producer: ProducerId,
) -> impl Iterator<Item = (&Writer, &WriteQueue)> {
    let first = Writer { producer, login: Account::Unknown };
    queues.range(first..).take_while(move |(writer, _)| writer.producer == producer)
}

impl WaitingWrite {
    pub fn new(
        cx: &mut Cx<'_>,
        join_request: JoinRequest,
        partition: PartitionId,
        work: Work,
        loan: Loan,
    ) -> Self {
        let held_bytes =
            WRITE_BYTES + if let Work::Job(job) = &work { job.heap_bytes() } else { 0 };
        cx.hold(held_bytes);
        Self { join_request, partition, until: cx.now.monotonic + WAIT_MAX, held_bytes, loan, work }
    }

    /// Charges the write to its account. Returns false if the account has no capacity left.
    fn try_charge(&mut self, cx: &Cx<'_>) -> bool {
        let bytes = match &self.work {
            Work::Batch(new) => self.held_bytes + new.batch.len as usize,
            Work::Job(_) => self.held_bytes,
        };
        // A job's memory was already admitted with its request.
        let has_room = matches!(self.work, Work::Job(_)) || bytes <= cx.room_for(&self.loan);
        if has_room {
            self.loan.set(bytes);
        }
        has_room
    }

    fn is_new_atomic(&self) -> bool {
        matches!(self.join_request.admission, Admission::Atomic(_))
            && matches!(&self.work, Work::Job(job) if !job.has_begun_atomic())
    }

    /// Finishes a write. Pass a refusal only if the write's caller has not received a reply yet.
    pub fn finish(self, cx: &mut Cx<'_>, connections: &mut Connections, refusal: Option<Refusal>) {
        cx.release(self.held_bytes);
        let (caller, refusal) = match self.work {
            Work::Batch(new) => {
                cx.memory.release(new.batch.slot);
                (new.caller, refusal)
            }
            Work::Job(job) => {
                (job.caller(), refusal.map(|refusal| job.refusal_when_given_up(refusal)))
            }
        };
        refusal.into_iter().for_each(|refusal| connections.refuse(cx, caller, refusal));
    }
}

impl WriteQueue {
    pub fn fail(self, cx: &mut Cx<'_>, connections: &mut Connections, refusal: Refusal) {
        self.writes.into_iter().for_each(|write| write.finish(cx, connections, Some(refusal)));
    }

    /// Whether the oldest write is an atomic write that has started.
    pub fn has_begun_atomic(&self) -> bool {
        self.writes
            .front()
            .is_some_and(|write| matches!(&write.work, Work::Job(job) if job.has_begun_atomic()))
    }
}

impl Participants {
    /// Whether this producer has earlier writes waiting, which its next write must not overtake.
    pub(in crate::data) fn has_writes_of(
        &self,
        lane: LaneIndex,
        producer: ProducerId,
        sender: &Account,
    ) -> bool {
        let writer = Writer::new(producer, sender);
        self.lanes.get(&lane).is_some_and(|participant| participant.queues.contains_key(&writer))
    }

    /// Called when the helper thread has inspected one of this producer's batches.
    pub fn on_inspected(&mut self, lane: LaneIndex, producer: ProducerId) {
        if let Some(participant) = self.lanes.get_mut(&lane) {
            let waiting =
                queues_of(&participant.queues, producer).map(|(writer, _)| writer.clone());
            participant.ready.extend(waiting);
        }
    }

    /// Queues a produce request's transactional batch, and takes over the reference to the batch's slot.
    pub(in crate::data) fn push_batch(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lanes: &Lanes,
        lane: LaneIndex,
        new: NewBatch,
        sender: Subject,
    ) {
        let batch =
            new.checked.producer.expect("the check of a transactional batch demands a producer");
        let admission = match new.dialect {
            Dialect::Kafka { may_join: false, .. } => Admission::Verify,
            Dialect::Kafka { may_join: true, .. } | Dialect::Native => Admission::Join,
        };
        let join_request = JoinRequest {
            producer: ProducerEpoch { id: batch.producer, epoch: batch.epoch },
            admission,
            sender,
        };
        let loan =
            loans::loan_for_write(cx, connections.sessions(), new.caller, &join_request.sender);
        let write = WaitingWrite::new(cx, join_request, batch.partition, Work::Batch(new), loan);
        self.push(cx, connections, lanes, lane, write);
    }

    pub(super) fn push(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lanes: &Lanes,
        lane: LaneIndex,
        mut write: WaitingWrite,
    ) {
        let Some(participant) = self.follow_leadership(cx, connections, lanes, lane) else {
            let refusal = match lanes[lane].read_error() {
                Some(ErrorCode::Recovering) => RECOVERING,
                Some(ErrorCode::NotLeader) => NOT_LEADER,
                _ => Refusal::new(
                    ErrorCode::StorageUnavailable,
                    "the lane's log has failed or is stopping",
                ),
            };
            return write.finish(cx, connections, Some(refusal));
        };
        if !write.try_charge(cx) {
            return write.finish(cx, connections, Some(TOO_MANY_WRITES));
        }

        let writer =
            Writer::new(write.join_request.producer.id, &write.join_request.sender.account());
        participant.queues.entry(writer.clone()).or_default().writes.push_back(write);
        participant.ready.insert(writer);
    }
}

impl Participant {
    /// Takes the writers that can proceed, longest-waiting first. If they were ordered by id, low ids would get all the
    /// capacity of a busy log.
    pub(super) fn take_ready(&mut self) -> Vec<Writer> {
        let mut ready = Vec::from_iter(std::mem::take(&mut self.ready));
        ready.sort_by_cached_key(|writer| Some(self.queues.get(writer)?.writes.front()?.until));
        ready
    }

    /// Called when the coordinator has listed this lane in an open transaction.
    pub(super) fn on_joined(&mut self, cx: &mut Cx<'_>, lane: &mut Lane, joined: Joined) {
        let Joined { producer, number, journal_end, remaining_ms, owner } = joined;
        let asker = queues_of(&self.queues, producer.id)
            .find(|(writer, queue)| queue.asked.is_some() && !is_foreign(&owner, &writer.login));
        let Some(writer) = asker.map(|(writer, _)| writer.clone()) else { return };
        let is_passed_over = self.has_atomic_in_progress(producer.id);
        let Some(queue) = self.queues.get_mut(&writer) else { return };
        queue.is_passed_over |= is_passed_over;

        // Do not join while an earlier decision for this producer has no `End` entry yet. That decision could end the
        // very transaction that the lane is about to join.
        let transactions = lane.log().transactions();
        let has_pending_decision =
            self.decisions.iter().any(|decision| decision.producer == producer.id);
        if transactions.get(producer.id).is_some() || has_pending_decision {
            return;
        }

        // Many joins may be in flight concurrently, so check the capacity again. If no capacity is left, the next pass
        // refuses the write.
        let Some(write) = queue.writes.front() else { return };
        let owner =
            if is_proved(&writer.login) { owner } else { write.join_request.sender.account() };
        let owner = lane.log().transactions().owner_for(owner);
        if require_room(cx, lane.log(), &owner, write.partition, JOIN_ITEMS).is_err() {
            return;
        }

        // Rule 1: the transaction may have ended since the coordinator sent this reply. If the lane joined the
        // transaction now, no further decision would arrive, and the transaction would stay open here forever.
        let is_current = journal_end >= transactions.decided_end(producer.id);
        let deadline = Wall(cx.now.wall.0.saturating_add(remaining_ms.into()));
        let join = TransactionEntry::Join {
            producer,
            number: TransactionNumber::Coordinated(number),
            deadline,
            owner,
        };
        if !is_current || append_entry(cx, lane, &join).is_ok() {
            queue.asked = None;
            self.ready.insert(writer);
        }
    }

    fn has_atomic_in_progress(&self, producer: ProducerId) -> bool {
        queues_of(&self.queues, producer).any(|(_, queue)| queue.has_begun_atomic())
    }

    /// Refuses the oldest write, along with the following writes that the coordinator would also refuse.
    pub(super) fn on_join_refused(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        producer: ProducerId,
        token: u64,
        code: ErrorCode,
    ) {
        let asker = queues_of(&self.queues, producer)
            .find(|(_, queue)| queue.asked.is_some_and(|question| question.token == token));
        let Some(writer) = asker.map(|(writer, _)| writer.clone()) else { return };
        let Some(queue) = self.queues.get_mut(&writer) else { return };
        queue.asked = None;
        queue.is_passed_over = false;

        let join_request = queue.writes.front().map(|oldest| oldest.join_request.clone());
        while let Some(write) =
            queue.writes.pop_front_if(|write| Some(&write.join_request) == join_request.as_ref())
        {
            write.finish(cx, connections, Some(join_refusal(code)));
        }
        self.ready.insert(writer);
    }
}

impl ParticipantHandler<'_> {
    /// Executes the writes of a producer, until one has to wait.
    pub(super) fn advance_writes(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        writer: Writer,
    ) {
        let Some(mut queue) = participant.queues.remove(&writer) else { return };
        while let Some(write) = queue.writes.front_mut() {
            // The inspection may take a long time, so run it before the write locks its producer id.
            let is_new_atomic = write.is_new_atomic();
            let mut may_go = Ok(());
            if is_new_atomic && let Work::Job(job) = &mut write.work {
                may_go = self.inspect_atomic(cx, lane, &write.join_request.sender, job);
            }

            // A lane allows one transaction per id at a time, so principals that share an id take turns.
            if is_new_atomic && may_go.is_ok() {
                queue.is_passed_over |= participant.has_atomic_in_progress(writer.producer);
                let mut others = queues_of(&participant.queues, writer.producer);
                if !queue.is_passed_over && others.any(|(_, other)| other.is_passed_over) {
                    may_go = Err(Halt::Blocked);
                }
            }

            let result = may_go.and_then(|()| match &mut write.work {
                Work::Batch(new) => self.append_waiting(cx, lane, &write.join_request, new),
                Work::Job(job) => self.advance_job(cx, lane, participant, &write.join_request, job),
            });
            let refusal = match result {
                Ok(()) => None,
                Err(Halt::Refused(refusal)) => Some(refusal),
                // The write has timed out. Fail the later writes too, because they would leave a gap in the sequences.
                Err(_) if write.until <= cx.now.monotonic => {
                    return queue.fail(cx, self.connections, NOT_JOINED);
                }
                Err(Halt::NeedsJoin) => {
                    let log = self.lanes[lane].log();
                    let owner = log.transactions().owner_for(write.join_request.sender.account());
                    let Err(refusal) = require_room(cx, log, &owner, write.partition, JOIN_ITEMS)
                    else {
                        self.ask_to_join(cx, lane, &mut queue);
                        break;
                    };
                    Some(refusal)
                }
                Err(Halt::Inspection) => break,
                Err(Halt::Blocked) => {
                    participant.ready.insert(writer.clone());
                    break;
                }
            };

            queue.asked = None;
            queue.is_passed_over = false;
            if let Some(write) = queue.writes.pop_front() {
                write.finish(cx, self.connections, refusal);
            }
        }
        if !queue.writes.is_empty() {
            participant.queues.insert(writer, queue);
        }
    }

    /// Appends a batch that has been waiting, or detects that it is already stored. In both cases the batch is
    /// acknowledged like any other.
    pub(super) fn append_waiting(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        join_request: &JoinRequest,
        new: &NewBatch,
    ) -> Result<(), Halt> {
        if self.must_wait(lane, join_request) {
            return Err(Halt::Blocked);
        }

        let account = join_request.sender.account();
        let work_before = cx.work.total();
        let outcome = self.produce().append_transactional(cx, lane, new);
        let work = cx.work.total() - work_before;
        self.inspector.charge_queued_write(cx, &account, work);

        match outcome {
            Err(NotAppended::Costly) => {
                self.inspector.offload(cx, lane, &account, new);
                Err(Halt::Inspection)
            }
            Err(NotAppended::Parked) => Err(Halt::Inspection),
            Ok(()) | Err(NotAppended::Answered) => Ok(()),
            Err(NotAppended::Wait) => Err(Halt::Blocked),
            Err(NotAppended::NeedsJoin) => Err(Halt::NeedsJoin),
            Err(NotAppended::Refused(refusal)) => Err(Halt::Refused(refusal)),
        }
    }

    /// Whether the next batch of a write must wait for the log, or for its account's turn.
    pub(super) fn must_wait(&self, lane: LaneIndex, join_request: &JoinRequest) -> bool {
        let is_inspected = matches!(join_request.admission, Admission::Atomic(_));
        self.lanes[lane].is_busy()
            || !is_inspected && self.inspector.needs_turn(&join_request.sender.account())
    }

    fn ask_to_join(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, queue: &mut WriteQueue) {
        let Some(WaitingWrite { join_request, partition, .. }) = queue.writes.front() else {
            return;
        };
        let question = queue.asked.get_or_insert_with(|| Question {
            token: cx.random.next_u64(),
            again_at: cx.now.monotonic,
        });
        if question.again_at > cx.now.monotonic {
            return;
        }
        question.again_at = cx.now.monotonic + ASK_PAUSE;
        self.out.push(CommitMessage::Join {
            producer: join_request.producer,
            lane: self.lanes[lane].id(),
            partition: *partition,
            may_open: join_request.admission == Admission::Join,
            subject: join_request.sender.clone(),
            token: question.token,
            decided_end: self.lanes[lane]
                .log()
                .transactions()
                .decided_end(join_request.producer.id),
        });
    }
}
