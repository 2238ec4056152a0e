//! A write with several parts: job acceptances, group offsets, and batches.
//!
//! An atomic write is a whole transaction. The lane appends its `Join`, its parts and its `End` together, normally in
//! one write group. That `End` is the decision, so a leader that finds a `Join` without an `End` aborts the write
//! (`ending.rs`).
//!
//! The records of an atomic write are checked before its `Join`, because from then on the write holds its producer id,
//! and another principal may be waiting for that id.

use corelog_api::refusal::{INTERNAL_TOPIC, MOVING, NOT_LEADER, OVERLOADED, UNKNOWN_PARTITION};
use corelog_api::transaction::{Admission, Write};
use corelog_api::{Caller, Dialect, Refusal, Subject};
use corelog_connections::loans;
use corelog_connections::route::unknown_partition;
use corelog_lanes::batch::{CheckedBatch, NewBatch};
use corelog_lanes::inspection::{Inspected, RENAMED};
use corelog_lanes::seal::sealed_route;
use corelog_log::{AtomicRetry, TransactionEntry, TransactionNumber};
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    TransactionAcceptance, TransactionChanged, TransactionReply, group_home,
};
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode};
use corelog_step::{Cx, LaneIndex};

use super::joining::{JoinRequest, WaitingWrite, Work};
use super::room::{JOIN_ITEMS, require_room};
use super::{
    Answer, Halt, Journals, NOT_COMMITTED, Participant, ParticipantHandler, append_entry,
    open_transaction,
};
use crate::data::produce::batch_refusal;
use crate::data::sequences::require_producer_room;

const NOT_ONE_LANE: Refusal = Refusal::new(
    ErrorCode::NotOneLane,
    "the parts of the write are in different lanes: use a transactional id, or create the topics \
     with the config `beside`",
);
const FOREIGN_BATCH: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "each batch of a write must be transactional, and have the write's producer id and epoch",
);
const LEASE_ENDED: Refusal = Refusal::new(
    ErrorCode::LeaseEnded,
    "the lease of a job has ended, so the transaction cannot accept it",
);
const ABORTED: Refusal = Refusal::new(
    ErrorCode::TransactionAborted,
    "the lane has aborted the write: none of it takes effect",
);
const SUPERSEDED: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "this producer id has made an atomic write with a higher number",
);
const FORGOTTEN: Refusal = Refusal::new(
    ErrorCode::DuplicateForgotten,
    "the lane no longer knows whether an earlier attempt of the write was committed",
);

#[derive(Debug)]
pub(super) struct WriteJob {
    caller: Caller,
    /// The parts that are not yet in the log or in a journal. The lists are consumed from the back.
    rest: Write,
    /// If this write commits a group's offsets, the coordinator partition of that group.
    group_partition: Option<PartitionId>,
    journals: Journals,
    stage: Stage,
    inspection: Inspection,
}

/// The progress of the record check for an atomic write.
#[derive(Clone, Copy, Debug)]
enum Inspection {
    /// Number of batches that have passed the check, counted from the end of the write's list.
    Passed(usize),
    Failed(Refusal),
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    New,
    /// The `Join` of an atomic write is appended.
    Writing,
    /// All parts of an atomic write are appended, or one has failed.
    Decided(Result<(), Refusal>),
    /// The `End` of an atomic write is appended.
    Ending(Result<(), Refusal>),
}

impl WriteJob {
    pub fn caller(&self) -> Caller {
        self.caller
    }

    pub fn heap_bytes(&self) -> usize {
        self.rest.heap_bytes()
    }

    pub fn has_begun_atomic(&self) -> bool {
        !matches!(self.stage, Stage::New)
    }

    /// The refusal to send for a job that is abandoned. If an atomic write has already started, its outcome is unknown,
    /// and the client can learn it only from a later request.
    pub fn refusal_when_given_up(&self, refusal: Refusal) -> Refusal {
        if self.has_begun_atomic() { NOT_COMMITTED } else { refusal }
    }
}

