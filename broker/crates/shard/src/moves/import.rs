//! The target lane's side of a move: appends a chunk, and waits for its commit.
//!
//! A batch is appended only at its own offset, so a late or repeated chunk does no harm.

use std::sync::Arc;

use corelog_api::Refusal;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::Change;
use corelog_controller::moves::{MoveStep, Route};
use corelog_lanes::lane::Lane;
use corelog_lanes::own_batch::{self, append_refusal};
use corelog_log::{AppendError, Log, Retention};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchHeader, BatchView};
use corelog_protocol::ids::{Lsn, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{MoveImport, MoveImportReply, MovePosition};
use corelog_step::Cx;
use corelog_step::work::cost;

use super::chunk::{Chunk, Part};
use super::{MOVE_CHANGED, started_move};

/// An import may use this fraction of the lane's commit backlog. Producers are refused when the backlog is full.
const BACKLOG_DIVISOR: usize = 4;

const INVALID_CHUNK: Refusal =
    Refusal::new(ErrorCode::InvalidBatch, "the chunk is not an export of this move");

const TARGET_DAMAGED: Refusal = Refusal::new(
    ErrorCode::RangeCorrupt,
    "the target lane is damaged: wait for its repair and resume the move, or cancel it",
);

const TARGET_FULL: Refusal = Refusal::new(
    ErrorCode::StorageFull,
    "the disks of the target lane are full: free some space and resume the move, or cancel it",
);

const TARGET_CROWDED: Refusal = Refusal::new(
    ErrorCode::LimitReached,
    "the target lane's producer table is full of Kafka producers that have written in the last five minutes: resume \
     the move later, or cancel it",
);

#[derive(Debug)]
pub(super) struct Import {
    id: u64,
    chunk: Chunk,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    New,
    /// The next batch to append, with its offset.
    Appending {
        part: usize,
        batch: usize,
        offset: Offset,
    },
    Committing {
        end: Lsn,
        positions: Vec<MovePosition>,
        switch: Option<MoveStep>,
    },
}

/// A committed import, with the change that completes the move if the chunk was the last one.
pub(super) type Imported = (MoveImportReply, Option<Change>);

impl Import {
    pub fn new(cx: &mut Cx<'_>, request: &MoveImport) -> Result<Self, Refusal> {
        let chunk = request.chunk.as_deref().map(Chunk::decode).transpose();
        let chunk = chunk.or(Err(INVALID_CHUNK))?.unwrap_or_default();

        for (_, batch) in chunk.parts.iter().flat_map(|part| &part.batches) {
            cx.work.add(cost::queued_batches(1, batch.len() as u64));
            let view = BatchView::parse_stored(batch).or(Err(INVALID_CHUNK))?;
            let BatchHeader { producer_id, flags, .. } = *view.header();
            if producer_id != ProducerId::NONE || flags.is_transactional() || flags.is_control() {
                return Err(INVALID_CHUNK);
            }
        }
        Ok(Self { id: request.id, chunk, stage: Stage::New })
    }

    /// Continues the import. Returns `None` while it has to wait.
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
    ) -> Result<Option<Imported>, Refusal> {
        let view = Arc::clone(cx.view);
        let running = started_move(&view, self.id)?;
        let route = &running.route;
        let is_late =
            self.chunk.trailer.as_ref().is_some_and(|it| !running.is_sealed_in(it.attempt));
        if route.target != lane.id() || is_late {
            return Err(MOVE_CHANGED);
        }

        if let Stage::Committing { end, positions, switch } = &mut self.stage {
            return Ok((*end <= lane.log().commit_index()).then(|| {
                let change = switch.map(|step| Change::MoveStep { id: self.id, step });
                (MoveImportReply { positions: std::mem::take(positions) }, change)
            }));
        }

        let named = self.chunk.parts.iter().map(|part| part.partition);
        let trailer = self.chunk.trailer.as_ref();
        if !named.eq(route.with_queue_states().take(self.chunk.parts.len()))
            || trailer.is_some_and(|it| it.handover.partitions != route.partitions)
            || trailer.is_some_and(|it| it.jumps.iter().any(|jump| !route.contains(jump.partition)))
        {
            return Err(INVALID_CHUNK);
        }
        if !lane.log().can_import() {
            return Err(TARGET_DAMAGED);
        }
        if own_batch::is_full(lane) {
            return Err(TARGET_FULL);
        }
        let retry_ms = cx.config.producer_retry_ms;
        if trailer.is_some_and(|it| !lane.log_mut().admit_handover(cx.now, &it.handover, retry_ms))
        {
            return Err(TARGET_CROWDED);
        }
        if own_batch::must_wait(lane) {
            return Ok(None);
        }

        let result = self.append(cx, lane.log_mut(), route);
        lane.log_mut().flush_now();
        match result {
            Ok(()) => {}
            Err(AppendError::Busy) => lane.mark_busy(),
            Err(AppendError::Full) => return Err(TARGET_FULL),
            Err(error) => return Err(append_refusal(error)),
        }
        Ok(None)
    }

    /// Appends as much of the chunk as the log accepts now.
    fn append(&mut self, cx: &mut Cx<'_>, log: &mut Log, route: &Route) -> Result<(), AppendError> {
        let parts = &self.chunk.parts;
        let starts = || parts.iter().map(|part| (part.partition, part.log_start));
        let base_of = |index: usize| parts.get(index).map(|part| part.base).unwrap_or_default();
        if let Stage::New = self.stage {
            log.raise_log_starts(&mut cx.io(), starts())?;
            self.stage = Stage::Appending { part: 0, batch: 0, offset: base_of(0) };
        }

        while let Stage::Appending { part, batch, offset } = &mut self.stage
            && let Some(Part { partition, batches, .. }) = parts.get(*part)
        {
            let next = batches.get(*batch).filter(|_| *offset <= end_of(log, *partition));
            let Some((time, bytes)) = next else {
                (*part, *batch, *offset) = (*part + 1, 0, base_of(*part + 1));
                continue;
            };
            if log.uncommitted() > log.config().uncommitted_max / BACKLOG_DIVISOR {
                return Ok(());
            }

            let offsets = BatchHeader::decode(bytes).or(Err(AppendError::CorruptBody))?.offsets;
            if *offset == end_of(log, *partition) {
                if *partition == partition.queue_state() {
                    log.open_partition(*partition, Retention { age_ms: None, bytes: None });
                }
                log.append_imported(
                    &mut cx.io(),
                    *partition,
                    offsets,
                    (time.0, self.chunk.source_time.0),
                    bytes,
                )?;
                cx.counters.move_bytes_in += bytes.len() as u64;
            }
            (*batch, *offset) = (*batch + 1, offset.advance(offsets.into()));
        }
        log.raise_log_starts(&mut cx.io(), starts())?;

        let position = |partition| MovePosition { partition, offset: end_of(log, partition) };
        let positions: Vec<_> = route.with_queue_states().map(position).collect();
        let is_complete =
            parts.iter().map(|part| part.end).eq(positions.iter().map(|it| it.offset));
        let mut switch = None;
        if let Some(trailer) = self.chunk.trailer.as_ref().filter(|_| is_complete) {
            let jumps =
                Vec::from_iter(trailer.jumps.iter().map(|it| (it.partition, it.start..it.end)));
            if !log.list_jumps(&mut cx.io(), &jumps) {
                return Err(AppendError::Busy);
            }
            if !is_planted(Bug::ProducersNotMoved) {
                log.append_handover(&mut cx.io(), &trailer.handover)?;
            }
            let (attempt, source_epoch) = (trailer.attempt, trailer.source_epoch);
            switch = Some(MoveStep::Switch { attempt, source_epoch });
        }
        self.stage = Stage::Committing { end: log.next_lsn(), positions, switch };
        Ok(())
    }
}

fn end_of(log: &Log, partition: PartitionId) -> Offset {
    log.partition(partition).unwrap_or_default().next_offset
}
