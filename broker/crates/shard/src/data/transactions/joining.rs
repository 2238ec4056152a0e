//! The writes of a producer wait in order until the lane has joined their transaction.
//!
//! A lane appends nothing before the coordinator has durably listed it (rule 6). So every open transaction gets a decision.

use std::collections::VecDeque;

use corelog_api::refusal::{NOT_LEADER, RECOVERING};
use corelog_api::transaction::{Admission, CommitMessage};
use corelog_api::{Dialect, Refusal, Subject};
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::ProducerEpoch;
use corelog_coordinator::transaction::join_refusal;
use corelog_log::{TransactionEntry, TransactionNumber};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};

use super::write::WriteJob;
use super::{
    Halt, LANE_FULL, Participant, ParticipantHandler, Participants, WAIT_MAX, append_entry,
};
use crate::data::produce::NotAppended;
use crate::lanes::Lanes;
use crate::lanes::batch::NewBatch;
use crate::lanes::lane::Lane;
use crate::wire::Connections;
use crate::{Cx, LaneIndex};

/// Pause before the coordinator is asked again.
const ASK_PAUSE: Nanos = Nanos::from_millis(50);
/// Estimate of the heap bytes of a waiting write, without its batches and lists.
const WRITE_BYTES: usize = 512;

const NOT_JOINED: Refusal = Refusal::retry_soon(
    ErrorCode::TransactionBusy,
    "the lane could not take the write in time: its log is busy, the coordinator does not answer, \
     or the producer's previous transaction has not ended",
);

/// The waiting writes of one producer, oldest first. Never empty between two steps.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    writes: VecDeque<WaitingWrite>,
    /// The question that the coordinator has not answered.
    asked: Option<Question>,
}

#[derive(Clone, Copy, Debug)]
struct Question {
    /// Tells its refusal from that of an earlier question.
    token: u64,
    again_at: Monotonic,
}

#[derive(Debug)]
pub(super) struct WaitingWrite {
    join_request: JoinRequest,
    /// The partition that the coordinator names for this lane.
    partition: PartitionId,
    until: Monotonic,
    held_bytes: usize,
    work: Work,
}

/// The values by which the coordinator decides about a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct JoinRequest {
    pub producer: ProducerEpoch,
    pub admission: Admission,
    pub sender: Subject,
}

#[derive(Debug)]
pub(super) enum Work {
    /// The batch of a produce request. It owns one reference of its slot.
    Batch(NewBatch),
    Job(Box<WriteJob>),
}

impl WaitingWrite {
    pub fn new(
        cx: &mut Cx<'_>,
        join_request: JoinRequest,
        partition: PartitionId,
        work: Work,
    ) -> Self {
        let held_bytes =
            WRITE_BYTES + if let Work::Job(job) = &work { job.heap_bytes() } else { 0 };
        cx.hold(held_bytes);
        Self { join_request, partition, until: cx.now.monotonic + WAIT_MAX, held_bytes, work }
    }

    /// Ends a write. With a refusal, its caller has not been answered yet.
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

    /// Whether the oldest write is an atomic one that has begun.
    pub fn has_begun_atomic(&self) -> bool {
        self.writes
            .front()
            .is_some_and(|write| matches!(&write.work, Work::Job(job) if job.has_begun_atomic()))
    }
}

impl Participants {
    /// Whether earlier writes of this producer wait, which its next one must not overtake.
    pub(in crate::data) fn has_writes_of(&self, lane: LaneIndex, producer: ProducerId) -> bool {
        self.lanes.get(&lane).is_some_and(|participant| participant.queues.contains_key(&producer))
    }

    /// Queues the transactional batch of a produce request, and takes over the reference of its slot.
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
        let write = WaitingWrite::new(cx, join_request, batch.partition, Work::Batch(new));
        self.push(cx, connections, lanes, lane, write);
    }

    pub(super) fn push(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lanes: &Lanes,
        lane: LaneIndex,
        write: WaitingWrite,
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
        let producer = write.join_request.producer.id;
        participant.queues.entry(producer).or_default().writes.push_back(write);
        participant.ready.insert(producer);
    }
}

