//! Processes the results of a queue's reads, routing each record to the window, the delayed-record census or the list
//! of failed records.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::batch::{self, BatchView};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::due::Rank;
use super::due_index::Indexed;
use super::place::{Extent, Place};
use super::record::{Attempt, Outcome, Stage, push_range};
use super::{Context, Oversized, Queue, copy, is_foreign};

impl Queue {
    /// Processes a valid, uncompressed batch whose offsets begin at `base`. The batch's records are the only ones that
    /// the log has in `covered`. If the batch is stored uncompressed, `position` is the position of its first record in
    /// the segment.
    pub fn on_batch(
        &mut self,
        cx: &mut Context<'_>,
        covered: Range<Offset>,
        base: Offset,
        appended: Wall,
        batch: &BatchView<'_>,
        position: Option<u32>,
    ) {
        // Offsets that finish without a delivery because they were compacted away, are meant for another queue, or are
        // too large for memory.
        let mut compacted = Vec::new();
        let mut foreign = Vec::new();
        let mut oversized = Vec::new();
        let earliest = self.clock.after(appended, 0);
        // The window has seen all offsets below `next`. `unfinished` is the first unfinished offset from there on.
        let mut next = covered.start;
        let mut unfinished = self.progress.finished.next_missing(next);
        self.window.begin_batch(covered.clone());

        for (record, span) in records_with_spans(batch) {
            let offset = base.advance(record.offset_delta.into());
            if unfinished < offset {
                push_range(&mut compacted, unfinished..offset);
                unfinished = self.progress.finished.next_missing(offset);
            }
            if offset < unfinished {
                continue;
            }

            // Check for space before each record. Each record may add a key or a due time, so a single batch could
            // otherwise push the state over its limit.
            if self.is_index_full(cx) || self.settings().order_by_key && !self.has_room(cx) {
                self.window.stop_head();
            }
            self.window.pass(next..offset.next(), earliest);
            let is_uncounted = self.census.pass(next..offset.next());
            next = offset.next();
            unfinished = self.progress.finished.next_missing(next);

            if let Some(record) = Oversized::of(&self.name, base, &record, cx.budget.record_bytes) {
                self.hold_key_if_leased(cx.now.wall, record);
                oversized.push(record);
            } else if is_foreign(&self.name, &record) {
                push_range(&mut foreign, offset..next);
            } else {
                let due = self.clock.first_due(&record, appended, self.settings().delay_ms);
                // Records without a delay are read in log order, so their segment location is not needed.
                let place = position.filter(|_| due > earliest).and_then(|first| {
                    let position = first + span.start as u32;
                    Place::new(position, &batch.record_bytes()[span], record.timestamp, due)
                });
                let bytes = QueueRecord::heap_bytes_of(&record);
                let indexed = Indexed { rank: Rank { due, offset }, bytes, place };
                self.on_record(cx.now.wall, indexed, &record, is_uncounted);
            }
        }

        self.window.pass(next..covered.end, earliest);
        self.census.pass(next..covered.end);
        if unfinished < covered.end {
            push_range(&mut compacted, unfinished..covered.end);
        }

        self.finish(cx, Outcome::Expired, &compacted);
        self.finish(cx, Outcome::Uncounted, &foreign);
        for record in oversized {
            self.reject_oversized(cx, record);
        }
    }

    /// Processes the bytes of a [wanted extent](super::WantedRead::extent). They are empty if the read has failed.
    pub fn on_extent(&mut self, cx: &Context<'_>, from: Offset, extent: &Extent) {
        self.window.on_extent(from, extent, cx.now.wall);
    }

    /// Like [`Self::on_batch`], but for a marker, an aborted batch or an empty batch at `base`. The offsets of such a
    /// batch are not jobs.
    pub fn on_void_batch(
        &mut self,
        cx: &mut Context<'_>,
        covered: Range<Offset>,
        base: Offset,
        appended: Wall,
    ) {
        let base = base.max(covered.start);
        self.pass_batch(covered.clone(), appended);
        self.drop_records(cx, Outcome::Expired, covered.start..base);
        self.drop_records(cx, Outcome::Uncounted, base..covered.end);
    }

    /// Moves the window and the census past a batch that has no record to deliver.
    pub(super) fn pass_batch(&mut self, covered: Range<Offset>, appended: Wall) {
        self.window.begin_batch(covered.clone());
        self.window.pass(covered.clone(), self.clock.after(appended, 0));
        self.census.pass(covered);
    }

    fn on_record(
        &mut self,
        now: Wall,
        indexed: Indexed,
        record: &batch::Record<'_>,
        is_uncounted: bool,
    ) {
        let Rank { due, offset } = indexed.rank;
        let is_admitted = self.window.admit(indexed, record);
        match self.progress.attempts.get(offset) {
            Some(Attempt { stage: Stage::Held(_) | Stage::Staged(_), .. }) => {}
            Some(_) => self.keep_failed(offset, || copy(offset, record)),
            None => {
                if is_uncounted {
                    self.census.count(now, offset, due);
                }
                if is_admitted {
                    self.window.offer(indexed, now, || copy(offset, record));
                }
            }
        }
    }
}

/// The records of a batch, each with the byte range that it occupies in [`BatchView::record_bytes`].
fn records_with_spans<'a>(
    batch: &BatchView<'a>,
) -> impl Iterator<Item = (batch::Record<'a>, Range<usize>)> {
    let len = batch.record_bytes().len();
    let mut records = batch.records();
    std::iter::from_fn(move || {
        let start = len - records.rest().len();
        let record = records.next()?.ok()?;
        Some((record, start..len - records.rest().len()))
    })
}
