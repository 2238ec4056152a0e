//! Eviction: the leader moves local starts in a lane checkpoint, and the cleaner of each replica frees the space as it
//! does below a log start. A record leaves the disks only when a committed root lists it (I27).

use std::sync::Arc;

use corelog_base::io::bucket::BucketErrorKind;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::{Tiering, UploadFailure, rewind};
use crate::Log;
use crate::format::tier::TierImage;
use crate::format::transactions::StoredRange;
use crate::state::partitions::Partition;

/// The tombstones and aborted ranges that the cleaner must leave for the bucket.
///
/// The bucket keeps records that the cleaner removes later. So it must also get the tombstones that delete them, and the
/// ranges that abort them. Both simply stay a little longer.
#[derive(Clone, Copy, Debug)]
pub struct BucketNeeds<'a> {
    /// The bucket's contents, as the next lane checkpoint will list them.
    image: Option<&'a TierImage>,
    may_write: bool,
    /// An upload has read batches that `image` does not list yet.
    is_uploading: bool,
}

impl BucketNeeds<'_> {
    /// While this holds, no purge may end.
    pub fn is_uploading(&self) -> bool {
        self.is_uploading
    }

    /// Whether the bucket has records of this transaction, and not yet its marker. A catalog gets the range with the marker.
    pub fn needs_range(&self, range: &StoredRange) -> bool {
        let end = self.image.map_or(Offset(0), |image| image.partition(range.partition).end);
        range.first < end && end <= range.last
    }

    /// Whether the tombstones of a partition below this offset must stay.
    pub fn needs_tombstones(&self, partition: &Partition, end: Offset) -> bool {
        let Some(image) = self.image else { return false };
        let listed = image.partition(partition.id);

        // The history is never compacted, so it may have any older value.
        if listed.history_end > partition.log_start {
            return true;
        }
        let is_backed_up = listed.end.max(partition.log_start) >= end && image.renewal.is_none();
        self.may_write && (self.is_uploading || !is_backed_up)
    }
}

