//! Salvages the intact batches of a truncated or damaged pack, using the checksums that every entry carries.

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::PartitionId;

use crate::damage::read_remains;
use crate::{Bucket, Extent, LaneFolder, PackRef, intact_entries};

impl PackRef {
    /// Returns the intact entries of each extent, in offset order. A missing pack yields no entries.
    ///
    /// # Errors
    /// A bucket request fails.
    pub async fn salvage(
        &self,
        bucket: &Bucket,
        folder: LaneFolder,
        extents: &[(PartitionId, Extent)],
    ) -> Result<Vec<Vec<(EntryHeader, Bytes)>>, BucketError> {
        let content = read_remains(bucket, folder, self.object.id).await?;
        let intact_in = |(partition, extent): &(PartitionId, Extent)| {
            self.intact_in(folder, *partition, extent, &content)
        };
        Ok(extents.iter().map(intact_in).collect())
    }

    /// Returns the intact entries of one extent, given the pack's content.
    pub(crate) fn intact_in(
        &self,
        folder: LaneFolder,
        partition: PartitionId,
        extent: &Extent,
        content: &Bytes,
    ) -> Vec<(EntryHeader, Bytes)> {
        let from_start = content.get(extent.position as usize..).unwrap_or_default();
        let mut intact = Vec::new();
        let mut next = extent.first;

        for entry in intact_entries(from_start.get(..extent.bytes as usize).unwrap_or(from_start)) {
            let header = entry.header;
            // If the extent was trimmed, its first offset may be in the middle of its first batch.
            let follows =
                header.next_offset() > next && (intact.is_empty() || header.base_offset >= next);
            if follows
                && header.next_offset() <= extent.next
                && self.may_have(folder.lane, partition, &header)
            {
                intact.push((header, content.slice_ref(entry.bytes)));
                next = header.next_offset();
            }
        }
        intact
    }
}
