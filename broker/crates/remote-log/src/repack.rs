//! Reclaims the space of dead records anywhere in a lane's remote log.
//!
//! A catalog without live records is removed from the root, and a catalog that is at most half live is rewritten with
//! new packs. The remote log therefore takes at most about twice the size of its live data. All of a partition's bytes
//! in a catalog count as live until the partition's last record in that catalog is dead. So if all partitions have the
//! same retention, a catalog goes from live to dead at once, and is removed without any copying.

use std::ops::Range;

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::PartitionId;

use crate::damage::read_remains;
use crate::{
    Bucket, Catalog, CatalogRef, Extent, LaneFolder, LogStarts, PackBuilder, PackRef, StoredPack,
    Table, Upload, entries, try_join_all,
};

/// Maximum number of tables that one call examines in addition to the oldest ones. An erasure examines all tables.
const TABLES_MAX: usize = 8;
/// Bytes that are requested together and then processed in one step, unless a single extent is larger. At 30 ms per
/// request, this limits repacks, verifications and restores to 140 MB/s.
const STEP_BYTES: u32 = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Repacked {
    pub has_changed: bool,
    /// The catalog at which the next call resumes, or `None` if this call reached the end of the remote log.
    pub next: Option<usize>,
}

/// Drops dead catalogs and repacks at most one catalog. Examines the oldest catalogs, plus a few more starting at index
/// `from`. If `is_erasure` is set, a catalog also qualifies for repacking if it has any batch from a deleted partition.
///
/// # Errors
/// An object is missing or damaged, or a bucket request fails.
pub async fn repack(
    upload: &mut Upload,
    remote_log: &mut Vec<CatalogRef>,
    from: usize,
    starts: &LogStarts,
    is_erasure: bool,
    pack_bytes: usize,
) -> Result<Repacked, BucketError> {
    let (bucket, folder) = (upload.bucket.clone(), upload.folder);
    let count_before = remote_log.len();

    let mut at = from;
    while let Some(oldest) = remote_log.first()
        && live_bytes(&Table::load(&bucket, folder, oldest).await?, starts) == 0
    {
        remote_log.remove(0);
        at = at.saturating_sub(1);
    }

    let mut is_rewritten = false;
    for _ in 0..if is_erasure { usize::MAX } else { TABLES_MAX } {
        let Some(&catalog) = remote_log.get(at) else { break };
        let table = Table::load(&bucket, folder, &catalog).await?;
        let live_bytes = live_bytes(&table, starts);
        if live_bytes == 0 {
            remote_log.remove(at);
            continue;
        }

        // If one of the catalog's packs is lost, the recorded sizes cannot show whether the remains of that pack hold
        // deleted data. So an erasure always rewrites a catalog that has a lost pack.
        let has_lost_pack = table.packs.iter().any(|pack| bucket.is_given_up(pack.object));
        let is_erased =
            is_erasure && (has_lost_pack || may_have_deleted_bytes(&catalog, &table, starts));
        at += 1;
        if is_erased || 2 * live_bytes <= catalog.pack_bytes {
            remote_log[at - 1] = rewrite(upload, &catalog, starts, pack_bytes).await?;
            is_rewritten = true;
            break;
        }
    }

    let has_changed = is_rewritten || remote_log.len() < count_before;
    Ok(Repacked { has_changed, next: (at < remote_log.len()).then_some(at) })
}

/// Whether the catalog's packs may contain data of deleted partitions. This compares sizes instead of looking for
/// deleted partitions in the table, because after a repair a pack may also contain bytes that the table does not
/// attribute to any partition.
fn may_have_deleted_bytes(catalog: &CatalogRef, table: &Table, starts: &LogStarts) -> bool {
    let existing = table.parts.iter().filter(|part| !starts.is_deleted(part.partition));
    existing.fold(0u64, |sum, part| sum.saturating_add(part.bytes)) < catalog.pack_bytes
}

fn live_bytes(table: &Table, starts: &LogStarts) -> u64 {
    let live = table.parts.iter().filter(|part| !starts.is_dead(part.partition, part.next));
    live.fold(0u64, |sum, part| sum.saturating_add(part.bytes)).min(1 << 62)
}

async fn rewrite(
    upload: &mut Upload,
    stored: &CatalogRef,
    starts: &LogStarts,
    pack_bytes: usize,
) -> Result<CatalogRef, BucketError> {
    let (bucket, folder) = (upload.bucket.clone(), upload.folder);
    let old = Catalog::load(&bucket, folder, stored).await?;
    let mut new = old.replacement(starts);
    let live: Vec<PartitionId> = new.parts().map(|part| part.partition).collect();

    // A new pack ends only where an old one ends, so the new catalog has no more packs than the old one.
    let mut builder = PackBuilder::default();
    for (pack, mut extents) in old.packs().iter().zip(old.extents_by_pack()) {
        extents.retain(|(partition, _)| live.binary_search(partition).is_ok());
        let copy =
            |bytes: Bytes| entries(&bytes).for_each(|(header, entry)| builder.push(&header, entry));
        if bucket.is_given_up(pack.object) {
            // An operator may have put the pack back after its loss was accepted, so keep whichever extents are
            // readable now.
            let content = read_remains(&bucket, folder, pack.object.id).await?;
            extents.retain(|(partition, extent)| {
                pack.has_extent(folder.lane, *partition, extent, &content)
            });
        }
        pack.read_all(&bucket, folder, &extents, copy).await?;

        if 2 * builder.bytes() >= pack_bytes {
            new.add(put_verified(upload, std::mem::take(&mut builder)).await?);
        }
    }
    if !builder.is_empty() {
        new.add(put_verified(upload, builder).await?);
    }

    for partition in live {
        new.add_aborted(partition, old.aborted(partition));
    }
    upload.put_catalog(&new).await
}

/// Stores a pack and reads it back. Its records are no longer on the disks, and their old packs are about to be dropped.
async fn put_verified(upload: &mut Upload, pack: PackBuilder) -> Result<StoredPack, BucketError> {
    let stored = upload.put_pack(pack).await?;
    stored.pack.read_all(&upload.bucket, upload.folder, &stored.extents, drop).await?;
    Ok(stored)
}

impl PackRef {
    /// Reads and verifies extents of this pack, a few at a time, and visits them in order.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub async fn read_all(
        &self,
        bucket: &Bucket,
        folder: LaneFolder,
        extents: &[(PartitionId, Extent)],
        mut visit: impl FnMut(Bytes),
    ) -> Result<(), BucketError> {
        for group in groups(extents) {
            let reads = extents[group].iter();
            let reads =
                reads.map(|(partition, extent)| self.read(bucket, folder, *partition, extent));
            try_join_all(reads).await?.into_iter().for_each(&mut visit);
        }
        Ok(())
    }
}

/// Divides extents into groups of about [`STEP_BYTES`].
fn groups(extents: &[(PartitionId, Extent)]) -> Vec<Range<usize>> {
    let mut groups = Vec::<Range<usize>>::new();
    let mut bytes = 0u32;

    for (at, (_, extent)) in extents.iter().enumerate() {
        match groups.last_mut().filter(|_| bytes < STEP_BYTES) {
            Some(group) => group.end = at + 1,
            None => {
                groups.push(at..at + 1);
                bytes = 0;
            }
        }
        bytes = bytes.saturating_add(extent.bytes);
    }
    groups
}
