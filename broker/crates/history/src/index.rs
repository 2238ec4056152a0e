//! Finds batches in a lane's history: by offset, by append time or by timestamp.
//!
//! A search takes the root, a few tables for the bisection, and one page. No object changes, so all of them may be cached.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use corelog_base::codec::DecodeError;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_protocol::ids::{Offset, PartitionId};

use crate::catalog::Part;
use crate::{
    Bucket, CatalogRef, Extent, LaneFolder, ObjectId, ObjectKind, ObjectRef, PackRef, Page, Root,
    Table, Times,
};

/// The history under one root. Clones share their cache.
#[derive(Clone, Debug)]
pub struct Index {
    bucket: Bucket,
    folder: LaneFolder,
    root: ObjectRef,
    cache: Rc<RefCell<Cache>>,
}

/// The result of a search: an extent, with the page and the table that list it.
#[derive(Debug)]
pub struct Found {
    table: Rc<Table>,
    pub page: Rc<Page>,
    /// Index of the extent in the page.
    at: usize,
}

/// An object, and the position of a part of it.
type Key = (ObjectId, u32);

/// Drops its oldest item first.
#[derive(Debug, Default)]
struct Cache {
    items: BTreeMap<Key, Item>,
    /// Each item with its encoded size.
    order: VecDeque<(Key, usize)>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Clone, Debug)]
enum Item {
    Root(Rc<Root>),
    Table(Rc<Table>),
    Page(Rc<Page>),
}

impl Found {
    /// The extent that was found, and those that follow it in its catalog.
    pub fn extents(&self) -> impl Iterator<Item = (&Extent, &PackRef)> {
        let with_pack = |extent| (extent, self.pack_of(extent));
        self.page.extents[self.at..].iter().map(with_pack)
    }

    pub fn first(&self) -> (&Extent, &PackRef) {
        let extent = &self.page.extents[self.at];
        (extent, self.pack_of(extent))
    }

    fn pack_of(&self, extent: &Extent) -> &PackRef {
        // `Page::decode` has checked the index.
        &self.table.packs[usize::from(extent.pack)]
    }
}

impl Index {
    pub fn new(bucket: Bucket, folder: LaneFolder, root: ObjectRef, cache_bytes: usize) -> Self {
        let cache = Cache { bytes_max: cache_bytes, ..Cache::default() };
        Self { bucket, folder, root, cache: Rc::new(RefCell::new(cache)) }
    }

    /// The index under another root, with the same cache.
    pub fn with_root(&self, bucket: Bucket, folder: LaneFolder, root: ObjectRef) -> Self {
        Self { bucket, folder, root, cache: Rc::clone(&self.cache) }
    }

    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    pub fn folder(&self) -> LaneFolder {
        self.folder
    }

    /// The error for an offset that the root should list.
    pub fn unlisted(&self) -> BucketError {
        BucketError::new(
            BucketErrorKind::Damaged,
            &self.folder.path(),
            "its root does not list the offset",
        )
    }

    /// Finds the first extent of a partition that ends behind `from`, and whose times pass a test. `from` must not be
    /// below the log start. If the test holds for some times, it must hold for all later ones.
    ///
    /// # Errors
    /// An object is missing or damaged, or the bucket fails.
    pub async fn find(
        &self,
        partition: PartitionId,
        from: Offset,
        is_late: impl Fn(Times) -> bool,
    ) -> Result<Option<Found>, BucketError> {
        let root = self.root().await?;
        let has_reached = |part: &Part| part.next > from && is_late(part.latest_so_far);
        let first = self.first_catalog(&root, partition, has_reached).await?;

        // The first catalog has the extent, unless its late time is that of a record below `from`.
        for catalog in &root.history[first..] {
            let table = self.table(catalog).await?;
            let may_have_it = |part: &&Part| part.bytes > 0 && is_late(part.latest);
            let Some(part) = table.part(partition).filter(may_have_it) else { continue };

            let page = self.page(catalog, &table, part).await?;
            let is_wanted = |extent: &Extent| extent.next > from && is_late(extent.latest);
            if let Some(at) = page.extents.iter().position(is_wanted) {
                return Ok(Some(Found { table, page, at }));
            }
        }
        Ok(None)
    }

