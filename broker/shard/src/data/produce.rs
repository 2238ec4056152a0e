//! Produce requests: check the batch once, append it once. The acknowledgment is in `acks`.
//!
//! Every refusal in this file is definite: the batch was not appended.

use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_base::limits::{RETRY_AFTER_MS, SESSION_QUANTUM_BYTES};
use corelog_log::{AppendError, Body, DedupResult, NewEntry};
use corelog_protocol::batch::BatchError;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::ShardId;
use corelog_protocol::produce::Produce;
use corelog_protocol::{Durability, ErrorCode};
use corelog_replica::Leader;

use super::acks::saturating_ns;
use super::fetch::Fetches;
use crate::Cx;
use crate::hosted::groups::{Groups, INTERNAL_TOPIC};
use crate::hosted::queues::Queues;
use crate::lanes::Lanes;
use crate::lanes::batch::{CheckedBatch, KeyCheck, NewBatch, deadline_of};
use crate::lanes::lane::ReplyTarget;
use crate::lanes::partitions::Partitions;
use crate::observe::recorder::Recorder;
use crate::parts::lifecycle::Lifecycle;
use crate::parts::receive::Flow;
use crate::route::forward::{Forward, ForwardKind, Forwards, NOT_LEADER};
use crate::step::message::{Answer, Refusal, ShardMessage};
use crate::wire::connections::Connections;
use crate::wire::replies::{OVERLOADED, RECOVERING, STOPPING};
use crate::wire::session::Wait;

pub(crate) const KIND: u8 = FrameKind::Produce.to_wire();

/// Why a batch was not appended.
enum NotAppended {
    Wait,
    Refused(Refusal),
}

/// Handles produce requests and their acknowledgments.
pub(crate) struct ProduceHandler<'a> {
    pub lifecycle: &'a Lifecycle,
    pub groups: &'a Groups,
    pub queues: &'a mut Queues,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub fetches: &'a mut Fetches,
    pub forwards: &'a mut Forwards,
    pub keys: &'a mut KeyCheck,
    pub recorder: &'a mut Recorder,
}

