//! A catalog is the index for a run of consecutive packs.
//!
//! ```text
//! │ table: the packs, and a part for each partition │ page of the first partition │ page of the second │ … │
//! ```
//! A table has a part for a partition even if all of that partition's batches are in earlier catalogs. Parts hold
//! cumulative ("so far") values that grow from catalog to catalog, so a reader can find the right catalog by binary
//! search.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use corelog_base::codec::{DecodeError, OFFSET_MAX, fields, read_offset};
use corelog_base::io::bucket::{BucketError, OBJECT_BYTES_MAX};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::AbortedRange;

use crate::names::{decode, encode};
use crate::{
    Bucket, Extent, LaneFolder, LogStarts, ObjectId, ObjectKind, ObjectRef, PackRef, StoredPack,
    Times,
};

const TABLE_TAG: u8 = 1;
const PAGE_TAG: u8 = 2;

/// Each upload rewrites the newest catalog, until that catalog has `EXTENTS_MAX` extents or `PACKS_MAX` packs. A full
/// catalog takes about 1.3 MB.
const EXTENTS_MAX: usize = 32_768;
const PACKS_MAX: usize = 64;

/// A catalog, as a root lists it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CatalogRef {
    pub object: ObjectRef,
    pub table_bytes: u32,
    /// Total size of the catalog's packs, in bytes.
    pub pack_bytes: u64,
    /// Whether the catalog accepts no more packs.
    pub is_full: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Table {
    pub packs: Vec<PackRef>,
    /// One part for each partition, sorted by partition.
    pub parts: Vec<Part>,
}

/// A partition's entry in a catalog's table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    pub partition: PartitionId,
    /// The offset after the partition's last batch, in this catalog or an earlier one.
    pub next: Offset,
    /// The size of the partition's batches in this catalog. If the size is 0, the partition has no page.
    pub bytes: u64,
    /// Like `bytes`, but including all earlier catalogs, even deleted ones.
    pub bytes_so_far: u64,
    pub latest: Times,
    pub latest_so_far: Times,
    /// The position of the partition's page, relative to the end of the table.
    pub(crate) page_position: u32,
    pub(crate) page_bytes: u32,
}

/// The batches of one partition in a catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The partition's extents, in offset order. Any offsets between two extents were compacted away or are lost.
    pub extents: Vec<Extent>,
    /// The aborted transactions that may have batches in these extents. A transaction is included only if its abort
    /// marker has been uploaded.
    pub aborted: Vec<AbortedRange>,
}

/// A whole catalog in memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    packs: Vec<PackRef>,
    parts: BTreeMap<PartitionId, (Part, Page)>,
}

fields!(CatalogRef { object, table_bytes, pack_bytes, is_full } if |catalog| {
    (1..=catalog.object.bytes).contains(&catalog.table_bytes) && catalog.pack_bytes <= 1 << 40
});
fields!(Part {
    partition, next(read_offset), bytes, bytes_so_far, latest, latest_so_far, page_position, page_bytes
} if |part| {
    part.bytes <= part.bytes_so_far
        && part.bytes_so_far <= OFFSET_MAX
        && (part.bytes == 0) == (part.page_bytes == 0)
        && part.page_position.max(part.page_bytes) <= OBJECT_BYTES_MAX
});
fields!(Table { packs, parts } if |table| {
    table.packs.len() <= PACKS_MAX && table.parts.is_sorted_by(|one, next| one.partition < next.partition)
});
fields!(Page { extents, aborted } if |page| page.extents.is_sorted_by(|one, next| one.next <= next.first));

impl CatalogRef {
    pub(crate) fn name(&self, folder: LaneFolder) -> String {
        folder.name(self.object.id, ObjectKind::Catalog)
    }
}

impl Table {
    /// # Errors
    /// If the bytes are not the table of this catalog.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(TABLE_TAG, id.nonce, bytes)
    }

    pub(crate) async fn load(
        bucket: &Bucket,
        folder: LaneFolder,
        catalog: &CatalogRef,
    ) -> Result<Self, BucketError> {
        let name = catalog.name(folder);
        let bytes = bucket.get(&name, Some(0..catalog.table_bytes)).await?;
        Self::decode(catalog.object.id, &bytes).map_err(|_| BucketError::damaged(&name))
    }

    pub fn part(&self, partition: PartitionId) -> Option<&Part> {
        let at = self.parts.binary_search_by_key(&partition, |part| part.partition).ok()?;
        self.parts.get(at)
    }

    /// Returns the LSN range that contains all batches in the catalog.
    pub(crate) fn lsns(&self) -> Range<Lsn> {
        let first = self.packs.iter().map(|pack| pack.first_lsn).min();
        let end = self.packs.iter().map(|pack| pack.end_lsn).max();
        first.unwrap_or_default()..end.unwrap_or_default()
    }
}

