//! Reads a damaged backup, for a restore or a backup renewal.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::outcomes::Outcomes;
use crate::damage::{Listing, confirmed, read_remains};
use crate::{
    Bucket, Catalog, Extent, Index, IntactEntry, Lineage, ObjectId, ObjectKind, PackRef, Root,
    StoredPack, Table, intact_entries,
};

/// Rebuilds a backup's catalogs in memory from the backup's packs. `bytes` is the total size of those packs.
///
/// Returns `None` unless the newest packs add up to exactly that size and every transaction's outcome is known. The
/// size must match because packs from an older backup could otherwise be mixed in, and those could bring back a deleted
/// value without its tombstone.
///
/// # Errors
/// A bucket request fails.
pub async fn rebuild_backup(
    bucket: &Bucket,
    lineage: &Lineage,
    bytes: u64,
    remote_log_end: impl Fn(PartitionId) -> Offset,
) -> Result<Option<Vec<Catalog>>, BucketError> {
    let packs = find_packs(bucket, lineage, Lsn(0)..Lsn(u64::MAX), bytes, remote_log_end).await?;
    if packs.iter().map(|pack| u64::from(pack.object.bytes)).sum::<u64>() != bytes {
        return Ok(None);
    }

    let mut catalogs = Vec::new();
    let mut outcomes = BTreeMap::<PartitionId, Outcomes>::new();
    for pack in packs.into_iter().rev() {
        let content = read_remains(bucket, lineage.folder, pack.object.id).await?;
        let mut extents = Vec::<(PartitionId, Extent)>::new();
        let mut intact_bytes = 0;

        for entry in intact_entries(&content) {
            let partition = entry.header.partition;
            let extent = Extent::of(&entry);
            if extents.last().is_some_and(|(of, last)| (*of, last.next) > (partition, extent.first))
            {
                return Ok(None);
            }
            if !extents.last_mut().is_some_and(|(of, last)| *of == partition && last.join(&extent))
            {
                extents.push((partition, extent));
            }
            outcomes.entry(partition).or_default().on_batch_of_backup(&entry, pack.object.id);
            intact_bytes += extent.bytes;
        }
        if intact_bytes != pack.object.bytes {
            return Ok(None);
        }

        let mut catalog = Catalog::default();
        catalog.add(StoredPack { pack, extents });
        catalogs.push(catalog);
    }

    for (partition, outcomes) in outcomes {
        if !outcomes.withheld().is_empty() {
            return Ok(None);
        }
        for catalog in &mut catalogs {
            catalog.add_aborted(partition, outcomes.aborted());
        }
    }
    Ok(Some(catalogs))
}

/// Returns the backup's packs within this LSN range, newest first. Stops when the packs add up to the given size.
pub async fn find_packs(
    bucket: &Bucket,
    lineage: &Lineage,
    lsns: Range<Lsn>,
    bytes: u64,
    remote_log_end: impl Fn(PartitionId) -> Offset,
) -> Result<Vec<PackRef>, BucketError> {
    let listing = Listing::load(bucket, lineage.folder).await?;
    let in_remote_log = packs_of_remote_log(bucket, lineage, &listing).await?;
    let is_candidate = |id: &ObjectId| lineage.contains(*id) && !in_remote_log.contains(id);
    let candidates: Vec<_> = listing.newest_first(ObjectKind::Pack).filter(is_candidate).collect();

    let mut packs = Vec::<PackRef>::new();
    let mut found_bytes = 0;
    for of_upload in candidates.chunk_by(|one, next| one.number == next.number) {
        if found_bytes >= bytes {
            break;
        }
        let mut found = Vec::new();
        for id in of_upload {
            let content = read_remains(bucket, lineage.folder, *id).await?;
            let entries: Vec<_> = intact_entries(&content).collect();
            if entries
                .iter()
                .all(|entry| entry.header.base_offset >= remote_log_end(entry.header.partition))
            {
                found.extend(PackRef::with_entries(*id, content.len(), &entries));
            }
        }

        // A failed upload and its retry leave packs with overlapping LSNs. The retry's packs reach at least as far, so
        // take the packs with the highest end first and skip any that overlap them.
        found.sort_by_key(|pack| Reverse(pack.end_lsn));
        for pack in found {
            let end = packs.last().map_or(lsns.end, |later| later.first_lsn);
            if lsns.start <= pack.first_lsn && pack.end_lsn <= end {
                found_bytes += u64::from(pack.object.bytes);
                packs.push(pack);
            }
        }
    }
    Ok(packs)
}

/// The packs in the remote log, according to the newest readable root. They are not part of the backup, so the search
/// does not have to download them.
async fn packs_of_remote_log(
    bucket: &Bucket,
    lineage: &Lineage,
    listing: &Listing,
) -> Result<BTreeSet<ObjectId>, BucketError> {
    let mut packs = BTreeSet::new();
    for id in listing.newest_first(ObjectKind::Root).filter(|id| lineage.contains(*id)) {
        let Some(root) = Root::find(bucket, lineage.folder, id).await? else { continue };
        for stored in &root.remote_log {
            let table =
                confirmed(async || Table::load(bucket, lineage.folder, stored).await).await?;
            packs.extend(table.unwrap_or_default().packs.iter().map(|pack| pack.object.id));
        }
        break;
    }
    Ok(packs)
}

/// Called when a renewal cannot read some batches from disk. Searches the old backup for copies with LSNs in `lsns`.
/// Returns copies from only one pack: the one that holds the copies with the lowest LSNs. Aborted batches are omitted.
///
/// # Errors
/// A bucket request fails, or the root is unreadable.
pub async fn find_copies(
    index: Index,
    mut lsns: Range<Lsn>,
) -> Result<Vec<(EntryHeader, Bytes)>, BucketError> {
    let root = index.root().await?;
    let mut copies = BTreeMap::new();

    for stored in root.spare.iter().chain(&root.backup) {
        let load = async || Catalog::load(index.bucket(), index.folder(), stored).await;
        let Ok(catalog) = confirmed(load).await? else { continue };
        let is_wanted = |entry: &IntactEntry<'_>| {
            let Ok(batch) = BatchHeader::decode(entry.body()) else { return false };
            let mut ranges = catalog.aborted(entry.header.partition).iter();
            let is_aborted = batch.flags.is_transactional()
                && ranges.any(|range| range.contains(batch.producer_id, entry.header.base_offset));
            !is_aborted && !entry.header.is_lost(entry.body())
        };

        for pack in catalog.packs() {
            if pack.end_lsn <= lsns.start || pack.first_lsn >= lsns.end {
                continue;
            }
            let content = read_remains(index.bucket(), index.folder(), pack.object.id).await?;
            for entry in intact_entries(&content) {
                if lsns.contains(&entry.header.lsn) && is_wanted(&entry) {
                    copies.insert(entry.header.lsn, (entry.header, content.slice_ref(entry.bytes)));
                    lsns.end = lsns.end.min(pack.end_lsn);
                }
            }
        }
    }
    Ok(copies.into_values().filter(|(header, _)| header.lsn < lsns.end).collect())
}
