//! Erasure: removes the data of deleted topics from all of the log's files, whether or not that frees space.
//!
//! A segment may contain deleted data in two cases: it has batches of a deleted partition, or its file may have been
//! reused. A reused file still holds old bytes after the segment's write groups. The cleaner rewrites such segments
//! into new files, and no file is reused in the meantime. Rewritten segments are recognized after a restart, so an
//! interrupted erasure resumes where it left off.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

use super::Cleaner;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Purpose};
use crate::store::segment::{ActiveSegment, SealedSegment};
use crate::store::segments::Segments;

/// An erasure in progress.
#[derive(Clone, Copy, Debug)]
pub struct Erasure {
    number: u64,
    /// Segments with this sequence number or higher are in newly created files, never in reused ones.
    fresh_from: u64,
    start_lsn: Lsn,
    bytes_per_second: u64,
    /// Earliest time at which the rate limit allows the next rewrite to start.
    resume_at: Monotonic,
    /// See [`ErasureState::last_erased_at`].
    last_erased_at: Monotonic,
}

/// The progress of an erasure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ErasureState {
    pub number: u64,
    /// Total size of the files that may still contain deleted data. The value is at least 1 as long as any such file
    /// remains.
    pub bytes_left: u64,
    /// The end of the log when the erasure began. If the log has since been truncated below that LSN, this is the
    /// current end.
    pub start_lsn: Lsn,
    /// When the erasure began, or last removed a segment with deleted data. Once `bytes_left` is 0, only fragments from
    /// this time or before can still have such data in the redo journal.
    pub last_erased_at: Monotonic,
}

impl Erasure {
    fn may_be_reused(&self, sequence: u64) -> bool {
        sequence < self.fresh_from && !is_planted(Bug::ErasureSkipsReusedFiles)
    }

    fn is_tainted(&self, sealed: &SealedSegment, partitions: &Partitions) -> bool {
        let is_deleted = |id| partitions.get(id).is_some_and(|partition| partition.deleted);
        // `replaces_through` is set if the cleaner wrote the segment. Such a file is always new, so the only deleted
        // data in it can be batches of a deleted partition.
        sealed.replaces_through.is_none() && self.may_be_reused(sealed.sequence)
            || sealed.parts.iter().any(|part| is_deleted(part.partition))
    }

    pub fn is_active_tainted(&self, active: &ActiveSegment, partitions: &Partitions) -> bool {
        let mut deleted = partitions.list.iter().filter(|partition| partition.deleted);
        self.may_be_reused(active.sequence)
            || deleted.any(|partition| active.active_part(partition).is_some())
    }

    /// True if the cleaner should rewrite this segment now.
    pub fn is_due(&self, sealed: &SealedSegment, partitions: &Partitions, now: Monotonic) -> bool {
        now >= self.resume_at && self.is_tainted(sealed, partitions)
    }

    /// Called when a segment is taken out of the log.
    pub fn on_segment_removed(
        &mut self,
        sealed: &SealedSegment,
        partitions: &Partitions,
        now: Monotonic,
    ) {
        if self.is_tainted(sealed, partitions) {
            self.last_erased_at = now;
        }
    }

    /// Called when a rewrite of `bytes` starts. Delays the next rewrite according to the rate limit.
    pub fn on_rewrite(&mut self, bytes: u64, now: Monotonic) {
        self.resume_at =
            now + Nanos::from_millis(bytes.saturating_mul(1_000) / self.bytes_per_second.max(1));
    }
}

impl Cleaner {
    /// Starts an erasure, replacing any earlier one. `start_lsn` is the end of the log.
    pub fn begin_erasure(
        &mut self,
        number: u64,
        bytes_per_second: u64,
        segments: &Segments,
        start_lsn: Lsn,
        now: Monotonic,
    ) {
        // If an erasure is already running, keep its `fresh_from`, because no file has been reused since that erasure
        // started.
        let fresh_from =
            self.erasure.map_or(segments.next_sequence(), |running| running.fresh_from);
        self.erasure = Some(Erasure {
            number,
            fresh_from,
            start_lsn,
            bytes_per_second,
            resume_at: now,
            last_erased_at: now,
        });
    }

    pub fn erasure_number(&self) -> Option<u64> {
        self.erasure.map(|erasure| erasure.number)
    }

    pub fn set_erasure_rate(&mut self, bytes_per_second: u64) {
        if let Some(erasure) = &mut self.erasure {
            erasure.bytes_per_second = bytes_per_second;
        }
    }

    pub fn end_erasure(&mut self) {
        self.erasure = None;
    }

    /// Returns `None` if there is no erasure or the log has failed.
    pub fn erasure_state(
        &self,
        common: &Common,
        segments: &Segments,
        partitions: &Partitions,
        tail: &Tail,
    ) -> Option<ErasureState> {
        // A failed log may have left behind files that it no longer tracks.
        let erasure = self.erasure.filter(|_| common.failure.is_none())?;
        let tainted =
            segments.sealed().iter().filter(|sealed| erasure.is_tainted(sealed, partitions));
        let active_bytes = match segments.active() {
            Some(active) if erasure.is_active_tainted(active, partitions) => active.position,
            Some(_) => 0,
            // Right after startup there is no active segment yet, so the cleaner has not run. Count one byte, so that
            // the erasure is reported as unfinished.
            None => 1,
        };
        let removes_spare = common.purposes().any(|purpose| {
            matches!(
                purpose,
                Purpose::CloseSpare(_) | Purpose::RemoveSpare | Purpose::SyncSpareRemoval
            )
        });
        let bytes_left = tainted.map(SealedSegment::written_bytes).sum::<u64>()
            + active_bytes
            + self.removals.bytes()
            + u64::from(removes_spare);
        Some(ErasureState {
            number: erasure.number,
            bytes_left,
            start_lsn: erasure.start_lsn.min(tail.next_lsn),
            last_erased_at: erasure.last_erased_at,
        })
    }
}
