//! Feeds a queue with the entries that a read returned, but only as many as one step may unpack. The queue requests the
//! remaining entries again later.
//!
//! For a costly batch, the helper thread extracts an excerpt. To the queue, this looks as if the log contained several
//! short batches.

use std::ops::Range;

use corelog_base::io::task::{Pending, Task};
use corelog_base::io::time::Wall;
use corelog_coordinator::queue::{Context, Oversized, Queue};
use corelog_log::Log;
use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchFlags, BatchView, Compression};
use corelog_protocol::compression::{Codec, Excerpt};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, Entries, EntryHeader};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;
use corelog_step::Cx;

use crate::reader::EntryNote;

/// Why a queue did not receive the next batch.
pub enum NotFed {
    /// These offsets cannot be decoded.
    Unreadable(Range<Offset>),
    Costly(CostlyBatch),
}

pub struct CostlyBatch {
    /// The first offset that the queue wants.
    from: Offset,
    entry: EntryHeader,
    body: Vec<u8>,
    /// Position in the segment at which the batch's first record is stored. See [`records_position`].
    position: Option<u32>,
}

/// The wanted part of a costly batch.
#[derive(Debug)]
pub struct BatchPart {
    covered: Range<Offset>,
    entry: EntryHeader,
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    Records {
        batch: Vec<u8>,
        /// Position in the segment at which the first of these records is stored.
        position: Option<u32>,
        /// The cost of copying the records. It equals their size in memory.
        work: u64,
    },
    /// The part's only record is too large for a queue.
    Oversized(Oversized),
    Unreadable,
}

pub fn feed(
    cx: &mut Cx<'_>,
    context: &mut Context<'_>,
    queue: &mut Queue,
    log: &Log,
    from: Offset,
    entries: &[u8],
    notes: &[EntryNote],
) -> Result<(), NotFed> {
    let mut codec = Codec::default();
    let mut effort = cx.batch_effort().with_copies();
    let mut next = from;
    for ((entry, body), note) in Entries::new(entries).map_while(Result::ok).zip(notes) {
        // A log read can extend past the last stable offset.
        if entry.base_offset >= context.readable.end {
            break;
        }

        let covered = next..entry.next_offset();
        next = covered.end;
        let is_aborted = || {
            note.is_aborted
                || log.aborted_range(context.partition, entry.base_offset, body).is_some()
        };
        // Offsets that a restore skipped do not count as lost jobs.
        let is_empty = body.len() == BATCH_HEADER_BYTES;
        if is_empty || BatchFlags::of(body).is_control() || is_aborted() {
            queue.on_void_batch(context, covered, entry.base_offset, Wall(entry.append_time));
            continue;
        }

        let position = records_position(note, body);
        let spent_before = effort.spent();
        let plain = codec.open(body, &mut effort);
        cx.work.add(effort.spent() - spent_before);
        if effort.is_exhausted() {
            // If earlier batches have used part of this step's budget, stop here. This batch may fit within the full
            // budget of a later step.
            if spent_before > 0 {
                break;
            }
            return Err(NotFed::Costly(CostlyBatch {
                from: covered.start,
                entry,
                body: body.to_vec(),
                position,
            }));
        }
        feed_batch(context, queue, covered, &entry, plain.as_deref().ok(), position)?;
    }
    Ok(())
}

/// Position in the segment at which a batch's first record is stored. A compressed record has no position.
fn records_position(note: &EntryNote, body: &[u8]) -> Option<u32> {
    let is_plain = BatchView::check_header(body).ok()?.header().compression == Compression::None;
    is_plain.then_some(note.position? + (ENTRY_HEADER_BYTES + BATCH_HEADER_BYTES) as u32)
}

fn feed_batch(
    context: &mut Context<'_>,
    queue: &mut Queue,
    covered: Range<Offset>,
    entry: &EntryHeader,
    plain: Option<&[u8]>,
    position: Option<u32>,
) -> Result<(), NotFed> {
    let Some(Ok(batch)) = plain.map(BatchView::check_header) else {
        return Err(NotFed::Unreadable(covered));
    };
    queue.on_batch(context, covered, entry.base_offset, Wall(entry.append_time), &batch, position);
    Ok(())
}

impl CostlyBatch {
    pub fn bytes(&self) -> usize {
        self.body.len()
    }

    /// Creates the helper thread's task for this batch. The task itself checks for a record larger than
    /// `record_bytes_max`, because otherwise the queue would read all of that record's headers before rejecting it.
    pub fn into_task(self, queue: String, record_bytes_max: usize) -> (Task, Pending<BatchPart>) {
        let Self { from, entry, body, position } = self;
        let first_delta = from.0.saturating_sub(entry.base_offset.0) as u32;
        Task::new(move |effort| {
            let excerpt = Codec::default().excerpt(&body, first_delta, effort);
            let Ok(Excerpt { batch, end_delta, skipped_bytes }) = excerpt else {
                let covered = from..entry.next_offset();
                return BatchPart { covered, entry, contents: Contents::Unreadable };
            };
            let covered = from..entry.base_offset.advance(end_delta.into());

            let records =
                BatchView::check_header(&batch).into_iter().flat_map(|view| view.records());
            let records: Vec<_> = records.flatten().collect();
            if let [only] = &records[..]
                && let Some(oversized) =
                    Oversized::of(&queue, entry.base_offset, only, record_bytes_max)
            {
                return BatchPart { covered, entry, contents: Contents::Oversized(oversized) };
            }

            let bytes: usize =
                records.into_iter().map(|record| QueueRecord::heap_bytes_of(&record)).sum();
            let position = position.map(|first| first + skipped_bytes as u32);
            let contents = Contents::Records { batch, position, work: bytes as u64 };
            BatchPart { covered, entry, contents }
        })
    }
}

impl BatchPart {
    pub fn feed(
        self,
        cx: &mut Cx<'_>,
        context: &mut Context<'_>,
        queue: &mut Queue,
    ) -> Result<(), NotFed> {
        match self.contents {
            Contents::Records { batch, position, work } => {
                cx.work.add(work);
                feed_batch(context, queue, self.covered, &self.entry, Some(&batch[..]), position)
            }
            Contents::Oversized(record) => {
                queue.on_oversized(context, self.covered, Wall(self.entry.append_time), record);
                Ok(())
            }
            Contents::Unreadable => Err(NotFed::Unreadable(self.covered)),
        }
    }
}
