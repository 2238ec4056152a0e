//! Erasure: removes the bytes of deleted topics from all files of the log, whether or not that frees space.
//!
//! A segment is *tainted* if it has batches of a deleted partition, or if it may be a reused file with old bytes behind its
//! commits. The cleaner rewrites tainted segments into new files, and no file is reused meanwhile. A rewritten segment is
//! recognized after a restart, so an interrupted erasure goes on.

use corelog_base::io::disk::DiskOrder;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

use crate::Log;
use crate::format::name;
use crate::state::partitions::Partitions;
use crate::step::{Io, LogFailure, Purpose};
use crate::store::segment::SealedSegment;

/// An erasure in progress.
#[derive(Clone, Copy, Debug)]
pub struct Erasure {
    number: u64,
    /// Segments from this sequence on are new files.
    fresh_from: u64,
    start_lsn: Lsn,
    bytes_per_second: u64,
    /// Earliest start of the next rewrite.
    resume_at: Monotonic,
}

/// How far an erasure is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ErasureState {
    pub number: u64,
    /// Size of the files that may still have erased bytes. At least 1 until the last of them is gone.
    pub bytes_left: u64,
    /// End of the log when the erasure began, or its present end if it was truncated below that.
    pub start_lsn: Lsn,
}

impl Erasure {
    pub fn number(&self) -> u64 {
        self.number
    }

    fn may_be_reused(&self, sequence: u64) -> bool {
        sequence < self.fresh_from && !is_planted(Bug::ErasureSkipsReusedFiles)
    }

    fn is_tainted(&self, sealed: &SealedSegment, partitions: &Partitions) -> bool {
        let is_deleted = |id| partitions.get(id).is_some_and(|partition| partition.deleted);
        sealed.replaces_through.is_none() && self.may_be_reused(sealed.sequence)
            || sealed.parts.iter().any(|part| is_deleted(part.partition))
    }

    /// True if the cleaner should rewrite this segment now.
    pub fn is_due(&self, sealed: &SealedSegment, partitions: &Partitions, now: Monotonic) -> bool {
        now >= self.resume_at && self.is_tainted(sealed, partitions)
    }

    /// A rewrite of so many bytes begins. The next one waits until the rate allows it.
    pub fn on_rewrite(&mut self, bytes: u64, now: Monotonic) {
        self.resume_at =
            now + Nanos::from_millis(bytes.saturating_mul(1_000) / self.bytes_per_second.max(1));
    }
}

impl Log {
    /// Begins, goes on with, or ends (`None`) an erasure. The deleted partitions must be known to the log by then.
    pub fn set_erasure(&mut self, io: &mut Io<'_>, number: Option<u64>, bytes_per_second: u64) {
        let erasure = &mut self.cleaner.erasure;
        match (number, erasure.as_mut()) {
            (None, _) => *erasure = None,
            (Some(number), Some(running)) if running.number == number => {
                running.bytes_per_second = bytes_per_second
            }
            (Some(number), running)
                if self.lifecycle.is_recovered() && self.common.failure.is_none() =>
            {
                // No file has been reused since a running erasure began.
                let fresh_from =
                    running.map_or(self.segments.next_sequence(), |erasure| erasure.fresh_from);
                let (start_lsn, resume_at) = (self.tail.next_lsn, io.now.monotonic);
                *erasure =
                    Some(Erasure { number, fresh_from, start_lsn, bytes_per_second, resume_at });
                for spare in self.segments.preparer.take_spares(Monotonic::NEVER) {
                    self.common.discard_spare(io, spare);
                }
            }
            (Some(_), _) => {}
        }
    }

    /// `None` without an erasure, and if the log has failed.
    pub fn erasure_state(&self) -> Option<ErasureState> {
        let cleaner = &self.cleaner;
        // A failed log may have left files behind that it no longer knows.
        let erasure = cleaner.erasure.filter(|_| self.common.failure.is_none())?;
        let tainted = self
            .segments
            .sealed()
            .iter()
            .filter(|sealed| erasure.is_tainted(sealed, &self.partitions));
        let active_bytes = match self.segments.active() {
            Some(active) if self.is_active_tainted() => active.position,
            Some(_) => 0,
            // The first segment of this start is not begun yet, so the cleaner has not run.
            None => 1,
        };
        let removes_spare = self.common.purposes().any(|purpose| {
            matches!(
                purpose,
                Purpose::CloseSpare(_) | Purpose::RemoveSpare | Purpose::SyncSpareRemoval
            )
        });
        let bytes_left = tainted.map(SealedSegment::written_bytes).sum::<u64>()
            + active_bytes
            + cleaner.removals.bytes()
            + u64::from(removes_spare);
        Some(ErasureState {
            number: erasure.number,
            bytes_left,
            start_lsn: erasure.start_lsn.min(self.tail.next_lsn),
        })
    }

    /// A spare file was removed, or that was made durable. Only an erasure depends on either: a power cut must not bring
    /// the file back after the erasure's end.
    pub(crate) fn on_spare_removal_step(
        &mut self,
        io: &mut Io<'_>,
        step: Purpose,
        has_failed: bool,
    ) {
        if self.cleaner.erasure.is_none() {
            return;
        }
        if has_failed {
            self.common.fail(LogFailure::Write);
        } else if matches!(step, Purpose::RemoveSpare) {
            let place = name::folder(self.common.config.directory, self.common.config.lane);
            self.common.order(io, Purpose::SyncSpareRemoval, DiskOrder::SyncFolder { place });
        }
    }

    /// True if an erasure needs the active segment to be sealed.
    pub(crate) fn is_active_tainted(&self) -> bool {
        let (Some(erasure), Some(active)) = (&self.cleaner.erasure, self.segments.active()) else {
            return false;
        };
        let mut deleted = self.partitions.list.iter().filter(|partition| partition.deleted);
        erasure.may_be_reused(active.sequence)
            || deleted.any(|partition| active.active_part(partition).is_some())
    }
}
