//! Collects the decisions for the leader's next lane checkpoint. A proposal changes no state, so it is simply dropped
//! if it is not needed or does not fit.
//!
//! There are two kinds of decision. The compaction offsets say how far replicas may compact each partition, and the
//! tiering state records what is uploaded. A segment is uncovered if it extends beyond the latest lane checkpoint.

use std::sync::Arc;

use corelog_base::io::time::Monotonic;

use crate::compact::{BucketNeeds, CyclePlanner, move_compaction_offsets};
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::CompactionOffset;
use crate::state::clock::IDLE_MS_MAX;
use crate::step::Common;
use crate::tier::{FreedEarly, LogView, NextStarts, Uploader, next_starts};

pub struct Proposal {
    compactions: Vec<CompactionOffset>,
    /// The tiered storage inputs for compaction, which include the next tiering state.
    bucket: BucketNeeds,
    /// The lane's time, in ms since the Unix epoch.
    time: i64,
    /// Trimmed records that this checkpoint frees although no restore point has them.
    pub freed_early: Option<FreedEarly>,
}

impl Proposal {
    pub fn new(
        common: &Common,
        log: LogView<'_>,
        uploader: &Uploader,
        time: i64,
        now: Monotonic,
    ) -> Self {
        // Tiering is decided first, since compaction must keep whatever the bucket still lacks.
        let config = &common.config;
        let NextStarts { starts, freed_early } = next_starts(uploader, common, log, now);
        let mut image = uploader.proposed().or(log.tail.housekeeping.tier.as_ref()).cloned();
        if let Some(image) = image.as_mut().filter(|image| image.restorable_starts != starts) {
            Arc::make_mut(image).restorable_starts = starts;
        }
        let bucket = BucketNeeds {
            image,
            // If a lane has tiering state but its config has no bucket access, the lane is merely running on outdated
            // metadata. So assume that uploads may resume. Access without a generation is read-only.
            may_write: config.bucket.as_ref().is_none_or(|access| access.generation.is_some()),
            is_uploading: uploader.is_uploading(),
        };

        let LogView { compactor, tail, partitions, .. } = log;
        let planner = CyclePlanner { config, compactor, tail, bucket: &bucket, time, now };
        Self { compactions: planner.next_compaction_offsets(partitions), bucket, time, freed_early }
    }

    /// Whether the lane checkpoint would record a new decision, or allow the replicas to clean more segments.
    pub fn is_needed(&self, log: LogView<'_>, uploader: &Uploader) -> bool {
        let last = &log.tail.housekeeping;
        if self.compactions != last.compactions || self.bucket.image != last.tier {
            return true;
        }

        let mut uncovered =
            log.segments.sealed().iter().filter(|sealed| sealed.end_lsn > last.cleanable_end());
        if log.segments.preparer.is_full() {
            // On a full disk the checkpoint itself uses the disk reserve, so append it only if it lets the cleaner free
            // space.
            return uncovered.any(|sealed| {
                sealed.expired_bytes > 0 || 2 * sealed.batch_bytes <= sealed.file_bytes
            });
        }

        // Keep appending checkpoints during an erasure. Each replica must rewrite all segments that may contain deleted
        // data, but a segment can be rewritten only once a lane checkpoint follows it in the log. The replicas seal
        // their last such segment at different times, so one checkpoint is not enough.
        //
        // Stop once the erasure is only waiting for old restore points to expire (`has_erased`). That wait takes days.
        // In the meantime, the checkpoints that are appended for new restore points are enough.
        let is_erasing =
            log.cleaner.erasure_number().is_some_and(|number| !uploader.has_erased(log, number));
        // An idle lane needs an occasional entry, because after a restart a very old last entry would be mistaken for a
        // clock jump.
        let is_long_idle = self.time.saturating_sub(log.tail.append_time) >= IDLE_MS_MAX;
        uncovered.next().is_some() || is_erasing || is_long_idle
    }

    pub(super) fn apply_to(self, image: &mut CheckpointImage) {
        move_compaction_offsets(image, self.compactions, &self.bucket);
        image.housekeeping.tier = self.bucket.image;
    }
}
