//! Assesses each sealed segment individually: whether it may be dropped, whether it may be rewritten, and whether a
//! rewrite is worthwhile now. `plan` then chooses among the segments that are due.
//!
//! Superseded records are those that compaction may remove. A compaction cycle can be marked as strict, in which case
//! its superseded records must be removed from disk even if that frees little space.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use super::Cleaner;
use super::plan::{Candidate, Readiness};
use super::swap::CleanContext;
use crate::format::WRITE_GROUPS_START;
use crate::store::segment::{CleaningState, IndexLocation, SealedSegment};

/// How many ticks a half-live segment waits before it is rewritten. The wait helps because the segment's remaining
/// entries often expire soon. A segment with less live data waits for a proportionally shorter time.
const WAIT_TICKS: u64 = 120;

/// A deleted partition takes about 500 bytes of memory as long as a segment has any of its batches, however small. So
/// a segment with this many such partitions is sealed early, and each of them justifies copying `DELETED_PART_WORTH`
/// bytes.
pub(super) const DELETED_PARTS_MIN: u64 = 512;
const DELETED_PART_WORTH: u64 = 128 << 10;

pub struct Assessment {
    pub candidate: Candidate,
    /// The segment's new cleaning state, which the caller stores until the next tick.
    pub state: CleaningState,
    /// The time at which the segment became due for a rewrite, or `None` if it is not due.
    pub due_at: Option<Monotonic>,
    /// Whether a rewrite is allowed and worthwhile, either now or after a wait.
    pub is_cleanable: bool,
}

impl Cleaner {
    /// Whether the segment must stay unchanged, however little of it is live.
    fn is_pinned(&self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) -> bool {
        // A segment is pinned for any of these reasons, in the order of the conditions:
        // - The active segment's first checkpoint is not durable yet, so recovery needs the older segments.
        // - The segment has uncommitted entries (`None` sorts below every LSN).
        // - The segment's file is being written.
        // - The shard still needs the segment's entries for a replay.
        // - A restore point has yet to upload the segment.
        cx.segments.active().is_none_or(|active| active.stored_position == WRITE_GROUPS_START)
            || cx.commit_index < Some(sealed.end_lsn)
            || cx.writer.is_in_flight(sealed.file)
            || sealed.replay_end > self.needed_from.0
            || self.waits_for_cut(cx, sealed)
    }

    /// Whether the segment must stay unchanged until a restore point has uploaded it.
    ///
    /// Returns false if disk space is low or a repair is pending, because freeing space and repairs must not wait for
    /// the bucket (I29). The cleaner then goes ahead, and the restore point is abandoned.
    pub(super) fn waits_for_cut(&self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) -> bool {
        let is_urgent = self.is_space_low
            || cx.segments.preparer.is_full()
            || cx.damage.needs_rewrite().is_some();
        !is_urgent && cx.cut_segments.contains(&sealed.nonce)
    }

    pub(super) fn may_drop_oldest(&self, cx: &CleanContext<'_, '_>) -> bool {
        let sealed = cx.segments.sealed();

        let Some(oldest) = sealed.front() else { return false };
        // If the log starts at LSN 0, a new follower can catch up without a snapshot. So a replicated log keeps its
        // first segment even if that segment has no batches. The first segment stays until the oldest segment with
        // batches has expired.
        let decisive = if cx.common.config.replicated && oldest.first_lsn == Lsn(0) {
            sealed.iter().find(|sealed| !sealed.parts.is_empty())
        } else {
            Some(oldest)
        };
        decisive.is_some_and(|sealed| sealed.is_expired(cx.partitions))
            && !self.is_pinned(cx, oldest)
            && !cx.is_in_use(oldest)
    }

    pub(super) fn may_rewrite(&self, cx: &CleanContext<'_, '_>, sealed: &SealedSegment) -> bool {
        !self.is_pinned(cx, sealed)
            && sealed.first_lsn < cx.cleanable_end
            && !sealed.is_empty()
            && cx.tail.epochs.of(sealed.first_lsn).is_some()
    }

