//! Gathers the decisions for the leader's next lane checkpoint. A proposal changes no state, so one
//! that is not needed, or finds no room, is simply dropped.
//!
//! The decisions are the *points*, up to which replicas may compact each partition, and the *image*
//! of the bucket, which says what is uploaded. A segment is *uncovered* if it reaches beyond the
//! latest lane checkpoint, and *tainted* if it may have bytes of deleted topics.

use corelog_base::io::time::Monotonic;

use crate::compact::{BucketNeeds, RoundPlanner, move_points};
use crate::format::checkpoint::CheckpointImage;
use crate::format::upkeep::CompactionPoint;
use crate::state::clock::IDLE_MS_MAX;
use crate::step::Common;
use crate::tier::{LogView, NextImage, Uploader, next_tier_image};

pub struct Proposal {
    points: Vec<CompactionPoint>,
    /// Includes the next image of the bucket.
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
        // The bucket comes first, since compaction must keep what that still lacks.
        let config = &common.config;
        let NextImage { image, awaits_root_check } =
            next_tier_image(uploader, common, log, time, now);
        let bucket = BucketNeeds {
            image,
            // Missing access to the bucket counts as writable: a lane that has an image then runs
            // on outdated metadata, and uploads may resume. Access without a generation is
            // read-only.
            may_write: config.bucket.as_ref().is_none_or(|access| access.generation.is_some()),
            is_uploading: uploader.is_uploading(),
        };

        let LogView { compactor, tail, partitions, .. } = log;
        let planner = RoundPlanner { config, compactor, tail, bucket: &bucket, time, now };
        Self { points: planner.next_points(partitions), bucket, time, awaits_root_check }
    }

    /// Whether the lane checkpoint would decide something, or let a cleaner go further.
    pub fn is_needed(&self, log: LogView<'_>, uploader: &Uploader) -> bool {
        let last = &log.tail.upkeep;
        if self.points != last.compactions || self.bucket.image != last.tier {
            return true;
        }

        let mut uncovered =
            log.segments.sealed().iter().filter(|sealed| sealed.end_lsn > last.cleanable_end());
        if log.segments.preparer.is_full() {
            // On a full disk the entry takes reserved space, so it has to free some.
            return uncovered.any(|sealed| {
                sealed.expired_bytes > 0 || 2 * sealed.batch_bytes <= sealed.file_bytes
            });
        }

        // An erasure rewrites all tainted segments. Each replica seals its last one at a time of
        // its own, and then needs a checkpoint to cover it, so the leader keeps appending them.
        // That stops once the erasure only waits for old restore points to expire (`has_erased`).
        // This takes days, in which the checkpoints of new restore points are enough.
        let is_erasing =
            log.cleaner.erasure_number().is_some_and(|number| !uploader.has_erased(log, number));
        // After a restart, a very old last entry would look like a jump of the clock.
        let is_long_idle = self.time.saturating_sub(log.tail.append_time) >= IDLE_MS_MAX;
        uncovered.next().is_some() || is_erasing || is_long_idle
    }

    pub(super) fn apply_to(self, image: &mut CheckpointImage) {
        move_points(image, self.points, &self.bucket);
        image.upkeep.tier = self.bucket.image;
    }
}