impl ProduceHandler<'_> {
    pub(crate) fn on_produce(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        produce: Produce,
        frame: Piece,
    ) -> Flow {
        let origin = ReplyTarget::Conn { conn, correlation: header.correlation };
        let range = header.payload_range();
        let batch = Piece::new(frame.slot, frame.start as usize + range.start, range.len());
        if self.lifecycle.is_stopping() {
            self.connections.refuse(cx, origin, KIND, STOPPING);
            return Flow::Done;
        }
        let Some(lane) = self.partitions.get(produce.partition).map(|found| found.lane) else {
            return self.route_produce(cx, conn, header, produce, batch);
        };
        if self.lanes[usize::from(lane)].is_led_elsewhere() {
            self.connections.refuse(cx, origin, KIND, NOT_LEADER);
            return Flow::Done;
        }
        let session =
            self.connections.sessions.get(conn).expect("a frame of this session is being taken");
        let received_at = session.incoming.last_byte_at;
        let socket_ns = saturating_ns(received_at - session.incoming.first_byte_at);
        if self.lanes[usize::from(lane)].is_busy {
            if cx.now.monotonic > deadline_of(&produce, received_at) {
                cx.counters.requests_expired += 1;
                self.connections.refuse(cx, origin, KIND, EXPIRED);
                return Flow::Done;
            }
            // The frame stays in the session's buffer until the log has space.
            if cx.can_hold(2 * frame.len as usize) {
                cx.counters.lane_busy += 1;
                return Flow::Wait(Wait::Lane(lane));
            }
            self.refuse_for_memory(cx, origin, &produce, batch.len);
            return Flow::Done;
        }
        // A commit holds a copy of the batch until it is durable, and the tail cache holds it a while longer.
        if !cx.can_hold(batch.len as usize) {
            self.refuse_for_memory(cx, origin, &produce, batch.len);
            return Flow::Done;
        }
        let checked =
            match CheckedBatch::of_frame(header.kind, produce.partition, cx.memory.piece(batch)) {
                Ok(checked) => checked,
                Err(error) => {
                    self.refuse_batch(cx, origin, error);
                    return Flow::Done;
                }
            };
        let new = NewBatch { origin, produce, checked, batch, socket_ns, received_at };
        match self.append_batch(cx, usize::from(lane), &new) {
            Ok(()) => Flow::Done,
            Err(NotAppended::Wait) => {
                cx.counters.lane_busy += 1;
                Flow::Wait(Wait::Lane(lane))
            }
            Err(NotAppended::Refused(refusal)) => {
                self.connections.refuse(cx, origin, KIND, refusal);
                Flow::Done
            }
        }
    }

    fn refuse_for_memory(
        &mut self,
        cx: &mut Cx<'_>,
        origin: ReplyTarget,
        produce: &Produce,
        bytes: u32,
    ) {
        self.recorder.on_memory_refusal(cx, Some(produce.partition), bytes);
        self.connections.refuse(cx, origin, KIND, OVERLOADED);
    }

    fn refuse_batch(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget, error: BatchError) {
        cx.counters.batches_invalid += 1;
        let refusal = Refusal::new(error.code(), "the batch is invalid; nothing was appended");
        self.connections.refuse(cx, origin, KIND, refusal);
    }

    /// The partition belongs to another shard or broker, or does not exist: forwards the batch or refuses it.
    fn route_produce(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        produce: Produce,
        batch: Piece,
    ) -> Flow {
        let origin = ReplyTarget::Conn { conn, correlation: header.correlation };
        let shard = match cx.forward_target(produce.partition) {
            Ok(shard) => shard,
            Err(refusal) => {
                self.connections.refuse(cx, origin, KIND, refusal);
                return Flow::Done;
            }
        };
        match CheckedBatch::of_frame(header.kind, produce.partition, cx.memory.piece(batch)) {
            Ok(checked) => {
                self.forward_produce(cx, shard, conn, header, produce, checked, batch);
            }
            Err(error) => self.refuse_batch(cx, origin, error),
        }
        Flow::Done
    }

    /// A batch that another shard forwarded. Appended now, or when the log has space, in order of arrival.
    pub(crate) fn on_forwarded_produce(
        &mut self,
        cx: &mut Cx<'_>,
        origin: ReplyTarget,
        produce: Produce,
        checked: CheckedBatch,
        bytes: &[u8],
    ) {
        cx.counters.requests_adopted += 1;
        if self.lifecycle.is_stopping() {
            return self.connections.refuse(cx, origin, KIND, STOPPING);
        }
        let Some(lane) = self.partitions.get(produce.partition).map(|found| found.lane) else {
            let refusal = cx.unknown_partition(produce.partition);
            return self.connections.refuse(cx, origin, KIND, refusal);
        };
        if !cx.can_hold(2 * bytes.len()) {
            return self.refuse_for_memory(cx, origin, &produce, bytes.len() as u32);
        }
        let slot = cx.memory.allocate(bytes.len());
        cx.memory.bytes_mut(slot)[..bytes.len()].copy_from_slice(bytes);
        let batch = Piece::new(slot, 0, bytes.len());
        let received_at = cx.now.monotonic;
        let adopted = NewBatch { origin, produce, checked, batch, socket_ns: 0, received_at };
        self.lanes[usize::from(lane)].waiting.forwarded.push_back(adopted);
        self.append_forwarded_batches(cx, usize::from(lane));
    }

    fn append_forwarded_batches(&mut self, cx: &mut Cx<'_>, lane: usize) {
        let mut left = SESSION_QUANTUM_BYTES as i64;
        while left > 0
            && !self.lanes[lane].is_busy
            && !self.lanes[lane].waiting.forwarded.is_empty()
        {
            left -= self.append_next_forwarded(cx, lane);
        }
    }

    /// Appends the oldest forwarded batch. Returns the bytes touched.
    pub(crate) fn append_next_forwarded(&mut self, cx: &mut Cx<'_>, lane: usize) -> i64 {
        let Some(&adopted) = self.lanes[lane].waiting.forwarded.front() else { return 0 };
        let NewBatch { origin, batch, .. } = adopted;
        let inflated_before = self.keys.inflated_bytes;
        let outcome = self.append_batch(cx, lane, &adopted);
        let inflated = self.keys.inflated_bytes - inflated_before;
        match outcome {
            Err(NotAppended::Wait) => return inflated,
            // The producer gets no acknowledgment at level `none`, but the forwarding shard waits for an answer.
            Ok(()) if adopted.produce.durability == Durability::None => {
                self.connections.answer(cx, origin, Answer::AppendedWithoutAck);
            }
            Ok(()) => {}
            Err(NotAppended::Refused(refusal)) => {
                self.connections.refuse(cx, origin, KIND, refusal)
            }
        }
        self.lanes[lane].waiting.forwarded.pop_front();
        cx.memory.release(batch.slot);
        i64::from(batch.len) + inflated
    }

    fn append_batch(
        &mut self,
        cx: &mut Cx<'_>,
        lane: usize,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        let NewBatch {
            produce,
            checked: CheckedBatch { record_count, producer, is_query },
            batch,
            ..
        } = *new;
        if cx.now.monotonic > new.deadline() {
            cx.counters.requests_expired += 1;
            return Err(NotAppended::Refused(EXPIRED));
        }
        if self.groups.is_home(produce.partition) {
            return Err(NotAppended::Refused(INTERNAL_TOPIC));
        }
        if self.lanes[lane].is_refusing_batches() {
            return Err(NotAppended::Refused(NOT_LEADER));
        }
        // Before recovery ends, the log knows no producers and cannot detect duplicates.
        let log = &self.lanes[lane].log;
        if !log.is_recovered()
            && let Err(error) = log.check_open()
        {
            return Err(NotAppended::Refused(append_refusal(error)));
        }
        let found = self.partitions.get(produce.partition);
        let partition_at = found.map_or(0, |found| found.log_index);
        if self.lanes[lane].is_commit_backlog_full() {
            return Err(NotAppended::Refused(COMMIT_BACKLOG_FULL));
        }
        if let Some(producer) = &producer {
            let log = &self.lanes[lane].log;
            let verdict = match produce.former {
                Some(former) => log.deduplicate_resequenced(producer, former),
                None => log.deduplicate(producer, produce.sent_before),
            };
            match verdict {
                DedupResult::New => {}
                DedupResult::Duplicate(known) => {
                    cx.counters.batches_duplicate += 1;
                    self.acknowledge_duplicate(cx, lane, new, &known);
                    return Ok(());
                }
                // No checksum covers the header of a query, so only the whole batch is refused for its sequence.
                _ if is_query => {}
                refused => {
                    cx.counters.batches_out_of_sequence += 1;
                    return Err(NotAppended::Refused(sequence_refusal(refused)));
                }
            }
        }
        if is_query {
            return Err(NotAppended::Refused(BATCH_MISSING));
        }
        if self.lanes[lane].leader().is_some_and(Leader::quorum_lacks_disk_space) {
            return Err(NotAppended::Refused(FOLLOWER_DISKS_FULL));
        }
        if found.is_some_and(|found| found.requires_keys)
            && let Err(refusal) = self.keys.check(cx.memory.piece(batch))
        {
            cx.counters.batches_invalid += 1;
            return Err(NotAppended::Refused(refusal));
        }
        let has_waiters = found.is_some_and(|found| !found.waiters.is_empty());

        let entry = NewEntry {
            kind: EntryKind::Batch.to_wire(),
            partition: produce.partition,
            partition_at,
            record_count,
            body: Body::Piece(batch),
            crc_checked: true,
            producer,
            awaited: produce.durability.is_durable() || has_waiters,
        };
        let target = &mut self.lanes[lane];
        let appended = match target.log.append(&mut cx.io(), entry) {
            Ok(appended) => appended,
            Err(AppendError::Busy) => {
                target.is_busy = true;
                return Err(NotAppended::Wait);
            }
            Err(error) => return Err(NotAppended::Refused(append_refusal(error))),
        };
        target.traffic.on_taken(u64::from(batch.len), u64::from(record_count));
        if let Some(found) = self.partitions.get_active(produce.partition) {
            found.traffic.on_taken(u64::from(batch.len), u64::from(record_count));
            found.log_index = appended.partition_at;
        }
        cx.counters.batches_in += 1;
        cx.counters.records_in += u64::from(record_count);
        cx.counters.batch_bytes_in += u64::from(batch.len);
        self.acknowledge(cx, lane, new, &appended);
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "the request, in its parts")]
    pub(crate) fn forward_produce(
        &mut self,
        cx: &mut Cx<'_>,
        shard: ShardId,
        conn: Conn,
        header: &FrameHeader,
        produce: Produce,
        checked: CheckedBatch,
        batch: Piece,
    ) {
        let correlation = header.correlation;
        let held_bytes = batch.len as usize;
        if cx.can_hold(held_bytes) {
            let bytes = cx.memory.piece(batch).to_vec();
            let kind = ForwardKind::Produce { conn, correlation };
            let forward = Forward { shard, kind, held_bytes };
            let message = |token| ShardMessage::Produce { token, produce, checked, batch: bytes };
            if self.forwards.send(cx, forward, message).is_some() {
                cx.counters.requests_forwarded += 1;
                return;
            }
        }
        self.connections.refuse_conn(cx, conn, correlation, header.kind.to_wire(), OVERLOADED);
    }
}