    /// Decides whether a sealed segment is due for a rewrite.
    pub(super) fn assess(&self, cx: &CleanContext<'_, '_>, at: usize) -> Assessment {
        let sealed = &cx.segments.sealed()[at];
        let now = cx.io.now.monotonic;
        let SealedSegment { first_lsn, end_lsn, file_bytes, .. } = *sealed;
        let superseded = cx.compactor.superseded_in(first_lsn..end_lsn);
        let kept_bytes = kept_bytes(sealed, superseded.bytes);
        let kept_index_entries = sealed.index_entry_count() * kept_bytes.min(sealed.batch_bytes)
            / sealed.batch_bytes.max(1);

        // A tiny segment is cheap to rewrite, so remove its superseded records immediately, unless a running compaction
        // scan may find more of them.
        let is_cheap = superseded.bytes > 0
            && !cx.compactor.is_scanning()
            && file_bytes <= cx.common.config.segment_bytes / 64;

        let is_erased =
            self.erasure.is_some_and(|erasure| erasure.is_due(sealed, cx.partitions, now));
        let is_urgent = superseded.is_strict || is_cheap || is_erased;

        // Normally a rewrite must free at least half of the segment, so that it frees as much as it writes. When disk
        // space is low, an eighth is enough.
        let eighths_max = if self.is_space_low { 7 } else { 4 };
        let frees_memory =
            sealed.deleted_parts >= DELETED_PARTS_MIN.max(kept_bytes / DELETED_PART_WORTH);
        let is_worthwhile = is_urgent || frees_memory || 8 * kept_bytes <= eighths_max * file_bytes;

        let state = match sealed.cleaning {
            CleaningState::RetryAt(at) if now < at => sealed.cleaning,
            _ if !is_worthwhile => CleaningState::NotWorthwhile,
            CleaningState::WorthwhileSince(_) => sealed.cleaning,
            _ => CleaningState::WorthwhileSince(now),
        };

        // Entries that expire during the wait need not be copied, so a segment with more live data waits longer.
        let wait = if is_urgent || self.is_space_low {
            Nanos(0)
        } else {
            cx.common.config.ticks(2 * WAIT_TICKS * kept_bytes / file_bytes)
        };

        // A rewrite must keep all entries from the latest lane checkpoint (`cleanable_end`) on. So a segment that
        // extends past that checkpoint is rewritten only for a strict compaction cycle.
        //
        // A rewrite fails when it reads a corrupt entry. So a corrupt segment can be rewritten only once it has fully
        // expired, because a fully expired segment does not have to be read.
        let is_corrupt = cx.damage.next_corrupt(first_lsn).is_some_and(|lsn| lsn < end_lsn);
        let is_possible = self.may_rewrite(cx, sealed)
            && (end_lsn <= cx.cleanable_end || superseded.is_strict)
            && (!is_corrupt || sealed.is_expired(cx.partitions));
        let room = cx
            .common
            .free_bytes
            .map_or(u64::MAX, |free| free.saturating_sub(cx.common.config.reserve_least_bytes));
        let mut due_at = None;
        let readiness = match state {
            // The new file must fit on the disk, and only a tiny file may use the reserve kept for metadata.
            _ if !is_possible || kept_bytes > room.max(32 << 10) => Readiness::Pinned,
            CleaningState::RetryAt(_) => Readiness::Pinned,
            CleaningState::WorthwhileSince(since) if now >= since + wait => {
                due_at = Some(since + wait);
                Readiness::Due
            }
            _ => Readiness::Idle,
        };

        let is_adjacent = at > 0 && cx.segments.sealed()[at - 1].end_lsn == first_lsn;
        let candidate =
            Candidate { file_bytes, kept_bytes, kept_index_entries, readiness, is_adjacent };
        Assessment { candidate, state, due_at, is_cleanable: is_worthwhile && is_possible }
    }
}

/// Estimates the size of a segment after a rewrite.
fn kept_bytes(sealed: &SealedSegment, superseded_bytes: u64) -> u64 {
    // `stuck_bytes` counts expired records that the last rewrite had to keep, because they share a batch with live
    // records. Treat them as live until the whole segment has expired.
    let stuck = if sealed.expired_bytes < sealed.batch_bytes { sealed.stuck_bytes } else { 0 };
    let dead = (sealed.expired_bytes - stuck + superseded_bytes).min(sealed.batch_bytes);
    // For a segment that was never rewritten, the estimate is just the size of its live batches.
    if sealed.replaces_through.is_none() {
        return sealed.batch_bytes - dead;
    }
    // In a segment that was already rewritten, another rewrite cannot remove the header, gaps and footer. If those
    // parts counted as dead, the segment would be rewritten forever. So assume that the file shrinks in proportion to
    // its dead batches.
    let unused = match &sealed.index_location {
        IndexLocation::Footer(trailer) => {
            trailer.image_position.saturating_sub(sealed.write_groups_end)
        }
        _ => 0,
    };
    let used = sealed.file_bytes - unused;
    used - (u128::from(used) * u128::from(dead) / u128::from(sealed.batch_bytes.max(1))) as u64
}
