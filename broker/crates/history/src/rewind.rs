//! After a loss of objects, the disks may have the last copy of records that the history still lists. A *rewind* takes all
//! records that are on the disks off the history, so that the lane uploads them again before it evicts them.
//!
//! Only catalogs are written. Their packs may keep bytes that no extent lists, until a repack removes those.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::catalog::Part;
use crate::{Catalog, CatalogRef, LogStarts, StoredPack, Table, Upload};

/// Returns the offset behind each partition's last batch in the shortened history.
///
/// That offset lies behind the local start if an intact extent spans it. A partition without a batch is left out.
///
/// # Errors
/// A catalog is missing or damaged although its loss is not accepted, or the bucket fails.
pub async fn rewind(
    upload: &mut Upload,
    history: &mut Vec<CatalogRef>,
    starts: &LogStarts,
    local_start: impl Fn(PartitionId) -> Offset,
) -> Result<BTreeMap<PartitionId, Offset>, BucketError> {
    let bucket = upload.bucket.clone();
    let has_local_records = |part: &Part| {
        part.next > local_start(part.partition) && !starts.is_dead(part.partition, part.next)
    };

    // The ends of the partitions only grow, so the catalogs to change are the last ones.
    let mut changing = Vec::new();
    let mut previous_parts = Vec::new();
    while let Some(last) = history.last() {
        let table = Table::load(&bucket, upload.folder, last).await?;
        if !table.parts.iter().any(has_local_records) {
            previous_parts = table.parts;
            break;
        }
        changing.extend(history.pop());
    }

    for stored in changing.iter().rev() {
        let old = Catalog::load(&bucket, upload.folder, stored).await?;
        let mut new = Catalog::after(previous_parts.into_iter(), starts);
        for (&pack, mut extents) in old.packs().iter().zip(old.extents_by_pack()) {
            extents.retain(|(partition, extent)| {
                extent.first < local_start(*partition) && !starts.is_dead(*partition, extent.next)
            });
            if !extents.is_empty() && !bucket.is_lost(pack.object) {
                new.add(StoredPack { pack, extents });
            }
        }

        previous_parts = new.parts().collect();
        for part in &previous_parts {
            new.add_aborted(part.partition, old.aborted(part.partition));
        }
        if !new.packs().is_empty() {
            history.push(upload.put_catalog(&new).await?);
        }
    }
    Ok(previous_parts.iter().map(|part| (part.partition, part.next)).collect())
}