    /// The latest times of all batches that the history has ever had of a partition.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub async fn latest(&self, partition: PartitionId) -> Result<Option<Times>, BucketError> {
        Ok(self.last_part(partition).await?.map(|part| part.latest_so_far))
    }

    pub(crate) async fn last_part(
        &self,
        partition: PartitionId,
    ) -> Result<Option<Part>, BucketError> {
        let root = self.root().await?;
        let Some(last) = root.history.last() else { return Ok(None) };
        Ok(self.table(last).await?.part(partition).copied())
    }

    /// Bisects the history for the first catalog whose part passes a test. A table without the partition is from before
    /// its live records.
    pub(crate) async fn first_catalog(
        &self,
        root: &Root,
        partition: PartitionId,
        has_reached: impl Fn(&Part) -> bool,
    ) -> Result<usize, BucketError> {
        let mut candidates = 0..root.history.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let table = self.table(&root.history[middle]).await?;

            if table.part(partition).is_some_and(&has_reached) {
                candidates.end = middle;
            } else {
                candidates.start = middle + 1;
            }
        }
        Ok(candidates.start)
    }

    pub(crate) async fn root(&self) -> Result<Rc<Root>, BucketError> {
        let ObjectRef { id, bytes } = self.root;
        let decode = |bytes: &[u8]| Root::decode(id, bytes).map(|root| Item::Root(root.into()));
        match self.load(id, ObjectKind::Root, 0..bytes, decode).await? {
            Item::Root(root) => Ok(root),
            _ => Err(self.unlisted()),
        }
    }

    pub(crate) async fn table(&self, catalog: &CatalogRef) -> Result<Rc<Table>, BucketError> {
        let id = catalog.object.id;
        let decode = |bytes: &[u8]| Table::decode(id, bytes).map(|table| Item::Table(table.into()));
        match self.load(id, ObjectKind::Catalog, 0..catalog.table_bytes, decode).await? {
            Item::Table(table) => Ok(table),
            _ => Err(self.unlisted()),
        }
    }

    pub(crate) async fn page(
        &self,
        catalog: &CatalogRef,
        table: &Table,
        part: &Part,
    ) -> Result<Rc<Page>, BucketError> {
        let id = catalog.object.id;
        let decode =
            |bytes: &[u8]| Page::decode(id, table, part, bytes).map(|page| Item::Page(page.into()));
        match self.load(id, ObjectKind::Catalog, part.page_range(catalog), decode).await? {
            Item::Page(page) => Ok(page),
            _ => Err(self.unlisted()),
        }
    }

    async fn load(
        &self,
        id: ObjectId,
        kind: ObjectKind,
        range: Range<u32>,
        decode: impl Fn(&[u8]) -> Result<Item, DecodeError>,
    ) -> Result<Item, BucketError> {
        let key = (id, range.start);
        let cached = || self.cache.borrow().items.get(&key).cloned();
        if let Some(item) = cached() {
            return Ok(item);
        }

        let name = self.folder.name(id, kind);
        let bytes = self.bucket.get(&name, Some(range)).await?;
        // The searches of many partitions wait for the same table. Only the first one decodes it.
        if let Some(item) = cached() {
            return Ok(item);
        }

        let item = decode(&bytes).map_err(|_| BucketError::damaged(&name))?;
        self.cache.borrow_mut().insert(key, item.clone(), bytes.len());
        Ok(item)
    }
}

impl Cache {
    fn insert(&mut self, key: Key, item: Item, bytes: usize) {
        while self.bytes + bytes > self.bytes_max
            && let Some((oldest, freed)) = self.order.pop_front()
        {
            self.items.remove(&oldest);
            self.bytes -= freed;
        }

        self.items.insert(key, item);
        self.order.push_back((key, bytes));
        self.bytes += bytes;
    }
}