impl ParticipantHandler<'_> {
    /// Queues a write behind its producer's earlier writes.
    pub fn on_write(&mut self, cx: &mut Cx<'_>, caller: Caller, sender: Subject, mut write: Write) {
        let group_partition = write
            .offsets
            .as_ref()
            .and_then(|staged| self.groups.coordinator_partition(group_home(&staged.group)));
        let (lane, partition) = match self.admit_write(cx, &write, group_partition) {
            Ok(place) => place,
            Err(refusal) => return self.connections.refuse(cx, caller, refusal),
        };

        write.batches.reverse();
        write.acceptances.sort_by_key(|acceptance| acceptance.partition);
        let join_request =
            JoinRequest { producer: write.producer, admission: write.admission, sender };
        let job = WriteJob {
            caller,
            rest: write,
            group_partition,
            journals: Journals::default(),
            stage: Stage::New,
            inspection: Inspection::Passed(0),
        };

        let loan =
            loans::loan_for_write(cx, self.connections.sessions(), caller, &join_request.sender);
        let write = WaitingWrite::new(cx, join_request, partition, Work::Job(Box::new(job)), loan);
        self.participants.push(cx, self.connections, self.lanes, lane, write);
    }

    /// Checks everything that does not depend on the log. Returns the lane, and the first partition of the write.
    fn admit_write(
        &mut self,
        cx: &mut Cx<'_>,
        write: &Write,
        group_partition: Option<PartitionId>,
    ) -> Result<(LaneIndex, PartitionId), Refusal> {
        if write.offsets.is_some() && group_partition.is_none() {
            return Err(NOT_LEADER);
        }
        if write.partitions().any(|partition| self.groups.is_coordinator_partition(partition)) {
            return Err(INTERNAL_TOPIC);
        }

        let first = write.partitions().chain(group_partition).next().ok_or(NOT_ONE_LANE)?;
        let lane = self.partitions.get(first).ok_or_else(|| unknown_partition(cx, first))?.lane();
        check_one_lane(cx, write, group_partition)?;

        let is_admitted = |id| self.lanes[lane].admits_transaction(cx.view, id, write.producer.id);
        if !write.partitions().all(is_admitted) {
            return Err(MOVING);
        }

        // The write group holds a copy of each batch, and the job holds another until the batch is appended.
        if !cx.can_hold(2 * write.heap_bytes()) {
            return Err(OVERLOADED);
        }

        for batch in &write.batches {
            let found = self.partitions.get(batch.partition);
            if found.is_some_and(|found| !found.rules().accepts(batch.name_tag)) {
                return Err(RENAMED);
            }
            let bytes = batch.bytes.as_deref().unwrap_or_default();
            let checked =
                CheckedBatch::of_request(Dialect::Native, Intent::Append, batch.partition, bytes);
            let CheckedBatch { producer, is_transactional, .. } =
                checked.map_err(|error| batch_refusal(cx, Dialect::Native, error))?;
            if !is_transactional
                || producer.map(|info| (info.producer, info.epoch))
                    != Some((write.producer.id, write.producer.epoch))
            {
                return Err(FOREIGN_BATCH);
            }
        }
        Ok((lane, first))
    }

    /// Continues checking an atomic write that has not started yet. If this returns `Ok`, the result of the check is
    /// stored in the job.
    pub(super) fn inspect_atomic(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        sender: &Subject,
        job: &mut WriteJob,
    ) -> Result<(), Halt> {
        while let Inspection::Passed(count) = job.inspection
            && let Some(batch) = job.rest.batches.iter().rev().nth(count)
        {
            if self.inspector.needs_turn(&sender.account()) {
                return Err(Halt::Blocked);
            }
            let bytes = batch.bytes.as_deref().unwrap_or_default();
            let new = batch_of_part(cx, sender, batch.partition, bytes, job.rest.sent_before)?;

            let work_before = cx.work.total();
            let inspected = match self.partitions.get(batch.partition) {
                Some(found) => self.inspector.inspect(cx, lane, *found.rules(), &new),
                None => Err(UNKNOWN_PARTITION),
            };
            let work = cx.work.total() - work_before;
            self.inspector.charge_queued_write(cx, &new.sender, work);

            let is_costly = matches!(inspected, Ok(Inspected::Costly));
            if is_costly {
                self.inspector.offload(cx, lane, &new.sender, &new);
            }
            cx.memory.release(new.batch.slot);
            job.inspection = match inspected {
                Ok(_) if is_costly => return Err(Halt::Inspection),
                Ok(_) => Inspection::Passed(count + 1),
                Err(refusal) => Inspection::Failed(refusal),
            };
        }
        Ok(())
    }

    /// Continues a write. If this returns `Ok`, the write's reply is being held until the commit.
    pub(super) fn advance_job(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        join_request: &JoinRequest,
        job: &mut WriteJob,
    ) -> Result<(), Halt> {
        let result = match join_request.admission {
            Admission::Atomic(number) => {
                self.advance_atomic(cx, lane, participant, join_request, number, job)?
            }
            Admission::Join | Admission::Verify => {
                let sender = join_request.sender.account();
                open_transaction(self.lanes[lane].log(), join_request.producer, &sender, false)
                    .ok_or(Halt::NeedsJoin)?;
                refusal_as_result(self.write_parts(cx, lane, join_request, job))?
            }
        };

        let changed = TransactionChanged {
            producer: join_request.producer.id,
            epoch: join_request.producer.epoch,
            aborted: false,
        };
        // A refusal is held too, until the `Enlist` entry for the refused part is committed. Otherwise a deposed leader
        // could refuse the write based on stale group members or leases.
        let result = result.map(|()| TransactionReply::Changed(changed).into());
        participant.hold(cx, &self.lanes[lane], Answer::Reply(job.caller, result));
        Ok(())
    }

    /// Returns the result of the whole transaction, once its `Done` is appended.
    fn advance_atomic(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        participant: &mut Participant,
        join_request: &JoinRequest,
        number: u64,
        job: &mut WriteJob,
    ) -> Result<Result<(), Refusal>, Halt> {
        let producer = join_request.producer;
        loop {
            let log = self.lanes[lane].log();
            job.stage = match job.stage {
                // A producer has one transaction in a lane at a time.
                Stage::New if log.transactions().get(producer.id).is_some() => {
                    return Err(Halt::Blocked);
                }
                Stage::New if job.rest.partitions().any(|id| !self.stays_in(cx, lane, id)) => {
                    return Err(Halt::Refused(MOVING));
                }
                Stage::New => {
                    // If the write is a retry, it must return the original outcome and must not be applied again.
                    let sent_before = job.rest.sent_before;
                    let partition = job.rest.batches.first().map(|batch| batch.partition);
                    let sender = join_request.sender.account();
                    match log.transactions().atomic_retry_of(
                        log.producers(),
                        producer.id,
                        number,
                        partition,
                        sent_before,
                        &sender,
                    ) {
                        AtomicRetry::Ended(TransactionOutcome::Abort) => return Ok(Err(ABORTED)),
                        AtomicRetry::Ended(TransactionOutcome::Commit) => return Ok(Ok(())),
                        AtomicRetry::Forgotten => return Ok(Err(FORGOTTEN)),
                        AtomicRetry::Superseded if sent_before => return Ok(Err(FORGOTTEN)),
                        AtomicRetry::Superseded => return Ok(Err(SUPERSEDED)),
                        AtomicRetry::New => {}
                    }

                    let (log, writer) = (self.lanes[lane].log_mut(), (producer.id, &sender));
                    require_producer_room(
                        cx,
                        log,
                        writer,
                        job.rest.batches.iter().map(|it| it.partition),
                    )?;
                    let owner = log.transactions().owner_for(sender);
                    if let Some(partition) = job.rest.partitions().chain(job.group_partition).next()
                    {
                        require_room(cx, log, &owner, partition, JOIN_ITEMS)?;
                    }

                    let number = TransactionNumber::Atomic(number);
                    let deadline = cx.now.wall;
                    append_entry(
                        cx,
                        &mut self.lanes[lane],
                        &TransactionEntry::Join { producer, number, deadline, owner },
                    )?;

                    // An invalid write is stored as aborted, so that a delayed copy of it cannot commit.
                    match job.inspection {
                        Inspection::Passed(_) => Stage::Writing,
                        Inspection::Failed(refusal) => Stage::Decided(Err(refusal)),
                    }
                }
                Stage::Writing => {
                    let written = self.write_parts(cx, lane, join_request, job);
                    Stage::Decided(refusal_as_result(written)?)
                }
                Stage::Decided(result) => {
                    let outcome =
                        result.map_or(TransactionOutcome::Abort, |()| TransactionOutcome::Commit);
                    let number = TransactionNumber::Atomic(number);
                    let end = TransactionEntry::End {
                        producer: producer.id,
                        number,
                        outcome,
                        decided_end: Offset(0),
                    };
                    append_entry(cx, &mut self.lanes[lane], &end)?;
                    cx.counters.atomic_writes += u64::from(result.is_ok());
                    participant.endings.entry(producer.id).or_default();
                    Stage::Ending(result)
                }
                Stage::Ending(result) => {
                    self.advance_ending(cx, lane, participant, producer.id);
                    if participant.endings.contains_key(&producer.id) {
                        return Err(Halt::Blocked);
                    }
                    // The write is now stored as aborted, so a retry would get `ABORTED`. Report that right away
                    // instead of a retriable error.
                    return Ok(result.map_err(|refusal| {
                        if refusal.code.may_retry() {
                            Refusal { message: refusal.message, ..ABORTED }
                        } else {
                            refusal
                        }
                    }));
                }
            };
        }
    }

    /// False if the partition's move is sealed, or if the partition has moved while a write was waiting.
    fn stays_in(&self, cx: &Cx<'_>, lane: LaneIndex, partition: PartitionId) -> bool {
        sealed_route(cx.view, partition).is_none()
            && !cx.view.state().is_former_lane(partition, self.lanes[lane].id())
    }

    /// Puts the remaining parts into the log. The batches come last, because the other parts are more likely to be
    /// refused.
    fn write_parts(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        join_request: &JoinRequest,
        job: &mut WriteJob,
    ) -> Result<(), Halt> {
        let producer = join_request.producer.id;

        // Each part is removed from `job.rest` when it is done, so a call after a halt resumes with the next part.
        while let Some(&TransactionAcceptance { partition, .. }) = job.rest.acceptances.last() {
            let first =
                job.rest.acceptances.partition_point(|acceptance| acceptance.partition < partition);
            let acceptances = &job.rest.acceptances[first..];
            let mut staged = 0;
            let target = &self.lanes[lane];
            if !target.admits_transaction(cx.view, partition, producer)
                || cx.view.state().is_former_lane(partition, target.id())
            {
                return Err(Halt::Refused(MOVING));
            }

            // The queues are loaded first, so that the `Enlist` is not repeated while they load.
            self.queues().change_for_transaction(cx, partition, true, |_, _| {})?;
            self.enlist(cx, lane, producer, partition.queue_state())?;
            let end =
                self.queues().change_for_transaction(cx, partition, false, |queue, context| {
                    for acceptance in acceptances {
                        let is_staged = acceptance.queue == queue.name()
                            && queue.stage(context, producer, acceptance.offset, acceptance.lease);
                        staged += usize::from(is_staged);
                    }
                })?;
            if staged < acceptances.len() {
                return Err(Halt::Refused(LEASE_ENDED));
            }
            job.journals.0.insert(partition.queue_state(), end);
            job.rest.acceptances.truncate(first);
        }

        if let Some((staged, group_partition)) = job.rest.offsets.as_ref().zip(job.group_partition)
        {
            self.groups().change_for_transaction(
                cx,
                group_partition,
                &join_request.sender,
                true,
                |_, _, _| Ok(()),
            )?;
            self.enlist(cx, lane, producer, group_partition)?;
            let end = self.groups().change_for_transaction(
                cx,
                group_partition,
                &join_request.sender,
                false,
                |coordinator, context, journal| {
                    coordinator.stage(context, journal, producer, staged)
                },
            )?;
            job.journals.0.insert(group_partition, end);
            job.rest.offsets = None;
        }

        while let Some(batch) = job.rest.batches.last() {
            self.append_part(
                cx,
                lane,
                join_request,
                batch.partition,
                batch.bytes.as_deref().unwrap_or_default(),
                job.rest.sent_before,
            )?;
            job.rest.batches.pop();
        }
        if job.journals.are_appended(self.lanes[lane].log()) { Ok(()) } else { Err(Halt::Blocked) }
    }

    /// Lets the producer's transaction stage offsets or acceptances in a group or queue partition.
    fn enlist(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        producer: ProducerId,
        state: PartitionId,
    ) -> Result<(), Halt> {
        let log = self.lanes[lane].log();
        if let Some(open) = log.transactions().get(producer)
            && !open.states.contains(&state)
        {
            require_room(cx, log, &open.owner, state.without_queue_state(), 1)?;
        }
        append_entry(cx, &mut self.lanes[lane], &TransactionEntry::Enlist { producer, state })
    }

    fn append_part(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        join_request: &JoinRequest,
        partition: PartitionId,
        bytes: &[u8],
        sent_before: bool,
    ) -> Result<(), Halt> {
        if self.must_wait(lane, join_request) || self.lanes[lane].is_refusing_batches() {
            return Err(Halt::Blocked);
        }
        let new = batch_of_part(cx, &join_request.sender, partition, bytes, sent_before)?;
        let result = self.append_waiting(cx, lane, join_request, &new);
        cx.memory.release(new.batch.slot);
        result
    }
}

