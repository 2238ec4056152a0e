//! Reads records back from the bucket before they are evicted, so that the disks never drop the last intact copy.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::catalog::Part;
use crate::{Catalog, Extent, Root, Table, Upload};

/// A range of offsets in each of some partitions.
pub type OffsetRanges = BTreeMap<PartitionId, Range<Offset>>;

impl Upload {
    /// Reads and verifies everything that a consumer of these offsets would need: the catalogs, and the extents in the
    /// packs. Stops after the pack with which it has read `bytes_max`.
    ///
    /// Returns the verified prefix of each range, which may be empty.
    ///
    /// # Errors
    /// An object is missing or damaged, or a bucket request fails.
    pub async fn read_back(
        &self,
        root: &Root,
        wanted: OffsetRanges,
        bytes_max: u64,
    ) -> Result<OffsetRanges, BucketError> {
        let Self { bucket, folder, .. } = self;
        let mut unread = wanted.clone();
        let mut read_bytes = 0;

        for stored in &root.remote_log[self.first_catalog_with(root, &wanted).await?..] {
            let catalog = Catalog::load(bucket, *folder, stored).await?;
            for (pack, mut extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
                extents.retain(|(partition, extent)| {
                    unread.get(partition).is_some_and(|range| overlaps(extent, range))
                });
                pack.read_all(bucket, *folder, &extents, drop).await?;

                for (partition, extent) in extents {
                    read_bytes += u64::from(extent.bytes);
                    unread.entry(partition).and_modify(|range| range.start = extent.next);
                }
                if read_bytes >= bytes_max {
                    return Ok(without(wanted, &unread));
                }
            }

            for part in catalog.parts() {
                if unread.get(&part.partition).is_some_and(|range| range.end <= part.next) {
                    unread.remove(&part.partition);
                }
            }
            if unread.is_empty() {
                break;
            }
        }
        // Offsets that no catalog lists have no batch: they were compacted away before the upload, or lost on disk.
        Ok(wanted)
    }

    /// Binary-searches the remote log for the first catalog that reaches into one of the ranges.
    async fn first_catalog_with(
        &self,
        root: &Root,
        ranges: &OffsetRanges,
    ) -> Result<usize, BucketError> {
        let has_reached =
            |part: &Part| ranges.get(&part.partition).is_some_and(|range| part.next > range.start);

        let mut candidates = 0..root.remote_log.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let table = Table::load(&self.bucket, self.folder, &root.remote_log[middle]).await?;
            if table.parts.iter().any(has_reached) {
                candidates.end = middle;
            } else {
                candidates.start = middle + 1;
            }
        }
        Ok(candidates.start)
    }
}

fn overlaps(extent: &Extent, range: &Range<Offset>) -> bool {
    extent.first < range.end && range.start < extent.next
}

/// Cuts each range off where its unread part begins.
fn without(mut ranges: OffsetRanges, unread: &OffsetRanges) -> OffsetRanges {
    for (partition, rest) in unread {
        ranges.entry(*partition).and_modify(|range| range.end = range.end.min(rest.start));
    }
    ranges
}
