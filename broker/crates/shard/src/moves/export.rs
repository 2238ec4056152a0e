//! The source lane's side of a move: reads the next chunk.
//!
//! Only records below the last stable offset are exported, so nothing is ever taken back. Their transactions are
//! resolved on the way: markers and aborted batches become empty batches, and the other batches lose their producer.

use std::sync::Arc;

use corelog_api::Refusal;
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::limits::FRAME_BYTES_HARD;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::moves::Route;
use corelog_hosts::reader::{EntryNote, Found, Reader};
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_log::{Log, Read, ReadId, TransactionNumber};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{
    BatchFlags, EMPTY_BATCH_OFFSETS_MAX, clear_producer, empty_batch, highest_timestamp,
};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Lsn, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{MoveExport, MoveExportReply, MovePosition};
use corelog_step::Cx;
use corelog_step::work::cost;

use super::chunk::{Chunk, Jump, Part, Trailer};
use super::{MOVE_CHANGED, started_move};

/// After this time an export replies with what it has. It is below the usual timeout of a seal, so that the client learns
/// which transaction is in the way.
pub(super) const REPLY_WITHIN: Nanos = Nanos::from_millis(1_500);

const DAMAGED: Refusal = Refusal::new(
    ErrorCode::RangeCorrupt,
    "a partition of the move has records that no replica can read: trim them, as `corelog cluster health` advises, or cancel the move",
);

#[derive(Debug)]
pub(super) struct Export {
    request: MoveExport,
    deadline: Monotonic,
    /// The bytes that the chunk may still take.
    room: usize,
    /// The finished parts, and the one being read.
    parts: Vec<Part>,
    /// The index of the position that is being read. `request.positions` advances with each batch.
    current: usize,
    reader: Reader,
    /// The last stable offset when the current read began. The outcomes of later batches may not be known to the read.
    read_end: Offset,
    has_unsaved_trim: bool,
    /// The lane's lowest time during this export. It can decrease if the clock is set back.
    lane_time: Wall,
    stage: Stage,
}

/// Only the export of a sealed move hands the partitions over, and it must first see their last record.
#[derive(Debug)]
enum Stage {
    /// The move is not sealed, so producers go on writing.
    Unsealed,
    /// Transactions, atomic writes or trims may still change the partitions. `awaited_writes` are the atomic writes that
    /// were unfinished when the last transaction had ended.
    Closing { awaited_writes: Option<Vec<(ProducerId, TransactionNumber)>> },
    /// Nothing changes the partitions any more. The export reads once the lane has committed up to `end`.
    Closed { trailer: Trailer, end: Lsn },
}

impl Export {
    pub fn new(request: MoveExport, now: Monotonic, chunk_bytes: usize) -> Self {
        let stage = match request.attempt {
            0 => Stage::Unsealed,
            _ => Stage::Closing { awaited_writes: None },
        };
        Self {
            request,
            deadline: now + REPLY_WITHIN,
            room: chunk_bytes,
            parts: Vec::new(),
            current: 0,
            reader: Reader::Idle,
            read_end: Offset(0),
            has_unsaved_trim: false,
            lane_time: Wall(i64::MAX),
            stage,
        }
    }