/// Checks that all parts of a write are in the same lane.
pub(crate) fn check_one_lane(
    cx: &Cx<'_>,
    write: &Write,
    group_partition: Option<PartitionId>,
) -> Result<(), Refusal> {
    // If a move has separated the parts of an atomic write, an earlier attempt may have committed before that.
    let is_in_doubt = write.sent_before && matches!(write.admission, Admission::Atomic(_));
    let mut common = None;
    for partition in write.partitions().chain(group_partition) {
        let location = cx.view.locate(partition, cx.config.layout());
        let lane = location.ok_or_else(|| unknown_partition(cx, partition))?.assignment.lane;
        if *common.get_or_insert(lane) != lane {
            return Err(if is_in_doubt { FORGOTTEN } else { NOT_ONE_LANE });
        }
    }
    Ok(())
}

/// Copies one of a write's batches into a slot. The caller must release the slot.
fn batch_of_part(
    cx: &mut Cx<'_>,
    sender: &Subject,
    partition: PartitionId,
    bytes: &[u8],
    sent_before: bool,
) -> Result<NewBatch, Refusal> {
    let checked =
        CheckedBatch::of_forwarded(Intent::Append, partition, bytes).or(Err(FOREIGN_BATCH))?;
    let durability = Durability::QuorumDurable;
    Ok(NewBatch {
        caller: Caller::Broker,
        sender: sender.account(),
        produce: Produce { check_delays: true, sent_before, ..Produce::new(partition, durability) },
        dialect: Dialect::Native,
        checked,
        batch: cx.memory.move_in(bytes.to_vec()),
        socket_ns: 0,
        received_at: cx.now.monotonic,
    })
}

/// Separates a refusal, which ends a write, from the halts that only make the write wait.
fn refusal_as_result(result: Result<(), Halt>) -> Result<Result<(), Refusal>, Halt> {
    match result {
        Err(Halt::Refused(refusal)) => Ok(Err(refusal)),
        result => result.map(Ok),
    }
}