impl Participant {
    /// The coordinator has listed this lane in an open transaction.
    pub(super) fn on_joined(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        producer: ProducerEpoch,
        number: Offset,
        journal_end: Offset,
        remaining_ms: u32,
    ) {
        let Some(queue) = self.queues.get_mut(&producer.id) else { return };
        let transactions = lane.log().transactions();
        // A decision that has no `End` yet could be that of this very transaction.
        let has_pending_decision =
            self.decisions.iter().any(|decision| decision.producer == producer.id);
        if transactions.get(producer.id).is_some() || has_pending_decision || queue.asked.is_none()
        {
            return;
        }

        // Rule 1: the transaction may have ended since this answer, and would then never end here.
        let is_current = journal_end >= transactions.decided_end(producer.id)
            || is_planted(Bug::LateJoinAnswerAccepted);
        let deadline = Wall(cx.now.wall.0.saturating_add(remaining_ms.into()));
        let join = TransactionEntry::Join {
            producer,
            number: TransactionNumber::Coordinated(number),
            deadline,
        };
        if !is_current || append_entry(cx, lane, &join).is_ok() {
            queue.asked = None;
            self.ready.insert(producer.id);
        }
    }

    /// Refuses the oldest write, and those behind it about which the coordinator would say the same.
    pub(super) fn on_join_refused(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        producer: ProducerId,
        token: u64,
        code: ErrorCode,
    ) {
        let Some(queue) = self.queues.get_mut(&producer) else { return };
        if queue.asked.take_if(|question| question.token == token).is_none() {
            return;
        }
        let join_request = queue.writes.front().map(|oldest| oldest.join_request.clone());
        while let Some(write) =
            queue.writes.pop_front_if(|write| Some(&write.join_request) == join_request.as_ref())
        {
            write.finish(cx, connections, Some(join_refusal(code)));
        }
        self.ready.insert(producer);
    }
}

impl ParticipantHandler<'_> {
    /// Executes the writes of a producer, until one has to wait.
    pub(super) fn advance_writes(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        producer: ProducerId,
    ) {
        let Some(mut queue) = participant.queues.remove(&producer) else { return };
        while let Some(write) = queue.writes.front_mut() {
            let result = match &mut write.work {
                Work::Batch(new) => self.append_waiting(cx, lane, new),
                Work::Job(job) => self.advance_job(cx, lane, participant, &write.join_request, job),
            };
            let refusal = match result {
                Ok(()) => None,
                Err(Halt::Refused(refusal)) => Some(refusal),
                // The later writes would only leave a gap in the sequences.
                Err(_) if write.until <= cx.now.monotonic => {
                    return queue.fail(cx, self.connections, NOT_JOINED);
                }
                Err(Halt::NeedsJoin) if self.lanes[lane].log().is_full_of_transactions() => {
                    Some(LANE_FULL)
                }
                Err(Halt::NeedsJoin) => {
                    self.ask_to_join(cx, lane, &mut queue);
                    break;
                }
                Err(Halt::Blocked) => {
                    participant.ready.insert(producer);
                    break;
                }
            };

            queue.asked = None;
            if let Some(write) = queue.writes.pop_front() {
                write.finish(cx, self.connections, refusal);
            }
        }
        if !queue.writes.is_empty() {
            participant.queues.insert(producer, queue);
        }
    }

    /// Appends a batch, or finds that it is stored already. Its caller is then answered like that of any batch.
    pub(super) fn append_waiting(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), Halt> {
        if self.lanes[lane].is_busy() || self.inspector.needs_turn() {
            return Err(Halt::Blocked);
        }
        match self.produce().append_transactional(cx, lane, new) {
            Ok(()) | Err(NotAppended::Answered) => Ok(()),
            Err(NotAppended::Wait) => Err(Halt::Blocked),
            Err(NotAppended::NeedsJoin) => Err(Halt::NeedsJoin),
            Err(NotAppended::Refused(refusal)) => Err(Halt::Refused(refusal)),
        }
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
