//! Decides which records to remove from a partition whose topic has the `queue` policy. A record is removed once all of
//! the partition's queues have finished it.
//!
//! ```text
//! offsets    0 1 2 3 │ 4 │ 5 6 7 │ 8 │ 9 10 │ 11 12
//!           finished │ … │  hole │ … │ hole │ recent        4 and 8 are delayed
//! ```
//! The log start offset advances to the first unfinished record. Removing records this way costs almost nothing.
//! However, a job that is due next month would pin all records after it. The journal therefore lists the holes, which
//! are runs of finished records between unfinished ones. The cleaner removes the holes the same way it removes
//! superseded keys.

use std::ops::Range;
use std::sync::Arc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::offset_set::OffsetSet;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::removed_jobs::{self, RemovedJobs};
use corelog_protocol::ids::Offset;

use super::{Context, Journal, Queue, Record};

/// The removed records of one partition.
#[derive(Debug, Default)]
pub struct Removal {
    /// The offsets that the journal lists as removed jobs.
    removed: OffsetSet,
    /// The log start offset that this leader has requested.
    log_start: Offset,
    /// When to search for holes next.
    search_at: Monotonic,
    /// The high watermark at the last search. Holes above this offset are recent, and the log start offset will
    /// probably move past them soon.
    searched_end: Offset,
}

impl Removal {
    pub(super) fn replay(&mut self, jobs: &RemovedJobs) {
        jobs.add_to(&mut self.removed);
    }

    /// Returns a new log start offset if all queues have advanced. Call this only when the journal has no backlog.
    /// Otherwise the new log start offset could be committed before the journal records that mark the removed jobs as
    /// finished.
    pub fn advance_log_start<'q>(
        &mut self,
        cx: &Context<'_>,
        queues: impl Iterator<Item = &'q Queue>,
    ) -> Option<Offset> {
        let firsts = queues.map(|queue| queue.first_kept(cx));
        let mut first = firsts.min().filter(|first| *first > self.log_start)?;
        if is_planted(Bug::UnfinishedJobRemoved) {
            first = first.next();
        }
        self.log_start = first;
        Some(first)
    }

    /// If a search is due, writes the holes that are older than one `period`. Returns the number of newly removed
    /// records.
    pub fn remove_holes<'q>(
        &mut self,
        cx: &mut Context<'_>,
        period: Nanos,
        queues: impl Iterator<Item = &'q Queue>,
    ) -> u64 {
        if cx.now.monotonic < self.search_at {
            return 0;
        }

        self.search_at = cx.now.monotonic + period;
        let old_end = std::mem::replace(&mut self.searched_end, cx.readable.end);

        // A record may be removed only if every queue has finished it and none has merely skipped it.
        let mut finished = OffsetSet::default();
        finished.insert(&(Offset(0)..old_end));
        let mut has_queue = false;
        for queue in queues {
            let mut processed = OffsetSet::default();
            let mut next = Offset(0);
            for skipped in skipped_in_log(cx, queue).chain([old_end..old_end]) {
                processed.insert(&(next..skipped.start));
                next = skipped.end;
            }
            finished = finished.intersection(&queue.progress.finished).intersection(&processed);
            has_queue = true;
        }

        let first = finished.next_missing(Offset(0));
        // To remove holes, the cleaner has to read the whole partition. Skip that work if the holes are small compared
        // with the records that would remain, for example when a few slow jobs precede a large backlog.
        let holes = finished.count() - first.0;
        let kept = cx.readable.end.0.saturating_sub(finished.count());
        if !has_queue || holes == 0 || holes < kept / 2 {
            return 0;
        }

        let holes_before = self.holes_from(first);
        for jobs in RemovedJobs::records(&finished, &self.removed) {
            jobs.add_to(&mut self.removed);
            cx.journal.push(&Arc::from(removed_jobs::KEY), Record::Removed(jobs));
        }
        self.holes_from(first) - holes_before
    }

    /// The number of removed offsets at or after `first`.
    fn holes_from(&self, first: Offset) -> u64 {
        let mut below = OffsetSet::default();
        below.insert(&(Offset(0)..first));
        self.removed.count() - self.removed.intersection(&below).count()
    }

    /// The offsets that a new queue must treat as finished, because their records may be removed from the log at any
    /// time.
    pub(super) fn gone(&self) -> OffsetSet {
        let mut gone = self.removed.clone();
        gone.insert(&(Offset(0)..self.log_start));
        gone
    }

    pub fn write_snapshot(&self, journal: &mut Journal) {
        for jobs in RemovedJobs::records(&self.removed, &OffsetSet::default()) {
            journal.push(&Arc::from(removed_jobs::KEY), Record::Removed(jobs));
        }
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.removed.bytes()
    }
}

impl Queue {
    /// The first record that only a trim or a size limit may delete: an unfinished job, or one that the queue has
    /// skipped, of which the log has the only whole copy.
    pub fn first_kept(&self, cx: &Context<'_>) -> Offset {
        let unfinished = self.first_unfinished();
        skipped_in_log(cx, self).next().map_or(unfinished, |first| unfinished.min(first.start))
    }
}

/// The records that a queue has skipped as unreadable, except those that a trim has since removed.
fn skipped_in_log(cx: &Context<'_>, queue: &Queue) -> impl Iterator<Item = Range<Offset>> + use<> {
    let log_start = cx.readable.start;
    queue.progress.skipped.ranges().into_iter().filter(move |range| range.end > log_start)
}