impl Part {
    fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            next: Offset(0),
            bytes: 0,
            bytes_so_far: 0,
            latest: Times::NONE,
            latest_so_far: Times::NONE,
            page_position: 0,
            page_bytes: 0,
        }
    }

    /// This partition's entry for a catalog that has none of its batches yet.
    fn emptied(self) -> Self {
        Self { bytes: 0, latest: Times::NONE, ..self }
    }

    pub(crate) fn page_range(&self, catalog: &CatalogRef) -> Range<u32> {
        let start = catalog.table_bytes + self.page_position;
        start..start + self.page_bytes
    }
}

impl Page {
    /// Decodes a page, and checks that its extents are within the table's packs.
    pub(crate) fn decode(
        id: ObjectId,
        table: &Table,
        part: &Part,
        bytes: &[u8],
    ) -> Result<Self, DecodeError> {
        let page: Self = decode(PAGE_TAG, page_nonce(id, part.partition), bytes)?;

        let is_in_pack = |extent: &Extent| {
            let end = u64::from(extent.position) + u64::from(extent.bytes);
            let pack = table.packs.get(usize::from(extent.pack));
            pack.is_some_and(|pack| end <= pack.object.bytes.into())
        };
        let extent_bytes: u64 = page.extents.iter().map(|extent| u64::from(extent.bytes)).sum();
        let is_consistent = page.extents.iter().all(is_in_pack) && extent_bytes == part.bytes;
        if is_consistent { Ok(page) } else { Err(DecodeError) }
    }

    fn overlaps(&self, range: &AbortedRange) -> bool {
        let at = self.extents.partition_point(|extent| extent.next <= range.first);
        self.extents.get(at).is_some_and(|extent| extent.first <= range.last)
    }
}

/// The nonce stored in a page. It depends on both the catalog and the partition, so a page from anywhere else fails to
/// decode.
fn page_nonce(id: ObjectId, partition: PartitionId) -> u64 {
    id.nonce ^ u64::from(partition.0)
}

impl Catalog {
    /// Creates an empty catalog as the successor of a catalog with these parts. Partitions without live records are
    /// left out.
    pub(crate) fn after(parts: impl Iterator<Item = Part>, starts: &LogStarts) -> Self {
        let live = parts.filter(|part| !starts.is_dead(part.partition, part.next));
        let parts = live.map(|part| (part.partition, (part.emptied(), Page::default()))).collect();
        Self { packs: Vec::new(), parts }
    }

    /// Creates an empty catalog to replace this one. The caller then adds the live batches again.
    pub(crate) fn replacement(&self, starts: &LogStarts) -> Self {
        let before = |part: Part| Part { bytes_so_far: part.bytes_so_far - part.bytes, ..part };
        Self::after(self.parts().map(before), starts)
    }

    /// # Errors
    /// If the bytes are not this catalog.
    pub fn decode(catalog: &CatalogRef, bytes: &[u8]) -> Result<Self, DecodeError> {
        let id = catalog.object.id;
        let table = bytes.get(..catalog.table_bytes as usize).ok_or(DecodeError)?;
        let table = Table::decode(id, table)?;

        let mut parts = BTreeMap::new();
        for part in &table.parts {
            let mut page = Page::default();
            if part.bytes > 0 {
                let Range { start, end } = part.page_range(catalog);
                let encoded = bytes.get(start as usize..end as usize).ok_or(DecodeError)?;
                page = Page::decode(id, &table, part, encoded)?;
            }
            parts.insert(part.partition, (*part, page));
        }
        Ok(Self { packs: table.packs, parts })
    }

