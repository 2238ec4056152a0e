//! Chooses the run of adjacent segments to rewrite. This is pure computation.
//!
//! The emptiest segment goes first, as in the greedy policy of Rosenblum and Ousterhout, "The Design and Implementation
//! of a Log-Structured File System" (1992). A segment is rewritten when no more than half of it is live. As a result,
//! the cleaner writes no more than it frees, and sealed segments occupy at most twice the size of their live data
//! (I16).

use std::ops::Range;

use crate::store::segment::INDEX_ENTRIES_TARGET;

/// A sealed segment as seen by the planner.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub file_bytes: u64,
    /// Estimated bytes that a rewrite would keep.
    pub kept_bytes: u64,
    /// Estimated number of index entries for the kept bytes.
    pub kept_index_entries: u64,
    pub readiness: Readiness,
    /// Whether the segment starts at the LSN where the previous one ends.
    pub is_adjacent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Readiness {
    /// The segment must stay as it is for now.
    Pinned,
    /// The segment is not due itself, but may be merged into the rewrite of an adjacent segment.
    Idle,
    Due,
}

/// Returns the indexes of the adjacent segments to rewrite next. If `is_space_low` is set, the new file is kept as
/// small as possible.
pub fn choose_run(
    all: &[Candidate],
    segment_bytes: u64,
    is_space_low: bool,
) -> Option<Range<usize>> {
    let due = all.iter().enumerate().filter(|(_, candidate)| candidate.readiness == Readiness::Due);
    let (at, first) =
        due.min_by_key(|(_, candidate)| candidate.kept_bytes * 1024 / candidate.file_bytes)?;

    // Limit the size of the new file, because it takes up disk space before the old files are removed.
    let tiny_bytes = (segment_bytes / 64).max(32 << 10);
    let kept_max = (2 * tiny_bytes).max(if is_space_low { 0 } else { segment_bytes / 2 });
    let mut kept = first.kept_bytes;
    let mut total = first.file_bytes;
    // Space is reclaimed only when the whole rewrite finishes, so let a rewrite read only a few segments' worth of
    // data.
    let mut read = 0;
    let mut index_entries = first.kept_index_entries;

    // Merging small files keeps the number of open files low.
    let mut joins = |next: &Candidate| {
        // Decides whether an adjacent segment joins the run, and if so adds it to the totals.
        //
        // A segment that is not due can join in two cases. A tiny segment may always join. A small segment may join if
        // it adds little to the cost. That is the case if the run already copies a fair amount of data, and the rewrite
        // would still free three quarters of the run's total file size.
        let is_paid_for = kept > tiny_bytes / 4
            && next.file_bytes <= segment_bytes / 4
            && 4 * (kept + next.kept_bytes) <= total + next.file_bytes;
        let is_wanted = match next.readiness {
            Readiness::Pinned => false,
            Readiness::Idle => next.file_bytes <= tiny_bytes || is_paid_for,
            Readiness::Due => true,
        };
        let fits = is_wanted
            && kept + next.kept_bytes <= kept_max
            && read < 2 * segment_bytes
            && index_entries + next.kept_index_entries <= INDEX_ENTRIES_TARGET;
        if fits {
            kept += next.kept_bytes;
            index_entries += next.kept_index_entries;
            total += next.file_bytes;
            read += if next.kept_bytes > 0 { next.file_bytes } else { 0 };
        }
        fits
    };

    // The run grows in both directions, but never across missing LSNs.
    let mut run = at..at + 1;
    while run.start > 0 && all[run.start].is_adjacent && joins(&all[run.start - 1]) {
        run.start -= 1;
    }
    while all.get(run.end).is_some_and(|next| next.is_adjacent && joins(next)) {
        run.end += 1;
    }
    Some(run)
}