    /// Continues the export. Returns `None` while it has to wait.
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
    ) -> Result<Option<MoveExportReply>, Refusal> {
        let is_overdue = cx.now.monotonic >= self.deadline;
        let view = Arc::clone(cx.view);
        let (running, attempt) = (started_move(&view, self.request.id)?, self.request.attempt);
        let named = self.request.positions.iter().map(|position| position.partition);
        if running.route.source != lane.id()
            || !named.eq(running.route.with_queue_states())
            || attempt > 0 && !running.is_sealed_in(attempt)
        {
            return Err(MOVE_CHANGED);
        }

        self.try_close(lane, &running.route);
        let may_read = match self.stage {
            Stage::Unsealed => true,
            Stage::Closing { .. } => false,
            Stage::Closed { end, .. } => end <= lane.log().commit_index(),
        };
        if !may_read {
            let open_transaction =
                lane.transaction_in(&running.route).map(|open| open.producer.id.0);
            return Ok(is_overdue
                .then(|| MoveExportReply { open_transaction, ..self.reply(lane.log(), None) }));
        }

        self.lane_time = self.lane_time.min(Wall(lane.log_mut().lane_time(&mut cx.io())));
        // A disk read is never abandoned, because a slow disk would then make no progress at all.
        let is_done = self.read_parts(cx, lane)?
            || is_overdue && !matches!(self.reader, Reader::Reading { .. });
        if !is_done {
            return Ok(None);
        }
        let trailer = match &self.stage {
            Stage::Closed { trailer, .. } => Some(trailer.clone()),
            Stage::Unsealed | Stage::Closing { .. } => None,
        };
        Ok(Some(self.reply(lane.log(), trailer)))
    }

    /// Called when any export's disk read in this lane completes.
    pub fn on_read(
        &mut self,
        cx: &Cx<'_>,
        lane: &mut Lane,
        id: ReadId,
        read: Read,
        pieces: &[Piece],
    ) {
        let position = self.request.positions.get(self.current);
        if let Some(position) = position.filter(|it| self.reader.awaits(it.partition, id)) {
            let read = lane.fall_back_to_bucket(position.partition, read);
            self.reader.on_read(cx, lane, id, read, pieces);
        }
    }

    /// Returns whether a read has hit a corrupt entry since the last call.
    pub fn take_damage(&mut self, now: Monotonic) -> bool {
        self.reader.take_damage(now)
    }

    /// Goes from `Closing` to `Closed` if nothing can change the partitions any more.
    fn try_close(&mut self, lane: &mut Lane, route: &Route) {
        let Stage::Closing { awaited_writes } = &mut self.stage else { return };

        // An atomic write's outcome is recorded only after its markers, and has to be part of the handover. By then the
        // write no longer names its partitions, so wait for all that were unfinished when the move was closed.
        let mut has_atomic_write = || {
            let unfinished = lane.log().transactions().unfinished();
            let atomic =
                unfinished.filter(|open| matches!(open.number, TransactionNumber::Atomic(_)));
            let writes = Vec::from_iter(atomic.map(|open| (open.producer.id, open.number)));
            let awaited = awaited_writes.get_or_insert_with(|| writes.clone());
            writes.iter().any(|write| awaited.contains(write))
        };
        let is_trimming =
            || route.partitions.iter().any(|id| lane.log().has_pending_log_start(*id));
        if lane.transaction_in(route).is_none() && !has_atomic_write() && !is_trimming() {
            let log = lane.log_mut();
            let jumps_of = |&partition: &PartitionId| {
                log.jumps(partition).iter().map(move |it| Jump {
                    partition,
                    start: it.start,
                    end: it.end,
                })
            };
            let trailer = Trailer {
                attempt: self.request.attempt,
                source_epoch: log.epoch(),
                jumps: route.partitions.iter().flat_map(jumps_of).collect(),
                handover: log.handover(&route.partitions),
            };
            self.stage = Stage::Closed { trailer, end: log.next_lsn() };
            log.flush_now();
        }
    }

    /// Reads until the chunk is full or all partitions are at their end. Returns false if it has to wait.
    fn read_parts(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) -> Result<bool, Refusal> {
        while let Some(&MovePosition { partition, offset }) =
            self.request.positions.get(self.current)
        {
            let (log_start, end) = stable_offsets(lane.log(), partition);
            if self.parts.len() == self.current {
                self.parts.push(Part {
                    partition,
                    base: offset,
                    log_start,
                    end,
                    batches: Vec::new(),
                });
            }
            (self.parts[self.current].log_start, self.parts[self.current].end) = (log_start, end);
            self.has_unsaved_trim |= lane.log().has_unsaved_trim(partition, offset);

            match self.reader.take() {
                Some(Found::Entries { bytes, notes, .. }) => {
                    self.add_entries(cx, lane.log(), &bytes, &notes)?
                }
                Some(Found::Lost(_) | Found::Extent { .. }) => return Err(DAMAGED),
                None if !self.reader.is_free(cx.now.monotonic) => return Ok(false),
                None if self.room == 0 => return Ok(true),
                None if offset.max(log_start) < end => {
                    self.read_end = end;
                    let from = offset.max(log_start);
                    self.reader.start(cx, lane, ReadOwner::Export, partition, from, self.room);
                }
                None => {
                    // The log start offset may be inside a batch, so skip to it only if no batch is left.
                    let bounds = lane.log().partition(partition);
                    if bounds.is_some_and(|bounds| bounds.log_start == bounds.high_watermark) {
                        self.skip_to(log_start, self.lane_time);
                    }
                    self.current += 1;
                }
            }
        }
        Ok(true)
    }

    fn add_entries(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        bytes: &[u8],
        notes: &[EntryNote],
    ) -> Result<(), Refusal> {
        cx.work.add(cost::queued_batches(notes.len(), bytes.len() as u64));
        self.room = self.room.saturating_sub(bytes.len());
        // The largest batches fit into a frame only on their own, so leave this one for the start of the next chunk.
        // There is no room left now, which ends this chunk.
        if bytes.len() > FRAME_BYTES_HARD / 2
            && self.parts.iter().any(|part| !part.batches.is_empty())
        {
            return Ok(());
        }

        let mut last = None;
        for ((header, body), note) in Entries::new(bytes).map_while(Result::ok).zip(notes) {
            let time = Wall(log.corrected_time(&header, self.lane_time.0));
            let next = header.next_offset();
            last = Some((next.min(self.read_end), time));
            if header.base_offset >= self.read_end {
                break;
            }

            // The lane forgets the outcomes of trimmed records, so those must not travel either.
            let is_aborted = note.is_aborted && !is_planted(Bug::AbortedRecordsMoved);
            let is_trimmed = next <= self.parts[self.current].log_start;
            if is_aborted || is_trimmed || BatchFlags::of(body).is_control() {
                continue;
            }

            self.skip_to(header.base_offset, time);
            let position = &mut self.request.positions[self.current].offset;
            if *position == header.base_offset {
                let mut batch = body.to_vec();
                clear_producer(&mut batch);
                self.parts[self.current].batches.push((time, batch.into()));
                *position = next;
            } else if highest_timestamp(body).is_some() {
                // The target ends inside this batch. That is harmless only for a batch without records, because the
                // cleaner merges those.
                return Err(DAMAGED);
            }
        }

        let (end, time) = last.ok_or(DAMAGED)?;
        self.skip_to(end, time);
        Ok(())
    }

    /// Covers the offsets up to `end` with empty batches, because the target accepts only contiguous offsets.
    fn skip_to(&mut self, end: Offset, time: Wall) {
        let position = &mut self.request.positions[self.current].offset;
        while *position < end {
            let count = (end.0 - position.0).min(EMPTY_BATCH_OFFSETS_MAX.into());
            self.parts[self.current].batches.push((time, empty_batch(count as u32).into()));
            position.0 += count;
        }
    }

    fn reply(&mut self, log: &Log, trailer: Option<Trailer>) -> MoveExportReply {
        let positions = std::mem::take(&mut self.request.positions);
        let is_complete = self.current == positions.len();
        let trailer = trailer.filter(|_| is_complete);
        MoveExportReply {
            has_handover: trailer.is_some(),
            chunk: Some(
                Chunk {
                    source_time: self.lane_time,
                    parts: std::mem::take(&mut self.parts),
                    trailer,
                }
                .encode(),
            ),
            offsets_left: if is_complete { 0 } else { offsets_left(log, &positions).max(1) },
            positions,
            has_unsaved_trim: self.has_unsaved_trim,
            ..MoveExportReply::default()
        }
    }
}

/// A partition's log start offset and last stable offset. The state partition of a queue may not exist yet.
pub(super) fn stable_offsets(log: &Log, partition: PartitionId) -> (Offset, Offset) {
    let bounds = log.partition(partition).unwrap_or_default();
    (bounds.log_start, log.stable_end(partition, bounds.high_watermark))
}

pub(super) fn offsets_left(log: &Log, positions: &[MovePosition]) -> u64 {
    let left = |&MovePosition { partition, offset }: &MovePosition| {
        let (log_start, end) = stable_offsets(log, partition);
        log.jumps(partition).count(offset.max(log_start)..end)
    };
    positions.iter().map(left).fold(0, u64::saturating_add)
}
