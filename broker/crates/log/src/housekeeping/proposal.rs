//! Collects the decisions for the leader's next lane checkpoint. A proposal changes no state, so it is simply dropped
//! if it is not needed or does not fit.
//!
//! The decisions are the compaction offsets, up to which replicas may compact each partition, and the tiering state,
//! which records what is uploaded. A segment is uncovered if it extends beyond the latest lane checkpoint.

use corelog_base::io::time::Monotonic;

use crate::compact::{BucketNeeds, CyclePlanner, move_compaction_offsets};
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::CompactionOffset;
use crate::state::clock::IDLE_MS_MAX;
use crate::step::Common;
use crate::tier::{LogView, NextImage, Uploader, next_tier_image};

pub struct Proposal {
    compaction_offsets: Vec<CompactionOffset>,
    /// Includes the next tiering state.
    bucket: BucketNeeds,
    /// The lane's time, in ms since the Unix epoch.
    time: i64,
    /// See [`NextImage`].
    pub awaits_root_check: bool,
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
        let NextImage { image, awaits_root_check } =
            next_tier_image(uploader, common, log, time, now);
        let bucket = BucketNeeds {
            image,
            // Missing bucket access counts as writable, because a lane that has tiering state is then running on
            // outdated metadata, and uploads may resume. Access without a generation is read-only.
            may_write: config.bucket.as_ref().is_none_or(|access| access.generation.is_some()),
            is_uploading: uploader.is_uploading(),
        };

        let LogView { compactor, tail, partitions, .. } = log;
        let planner = CyclePlanner { config, compactor, tail, bucket: &bucket, time, now };
        Self {
            compaction_offsets: planner.next_compaction_offsets(partitions),
            bucket,
            time,
            awaits_root_check,
        }
    }

    /// Whether the lane checkpoint would decide something, or let a cleaner go further.
    pub fn is_needed(&self, log: LogView<'_>, uploader: &Uploader) -> bool {
        let last = &log.tail.housekeeping;
        if self.compaction_offsets != last.compactions || self.bucket.image != last.tier {
            return true;
        }

        let mut uncovered =
            log.segments.sealed().iter().filter(|sealed| sealed.end_lsn > last.cleanable_end());
        if log.segments.preparer.is_full() {
            // On a full disk the entry uses the disk reserve, so it is only worthwhile if it frees space.
            return uncovered.any(|sealed| {
                sealed.expired_bytes > 0 || 2 * sealed.batch_bytes <= sealed.file_bytes
            });
        }

        // An erasure rewrites all segments that may contain deleted data. Each replica seals its last such segment at a
        // different time, and then needs a checkpoint to cover it, so the leader keeps appending checkpoints. That
        // stops once the erasure is only waiting for old restore points to expire (`has_erased`). This takes days,
        // during which the checkpoints for new restore points are enough.
        let is_erasing =
            log.cleaner.erasure_number().is_some_and(|number| !uploader.has_erased(log, number));
        // After a restart, a very old last entry would look like a clock jump.
        let is_long_idle = self.time.saturating_sub(log.tail.append_time) >= IDLE_MS_MAX;
        uncovered.next().is_some() || is_erasing || is_long_idle
    }

    pub(super) fn apply_to(self, image: &mut CheckpointImage) {
        move_compaction_offsets(image, self.compaction_offsets, &self.bucket);
        image.housekeeping.tier = self.bucket.image;
    }
}