pub(crate) const EXPIRED: Refusal =
    Refusal::new(ErrorCode::Expired, "the deadline passed before the batch was appended");

const BATCH_MISSING: Refusal = Refusal::new(ErrorCode::BatchMissing, "the batch has not arrived");

const COMMIT_BACKLOG_FULL: Refusal = Refusal {
    message: "the commit backlog is full: too many batches wait for a quorum; nothing was appended",
    ..OVERLOADED
};

/// The lane takes no batches, since too few replicas have disk space for a quorum. Meanwhile expired segments are
/// deleted.
const FOLLOWER_DISKS_FULL: Refusal = Refusal {
    retry_after_ms: 20 * RETRY_AFTER_MS,
    ..Refusal::new(
        ErrorCode::StorageFull,
        "the disks of too many followers are full; nothing was appended",
    )
};

pub(crate) fn append_refusal(error: AppendError) -> Refusal {
    let refusal = Refusal::new;
    match error {
        AppendError::Busy => OVERLOADED,
        AppendError::Full => Refusal {
            retry_after_ms: 20 * RETRY_AFTER_MS,
            ..refusal(ErrorCode::StorageFull, "the disk is full; nothing was appended")
        },
        AppendError::Failed => {
            refusal(ErrorCode::StorageUnavailable, "the data directory has failed")
        }
        AppendError::Recovering => RECOVERING,
        AppendError::Stopping => STOPPING,
        AppendError::UnknownPartition => refusal(ErrorCode::UnknownPartition, "no such partition"),
        AppendError::TooLarge { .. } => {
            refusal(ErrorCode::InvalidBatch, "the batch is too large for `log.segment_bytes`")
        }
        AppendError::TooManyRecords { .. } => {
            refusal(ErrorCode::InvalidBatch, "the batch has too many records")
        }
        AppendError::CorruptBody => {
            refusal(ErrorCode::CorruptBatch, "the checksum of the batch does not match")
        }
    }
}

fn sequence_refusal(verdict: DedupResult) -> Refusal {
    let refusal = Refusal::new;
    match verdict {
        DedupResult::Gap => refusal(
            ErrorCode::OutOfOrder,
            "sequence gap: an earlier batch of this producer is missing; nothing was appended",
        ),
        DedupResult::Unknown => refusal(
            ErrorCode::UnknownProducer,
            "unknown producer id or epoch: the batch is not its first, or may have been appended before",
        ),
        DedupResult::Mismatch => refusal(
            ErrorCode::DuplicateMismatch,
            "this sequence was already used for other records; nothing was appended",
        ),
        DedupResult::Fenced => refusal(
            ErrorCode::ProducerFenced,
            "the producer is fenced: a later epoch of its id has written",
        ),
        DedupResult::DuplicateForgotten => refusal(
            ErrorCode::DuplicateForgotten,
            "duplicate: appended before, but its offset is no longer known",
        ),
        DedupResult::New | DedupResult::Duplicate(_) => unreachable!("these are no refusals"),
    }
}
