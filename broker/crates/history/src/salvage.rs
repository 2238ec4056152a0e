//! Saves the intact batches of a pack that is cut or damaged. Every entry has its own checksums.

use bytes::Bytes;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_protocol::entry::{ENTRY_ALIGNMENT, EntryHeader};
use corelog_protocol::ids::PartitionId;

use crate::{Bucket, Extent, LaneFolder, ObjectKind, PackRef, entries};

impl PackRef {
    /// Returns the intact entries of each extent, in the order of their offsets. A missing pack has none.
    ///
    /// # Errors
    /// The bucket fails.
    pub async fn salvage(
        &self,
        bucket: &Bucket,
        folder: LaneFolder,
        extents: &[(PartitionId, Extent)],
    ) -> Result<Vec<Vec<(EntryHeader, Bytes)>>, BucketError> {
        let content = match bucket.get(&folder.name(self.object.id, ObjectKind::Pack), None).await {
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
            read => read.unwrap_or_default(),
        };

        let intact_in = |(partition, extent): &(PartitionId, Extent)| {
            let mut intact = Vec::new();
            let mut next = extent.first;
            let mut position = extent.position as usize;
            let end = content.len().min(position + extent.bytes as usize);

            while position < end {
                // Behind a damaged header, the next one may be at any aligned position.
                let Some((header, entry)) = entries(&content[position..end]).next() else {
                    position += ENTRY_ALIGNMENT;
                    continue;
                };
                position += entry.len();

                let own =
                    Extent { first: header.base_offset, next: header.next_offset(), ..*extent };
                let is_in_place = next <= own.first && own.next <= extent.next;
                if is_in_place && self.has_entries(folder.lane, *partition, &own, entry) {
                    intact.push((header, content.slice_ref(entry)));
                    next = own.next;
                }
            }
            intact
        };
        Ok(extents.iter().map(intact_in).collect())
    }
}
