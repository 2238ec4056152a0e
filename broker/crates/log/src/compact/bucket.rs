//! Keeps compaction from getting ahead of the uploads to the bucket, for both the remote log and the backup.

use std::sync::Arc;

use corelog_protocol::ids::Offset;

use crate::format::tier::TierImage;
use crate::format::transactions::StoredRange;
use crate::state::partitions::Partition;

/// The tombstones and aborted ranges that the cleaner must keep for tiered storage.
///
/// Uploaded records stay in the bucket even after the cleaner has removed them locally. The bucket therefore also needs
/// the tombstones and aborted ranges that apply to those records, so the cleaner keeps those tombstones and ranges a
/// little longer.
#[derive(Debug)]
pub struct BucketNeeds {
    /// The bucket's contents, as the next lane checkpoint will list them. `None` if the lane has never had a bucket.
    pub image: Option<Arc<TierImage>>,
    /// Whether more uploads are expected.
    pub may_write: bool,
    /// Whether an upload has read batches that `image` does not list yet. No purge may complete while this is set.
    pub is_uploading: bool,
}

impl BucketNeeds {
    /// Whether the bucket has records of this transaction but not yet its marker. The aborted range is added to a
    /// catalog only when the marker is uploaded.
    pub fn needs_range(&self, range: &StoredRange) -> bool {
        let end =
            self.image.as_ref().map_or(Offset(0), |image| image.partition(range.partition).end);
        range.first < end && end <= range.last
    }

    /// Whether the partition's tombstones below this offset must be kept.
    pub fn needs_tombstones(&self, partition: &Partition, end: Offset) -> bool {
        let Some(image) = &self.image else { return false };
        let listed = image.partition(partition.id);

        // The remote log is never compacted, so it may still hold a value that one of these tombstones deletes.
        if listed.remote_log_end > partition.restorable_start() {
            return true;
        }

        // Keep the tombstones until they are backed up. If the backup had a value but not its tombstone, a restore
        // would bring the deleted key back (I30).
        let is_backed_up =
            listed.end.max(partition.restorable_start()) >= end && image.renewal.is_none();
        self.may_write && (self.is_uploading || !is_backed_up)
    }
}