    /// # Errors
    /// If the catalog is missing or damaged, or a bucket request fails.
    pub async fn load(
        bucket: &Bucket,
        folder: LaneFolder,
        catalog: &CatalogRef,
    ) -> Result<Self, BucketError> {
        let bytes = folder.get(bucket, catalog.object, ObjectKind::Catalog).await?;
        Self::decode(catalog, &bytes).map_err(|_| BucketError::damaged(&catalog.name(folder)))
    }

    pub fn packs(&self) -> &[PackRef] {
        &self.packs
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = Part> {
        self.parts.values().map(|(part, _)| *part)
    }

    /// All of a partition's batches below the returned offset are in earlier catalogs.
    pub(crate) fn start_of(&self, partition: PartitionId) -> Offset {
        let Some((part, page)) = self.parts.get(&partition) else { return Offset(0) };
        page.extents.first().map_or(part.next, |extent| extent.first)
    }

    pub fn aborted(&self, partition: PartitionId) -> &[AbortedRange] {
        self.parts.get(&partition).map_or(&[], |(_, page)| &page.aborted)
    }

    /// Each pack's extents, sorted by position.
    pub fn extents_by_pack(&self) -> Vec<Vec<(PartitionId, Extent)>> {
        let mut by_pack = vec![Vec::new(); self.packs.len()];
        for (partition, (_, page)) in &self.parts {
            for extent in &page.extents {
                by_pack[usize::from(extent.pack)].push((*partition, *extent));
            }
        }
        by_pack
    }

    pub(crate) fn is_full(&self) -> bool {
        let extents: usize = self.parts.values().map(|(_, page)| page.extents.len()).sum();
        extents >= EXTENTS_MAX || self.packs.len() >= PACKS_MAX
    }

    /// Adds a pack. For each partition, the pack's batches must come after those that are already in this catalog.
    pub(crate) fn add(&mut self, stored: StoredPack) {
        assert!(self.packs.len() < PACKS_MAX);
        let pack = self.packs.len() as u16;
        self.packs.push(stored.pack);

        for (partition, extent) in stored.extents {
            let (part, page) =
                self.parts.entry(partition).or_insert((Part::new(partition), Page::default()));
            assert!(page.extents.last().is_none_or(|last| last.next <= extent.first));

            part.next = part.next.max(extent.next);
            part.bytes += u64::from(extent.bytes);
            part.bytes_so_far += u64::from(extent.bytes);
            part.latest = part.latest.max(extent.latest);
            part.latest_so_far = part.latest_so_far.max(extent.latest);
            page.extents.push(Extent { pack, ..extent });
        }
    }

    /// Adds the partition's aborted ranges, but only those that overlap the partition's batches in this catalog.
    /// Returns whether any range was new.
    pub(crate) fn add_aborted(&mut self, partition: PartitionId, ranges: &[AbortedRange]) -> bool {
        let Some((_, page)) = self.parts.get_mut(&partition) else { return false };
        let known_count = page.aborted.len();

        let touching: Vec<_> = ranges.iter().filter(|range| page.overlaps(range)).collect();
        page.aborted.extend(touching);
        // A repair may have seen only the end of a transaction, so keep the longest range for each marker.
        page.aborted.sort_by_key(|range| (range.producer, range.last, range.first));
        page.aborted.dedup_by_key(|range| (range.producer, range.last));
        page.aborted.len() > known_count
    }

    /// Encodes the catalog as the object with this id. Returns the catalog's reference and its content.
    pub(crate) fn encode(&self, id: ObjectId) -> (CatalogRef, Vec<Bytes>) {
        let mut table = Table { packs: self.packs.clone(), parts: Vec::new() };
        let mut pages = Vec::new();

        for (part, page) in self.parts.values() {
            let page_position = pages.len() as u32;
            if part.bytes > 0 {
                pages.extend(encode(PAGE_TAG, page_nonce(id, part.partition), page));
            }
            let page_bytes = pages.len() as u32 - page_position;
            table.parts.push(Part { page_position, page_bytes, ..*part });
        }

        let table = encode(TABLE_TAG, id.nonce, &table);
        let catalog = CatalogRef {
            object: ObjectRef { id, bytes: (table.len() + pages.len()) as u32 },
            table_bytes: table.len() as u32,
            pack_bytes: self.packs.iter().map(|pack| u64::from(pack.object.bytes)).sum(),
            is_full: self.is_full(),
        };
        (catalog, vec![table.into(), pages.into()])
    }
}
