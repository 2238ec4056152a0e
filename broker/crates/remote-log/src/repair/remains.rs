//! Salvages a backup that has lost both catalogs and packs, for a restore.
//!
//! In that case, compacted offsets between two packs cannot be distinguished from lost ones. So all offsets between two
//! packs are listed as unreadable extents, and the restore reports them as it would for any damaged pack.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::backup::find_packs;
use super::outcomes::Outcomes;
use crate::damage::read_remains;
use crate::{Bucket, Catalog, Extent, Lineage, PackRef, StoredPack, Times, intact_entries};

/// The part of a backup between two readable catalogs.
#[derive(Debug)]
pub struct LostCatalogs {
    pub lsns: Range<Lsn>,
    pub offsets: BTreeMap<PartitionId, Range<Offset>>,
    /// Whether this part is the end of the backup. If so, the lane's state lists the transactions that are still open
    /// at the end, so their outcome does not count as lost.
    pub is_last: bool,
}

impl LostCatalogs {
    /// Returns catalogs that cover all offsets. The result is empty if no pack is left.
    ///
    /// A pack may be from an earlier backup, and may then contain values whose tombstones have since been removed. So
    /// batches below their partition's `tombstone_end` count as lost.
    ///
    /// # Errors
    /// A bucket request fails.
    pub async fn salvage(
        mut self,
        bucket: &Bucket,
        lineage: &Lineage,
        remote_log_end: impl Fn(PartitionId) -> Offset,
        tombstone_end: impl Fn(PartitionId) -> Offset,
    ) -> Result<Vec<Catalog>, BucketError> {
        let mut outcomes = BTreeMap::<PartitionId, Outcomes>::new();
        let mut packs = Vec::new();
        for pack in find_packs(bucket, lineage, self.lsns.clone(), u64::MAX, remote_log_end)
            .await?
            .into_iter()
            .rev()
        {
            let content = read_remains(bucket, lineage.folder, pack.object.id).await?;
            packs.push(self.list(pack, &content, &mut outcomes, &tombstone_end));
        }

        let Some(last) = packs.last_mut() else { return Ok(Vec::new()) };
        last.pack.end_lsn = self.lsns.end;
        let mut withheld = BTreeSet::new();
        for (partition, rest) in self.offsets {
            let outcomes = outcomes.entry(partition).or_default();
            outcomes.give_up(|_| !self.is_last || !rest.is_empty());
            withheld.extend(outcomes.withheld().into_iter().map(|offset| (partition, offset)));
            if !rest.is_empty() {
                last.extents.push((partition, unreadable(rest)));
            }
        }

        let mut catalogs = Vec::new();
        for mut pack in packs {
            for (partition, extent) in &mut pack.extents {
                if withheld.contains(&(*partition, extent.first)) {
                    *extent = unreadable(extent.first..extent.next);
                }
            }
            let mut catalog = Catalog::default();
            catalog.add(pack);
            for (partition, outcomes) in &outcomes {
                catalog.add_aborted(*partition, outcomes.aborted());
            }
            catalogs.push(catalog);
        }
        Ok(catalogs)
    }

    /// Lists the next pack's batches, and advances the LSN and offset ranges past them.
    fn list(
        &mut self,
        pack: PackRef,
        content: &[u8],
        outcomes: &mut BTreeMap<PartitionId, Outcomes>,
        tombstone_end: impl Fn(PartitionId) -> Offset,
    ) -> StoredPack {
        let mut extents = Vec::<(PartitionId, Extent)>::new();
        for entry in intact_entries(content) {
            let partition = entry.header.partition;
            let extent = Extent::of(&entry);
            let Some(rest) = self.offsets.get_mut(&partition) else { continue };
            if extent.first < rest.start.max(tombstone_end(partition)) || extent.next > rest.end {
                continue;
            }

            let outcomes = outcomes.entry(partition).or_default();
            let is_neighbor = extents.last().is_some_and(|(of, last)| {
                *of == partition && last.position + last.bytes == extent.position
            });
            if extent.first > rest.start && !is_neighbor {
                outcomes.give_up(|_| true);
                extents.push((partition, unreadable(rest.start..extent.first)));
            }
            outcomes.on_batch(&entry, pack.object.id, true);
            extents.push((partition, extent));
            rest.start = extent.next;
        }

        // Extend the pack's LSN range back to the end of the previous pack. The restore needs those unused LSNs for the
        // entries that mark the lost batches.
        let first_lsn = std::mem::replace(&mut self.lsns.start, pack.end_lsn);
        StoredPack { pack: PackRef { first_lsn, ..pack }, extents }
    }
}

/// Returns an unreadable extent for these offsets. The extent is one byte long, and no entry is that small.
fn unreadable(offsets: Range<Offset>) -> Extent {
    Extent {
        first: offsets.start,
        next: offsets.end,
        pack: 0,
        position: 0,
        bytes: 1,
        latest: Times::NONE,
    }
}