impl Log {
    pub(crate) fn bucket_needs<'a>(&self, image: Option<&'a TierImage>) -> BucketNeeds<'a> {
        let access = self.common.config.bucket.as_ref();
        BucketNeeds {
            image,
            // A lane with an image and no access runs on metadata that is out of date.
            may_write: access.is_none_or(|access| access.generation.is_some()),
            is_uploading: self.tier.uploader.is_uploading(),
        }
    }

    /// The image for the leader's next lane checkpoint: with the result of an upload, and with new local starts.
    /// `time` is the lane's time.
    pub(crate) fn next_tier_image(&self, time: i64) -> Option<Arc<TierImage>> {
        let uploader = &self.tier.uploader;
        let mut image = uploader.proposed().or(self.tail.upkeep.tier.as_ref()).cloned()?;

        // An upload in progress has a copy of the image, which would take the local starts back.
        // An upload that has found an object missing or damaged casts doubt on the root. Neither case allows eviction.
        let is_root_in_doubt = matches!(
            uploader.failure(),
            Some(UploadFailure::Bucket(error)) if error.kind != BucketErrorKind::Unavailable
        );
        let access = self
            .common
            .config
            .bucket
            .as_ref()
            .filter(|access| access.may_evict && access.founder == image.founder)
            .filter(|access| !rewind::is_due(&image, access));
        let Some(access) = access.filter(|_| !uploader.is_uploading() && !is_root_in_doubt) else {
            return Some(image);
        };

        let forced_end = self.forced_eviction_end();
        for partition in self.partitions.list.iter().filter(|partition| !partition.deleted) {
            let Tiering::Evicted { age_ms, bytes } = partition.tiering else { continue };
            let listed = image.partition(partition.id);
            let limit = listed.history_end.min(self.tail.transactions.stable_end(partition));
            let start = listed.local_start.max(partition.log_start);
            if limit <= start {
                continue;
            }

            let cutoff = time.saturating_sub_unsigned(age_ms.unwrap_or(access.local_age_ms));
            let due = self.due_for_eviction(partition, cutoff, bytes, forced_end).min(limit);
            if due > start {
                let listed = Arc::make_mut(&mut image).partitions.entry(partition.id).or_default();
                listed.local_start = due;
                listed.history_end = listed.history_end.max(due);
                listed.end = listed.end.max(due);
            }
        }
        Some(image)
    }

    /// End of the partition's batches in the sealed segments that it need not keep.
    fn due_for_eviction(
        &self,
        partition: &Partition,
        cutoff: i64,
        kept_bytes: Option<u64>,
        forced_end: Lsn,
    ) -> Offset {
        let mut rest = partition.bytes.saturating_sub(partition.expiry.bytes);
        let mut end = Offset(0);

        for (sealed, part) in self.segments.parts_from(partition) {
            rest = rest.saturating_sub(part.bytes - part.expired_bytes);
            let is_due = part.time_max < cutoff
                || kept_bytes.is_some_and(|kept| rest >= kept)
                || sealed.end_lsn <= forced_end;
            if !is_due {
                break;
            }
            end = Offset(part.next);
        }
        end
    }

    /// Whether a disk of the lane is about to fill up. All lanes of a disk then evict, the largest ones first.
    pub(super) fn is_disk_low(&self) -> bool {
        let config = &self.common.config;
        let wanted = config.reserve_bytes + 2 * config.segment_bytes + self.stored_bytes() / 2;
        self.common.free_bytes.is_some_and(|free| free < wanted)
            || self.segments.preparer.is_full()
            || self.tier.is_follower_full
    }

    /// On a low disk: the end of the oldest quarter of the segments that have records to evict. Otherwise 0.
    fn forced_eviction_end(&self) -> Lsn {
        if !self.is_disk_low() {
            return Lsn(0);
        }
        let is_evictable = |id: PartitionId, next: u64| {
            self.partitions.get(id).is_some_and(|partition| {
                matches!(partition.tiering, Tiering::Evicted { .. })
                    && next > partition.expired_end()
            })
        };

        let sealed = self.segments.sealed().iter();
        let ends: Vec<Lsn> = sealed
            .filter(|sealed| {
                sealed.parts.iter().any(|part| is_evictable(part.partition, part.next))
            })
            .map(|sealed| sealed.end_lsn)
            .collect();
        ends.get(ends.len() / 4).copied().unwrap_or_default()
    }

    /// Takes over the local starts of the latest lane checkpoint. Reads obey them at once, since its root is stored.
    /// The cleaner waits until the entry at `lsn` is committed.
    pub(crate) fn on_tier_image(&mut self, lsn: Lsn) {
        let Some(image) = &self.tail.upkeep.tier else { return };

        for (id, listed) in &image.partitions {
            let Some(at) = self.partitions.find(*id) else { continue };
            let partition = &mut self.partitions.list[at as usize];
            if listed.local_start > partition.local_start_announced {
                partition.local_start_announced = listed.local_start;
                // A follower may have got gaps in place of all these batches.
                partition.next_offset = partition.next_offset.max(listed.local_start);
                self.tier.uncommitted_eviction = Some(lsn);
            }
        }
    }

    /// Applies the local starts of a recovered log. Like its log starts, they free nothing until all is committed.
    pub(crate) fn on_tier_recovered(&mut self) {
        self.on_tier_image(Lsn(0));
        self.commit_eviction(Lsn(u64::MAX));
    }

    /// All entries below `end` are committed. Returns whether local starts have moved.
    #[inline]
    pub(crate) fn commit_eviction(&mut self, end: Lsn) -> bool {
        if self.tier.uncommitted_eviction.take_if(|lsn| *lsn < end).is_none() {
            return false;
        }
        for partition in &mut self.partitions.list {
            partition.local_start = partition.local_start.max(partition.local_start_announced);
            partition.committed_end = partition.committed_end.max(partition.local_start_announced);
        }
        true
    }
}
