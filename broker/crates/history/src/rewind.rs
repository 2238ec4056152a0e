//! After a loss of objects, the disks may have the last copy of records that the history still lists. A *rewind* takes the
//! local records off the history, from the first damaged catalog on. The lane uploads them again before it evicts them.
//!
//! Only catalogs are written. Their packs may keep bytes that no extent lists, until a repack removes those.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::{Catalog, CatalogRef, LogStarts, ObjectRef, Root, StoredPack, Table, Upload};

/// A history after its rewind.
#[derive(Debug)]
pub struct Rewound {
    pub history: Vec<CatalogRef>,
    /// The offset behind each partition's last batch. A partition without a batch is left out.
    pub ends: BTreeMap<PartitionId, Offset>,
}

/// Rewinds the history of this root. One that has lost no local records keeps all its other catalogs as they are.
///
/// # Errors
/// An index is missing or damaged although its loss is not accepted, or the bucket fails.
pub async fn rewind(
    upload: &mut Upload,
    root: Option<ObjectRef>,
    starts: &LogStarts,
    local_start: impl Fn(PartitionId) -> Offset,
) -> Result<Rewound, BucketError> {
    let bucket = upload.bucket.clone();
    let is_local = |partition, end| end > local_start(partition) && !starts.is_dead(partition, end);

    // The search needs the places of the lost catalogs, which a root usually hides.
    let root = root.filter(|root| !bucket.is_lost(*root));
    let mut history = Root::load(&bucket.without(&[]), upload.folder, root).await?.history;
    let changing = history.split_off(first_damaged(upload, &history, is_local).await?);
    history.retain(|stored| !bucket.is_lost(stored.object));

    let mut previous_parts = match history.last() {
        Some(last) => Table::load(&bucket, upload.folder, last).await?.parts,
        None => Vec::new(),
    };
    for stored in changing.iter().filter(|stored| !bucket.is_lost(stored.object)) {
        let old = Catalog::load(&bucket, upload.folder, stored).await?;
        let mut new = Catalog::after(previous_parts.into_iter(), starts);
        for (&pack, mut extents) in old.packs().iter().zip(old.extents_by_pack()) {
            // Evicted records stay listed also in a lost pack, since most of a corrupt one is readable.
            extents.retain(|&(partition, extent)| {
                let has_evicted = extent.first < local_start(partition)
                    && !starts.is_dead(partition, extent.next);
                has_evicted && !(bucket.is_lost(pack.object) && is_local(partition, extent.next))
            });
            if !extents.is_empty() {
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

    let ends = previous_parts.iter().map(|part| (part.partition, part.next)).collect();
    Ok(Rewound { history, ends })
}

/// Index of the first catalog that may have lost a local record, or the length of the history.
/// `is_local`: whether the disks have the record in front of this offset.
async fn first_damaged(
    Upload { bucket, folder, .. }: &Upload,
    history: &[CatalogRef],
    is_local: impl Fn(PartitionId, Offset) -> bool,
) -> Result<usize, BucketError> {
    let mut first = history.len();
    for (at, stored) in history.iter().enumerate().rev() {
        if bucket.is_lost(stored.object) {
            first = at;
            continue;
        }

        // The ends of the partitions only grow, so no earlier catalog has a local record either.
        let table = Table::load(bucket, *folder, stored).await?;
        if !table.parts.iter().any(|part| is_local(part.partition, part.next)) {
            break;
        }

        if table.packs.iter().any(|pack| bucket.is_lost(pack.object)) {
            let catalog = Catalog::load(bucket, *folder, stored).await?;
            let packs = catalog.packs().iter().zip(catalog.extents_by_pack());
            let lost = packs.filter(|(pack, _)| bucket.is_lost(pack.object));
            let mut extents = lost.flat_map(|(_, extents)| extents);
            if extents.any(|(partition, extent)| is_local(partition, extent.next)) {
                first = at;
            }
        }
    }
    Ok(first)
}
