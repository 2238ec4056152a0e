//! Chooses the run of neighboring segments to rewrite. Pure arithmetic.
//!
//! The emptiest segment goes first, as in the greedy policy of Rosenblum and Ousterhout, "The Design and Implementation
//! of a Log-Structured File System" (1992). A segment is rewritten when it is at most half alive. So the cleaner writes
//! no more than it frees, and sealed segments take at most twice their live bytes (I16).

use std::ops::Range;

use crate::store::segment::POINTS_TARGET;

/// A sealed segment, as the choice sees it.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub file_bytes: u64,
    /// Estimate of the bytes that a rewrite would keep.
    pub kept_bytes: u64,
    /// Estimate of their index points.
    pub kept_points: u64,
    pub readiness: Readiness,
    /// The segment begins at the LSN where the one before ends.
    pub is_adjacent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Readiness {
    /// The segment must stay as it is for now.
    Pinned,
    /// The segment may be merged into the rewrite of a neighbor.
    Idle,
    Due,
}

/// Returns the indexes of the next run. `is_space_low`: the new file should be as small as possible.
pub fn choose_run(
    all: &[Candidate],
    segment_bytes: u64,
    is_space_low: bool,
) -> Option<Range<usize>> {
    let due = all.iter().enumerate().filter(|(_, candidate)| candidate.readiness == Readiness::Due);
    let (at, first) =
        due.min_by_key(|(_, candidate)| candidate.kept_bytes * 1024 / candidate.file_bytes)?;

    // The new file needs its space before the old ones give theirs back.
    let tiny_bytes = (segment_bytes / 64).max(32 << 10);
    let kept_max = (2 * tiny_bytes).max(if is_space_low { 0 } else { segment_bytes / 2 });
    let mut kept = first.kept_bytes;
    let mut total = first.file_bytes;
    // Space comes back only at the end of a run, so a run reads a few segments at most.
    let mut read = 0;
    let mut points = first.kept_points;

    // Merging small files keeps the number of open files low.
    let mut joins = |next: &Candidate| {
        // `joins` adds a neighbor to the run's totals if it returns true. A neighbor that is not
        // due may join if it is tiny. It may also join if it is small, the run already copies a
        // fair amount, and the run still frees three quarters of its files.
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
            && points + next.kept_points <= POINTS_TARGET;
        if fits {
            kept += next.kept_bytes;
            points += next.kept_points;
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
