//! Looks up batches in a lane's remote log by offset, append time or timestamp.
//!
//! A lookup reads the root, a few tables for the binary search, and one page. Objects are immutable, so all of them can
//! be cached.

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

/// The remote log as listed by one root. Clones share a cache.
#[derive(Clone, Debug)]
pub struct Index {
    bucket: Bucket,
    folder: LaneFolder,
    root: ObjectRef,
    /// Selects the root's catalogs that are searched.
    catalogs_of: fn(&Root) -> &[CatalogRef],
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

/// Identifies part of an object by the object's id and a position within it.
type Key = (ObjectId, u32);

/// Evicts the oldest item first.
#[derive(Debug, Default)]
struct Cache {
    items: BTreeMap<Key, Item>,
    /// The key and encoded size of each item, oldest first.
    eviction_order: VecDeque<(Key, usize)>,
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
        // `Page::decode` has already validated this index.
        &self.table.packs[usize::from(extent.pack)]
    }
}

impl Index {
    pub fn new(bucket: Bucket, folder: LaneFolder, root: ObjectRef, cache_bytes: usize) -> Self {
        let cache = Cache { bytes_max: cache_bytes, ..Cache::default() };
        Self {
            bucket,
            folder,
            root,
            catalogs_of: |root| &root.remote_log,
            cache: Rc::new(RefCell::new(cache)),
        }
    }

    /// Returns an index for another root. The new index shares this index's cache.
    pub fn with_root(&self, bucket: Bucket, folder: LaneFolder, root: ObjectRef) -> Self {
        Self { bucket, folder, root, ..self.clone() }
    }

    /// Returns an index in which [`Self::find`] searches the backup instead of the remote log.
    pub fn of_backup(&self) -> Self {
        Self { catalogs_of: |root| &root.backup, ..self.clone() }
    }

    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    pub fn folder(&self) -> LaneFolder {
        self.folder
    }

    /// The error to return if the root does not list an offset that it should list.
    pub fn unlisted(&self) -> BucketError {
        BucketError::new(
            BucketErrorKind::Damaged,
            &self.folder.path(),
            "its root does not list the offset",
        )
    }

    /// Finds the partition's first extent that ends after `from` and whose times satisfy the predicate. `from` must not
    /// be below the log start offset. The predicate must be monotonic: once true, it stays true for all later times.
    ///
    /// # Errors
    /// An object is missing or damaged, or a bucket request fails.
    pub async fn find(
        &self,
        partition: PartitionId,
        from: Offset,
        is_late: impl Fn(Times) -> bool,
    ) -> Result<Option<Found>, BucketError> {
        let root = self.root().await?;
        let has_reached = |part: &Part| part.next > from && is_late(part.latest_so_far);
        let first = self.first_catalog(&root, partition, has_reached).await?;

        // The extent is normally in catalog `first`. But the time that matched there may belong to a record below
        // `from`, in which case the search continues in the later catalogs.
        for catalog in &(self.catalogs_of)(&root)[first..] {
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

    /// Returns the latest times among all of the partition's batches that were ever in the remote log.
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
        let Some(last) = root.remote_log.last() else { return Ok(None) };
        Ok(self.table(last).await?.part(partition).copied())
    }

    /// Binary-searches the remote log for the first catalog in which the partition's entry satisfies the predicate. If
    /// a table does not list the partition, the partition's live records are all in later catalogs.
    pub(crate) async fn first_catalog(
        &self,
        root: &Root,
        partition: PartitionId,
        has_reached: impl Fn(&Part) -> bool,
    ) -> Result<usize, BucketError> {
        let catalogs = (self.catalogs_of)(root);
        let mut candidates = 0..catalogs.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let table = self.table(&catalogs[middle]).await?;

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
        // Lookups for many partitions may be waiting for the same table. Only the first lookup decodes the table.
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
            && let Some((oldest, freed)) = self.eviction_order.pop_front()
        {
            self.items.remove(&oldest);
            self.bytes -= freed;
        }

        self.items.insert(key, item);
        self.eviction_order.push_back((key, bytes));
        self.bytes += bytes;
    }
}
