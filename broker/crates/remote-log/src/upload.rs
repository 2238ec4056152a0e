//! Writes the objects for a lane's next root: packs first, then the catalogs that list them, and the root last.

use std::collections::BTreeMap;

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_base::io::random::Random;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::AbortedRange;

use crate::{
    Bucket, Catalog, CatalogRef, Index, LaneFolder, ObjectId, ObjectKind, ObjectRef, PackBuilder,
    Root, StoredPack, Table, claim, try_join_all,
};

pub type AbortedRanges = BTreeMap<PartitionId, Vec<AbortedRange>>;

/// Determines which records a new root may omit. A partition that is not listed has been deleted.
#[derive(Clone, Debug)]
pub struct LogStarts(pub BTreeMap<PartitionId, Offset>);

impl LogStarts {
    /// Whether all records of a partition below this offset are dead.
    pub fn is_dead(&self, partition: PartitionId, end: Offset) -> bool {
        self.0.get(&partition).is_none_or(|start| end <= *start)
    }

    pub(crate) fn is_deleted(&self, partition: PartitionId) -> bool {
        self.is_dead(partition, Offset(u64::MAX))
    }
}

/// One upload. All its objects share the number of the root that completes it.
#[derive(Debug)]
pub struct Upload {
    pub(crate) bucket: Bucket,
    pub(crate) folder: LaneFolder,
    number: u64,
    random: Random,
    packs: Vec<ObjectRef>,
}

impl Upload {
    pub fn new(bucket: Bucket, folder: LaneFolder, number: u64, random: Random) -> Self {
        Self { bucket, folder, number, random, packs: Vec::new() }
    }

    pub(crate) fn next_id(&mut self) -> ObjectId {
        ObjectId { number: self.number, nonce: self.random.next_u64() }
    }

    /// Returns the index of an earlier root's remote log. The index has an unbounded cache, so use it only for a few
    /// lookups.
    pub fn index(&self, root: ObjectRef) -> Index {
        Index::new(self.bucket.clone(), self.folder, root, usize::MAX)
    }

    /// Reads the previous root.
    ///
    /// # Errors
    /// The root is unreadable, or the cluster's claim is missing from the bucket. A missing claim means that this
    /// broker sees a different bucket than the other brokers, such as an unmounted directory. A root must never list
    /// packs that were written there.
    pub async fn load_root(
        &self,
        root: Option<ObjectRef>,
        generation: u64,
    ) -> Result<Root, BucketError> {
        claim::read(&self.bucket, generation).await?;
        Root::load(&self.bucket, self.folder, root).await
    }

    /// Stores a pack, which must not be empty.
    pub fn put_pack(
        &mut self,
        pack: PackBuilder,
    ) -> impl Future<Output = Result<StoredPack, BucketError>> + use<> {
        let object = ObjectRef { id: self.next_id(), bytes: pack.bytes() as u32 };
        let (bucket, name) = (self.bucket.clone(), self.folder.name(object.id, ObjectKind::Pack));
        let (stored, parts) = pack.finish(object);
        self.packs.push(object);

        async move { bucket.put(&name, parts).await.map(|()| stored) }
    }

    /// Adds packs and aborted ranges to a list of catalogs. Each catalog that changes is stored as a new object.
    ///
    /// # Errors
    /// A bucket request fails, or a catalog is missing.
    pub async fn extend(
        &mut self,
        catalogs: &mut Vec<CatalogRef>,
        packs: Vec<StoredPack>,
        aborted: &AbortedRanges,
        starts: &LogStarts,
    ) -> Result<(), BucketError> {
        let mut changed = Vec::new();
        if !packs.is_empty() {
            let mut open = self.take_open_catalog(catalogs, starts).await?;
            for pack in packs {
                if open.is_full() {
                    let next = Catalog::after(open.parts(), starts);
                    changed.push(std::mem::replace(&mut open, next));
                }
                open.add(pack);
            }
            changed.push(open);
        }

        if !aborted.is_empty() {
            self.add_to_earlier(catalogs, aborted).await?;
        }

        for mut catalog in changed {
            add_aborted(&mut catalog, aborted);
            catalogs.push(self.put_catalog(&catalog).await?);
        }
        Ok(())
    }

    /// Removes and returns the last catalog if it still has space. Otherwise starts a new one.
    async fn take_open_catalog(
        &self,
        catalogs: &mut Vec<CatalogRef>,
        starts: &LogStarts,
    ) -> Result<Catalog, BucketError> {
        if let Some(open) = catalogs.pop_if(|last| !last.is_full) {
            return Catalog::load(&self.bucket, self.folder, &open).await;
        }
        let Some(full) = catalogs.last() else { return Ok(Catalog::default()) };

        let table = Table::load(&self.bucket, self.folder, full).await?;
        Ok(Catalog::after(table.parts.into_iter(), starts))
    }

    /// Adds aborted ranges to stored catalogs that were written while the ranges' transactions were still open.
    async fn add_to_earlier(
        &mut self,
        catalogs: &mut [CatalogRef],
        aborted: &AbortedRanges,
    ) -> Result<(), BucketError> {
        for stored in catalogs.iter_mut().rev() {
            let table = Table::load(&self.bucket, self.folder, stored).await?;
            let reaches_back = aborted.iter().any(|(partition, ranges)| {
                let next = table.part(*partition).map(|part| part.next);
                next.is_some_and(|next| ranges.iter().any(|range| range.first < next))
            });
            if !reaches_back {
                break;
            }

            let mut catalog = Catalog::load(&self.bucket, self.folder, stored).await?;
            if add_aborted(&mut catalog, aborted) {
                *stored = self.put_catalog(&catalog).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn put_catalog(
        &mut self,
        catalog: &Catalog,
    ) -> Result<CatalogRef, BucketError> {
        let (stored, parts) = catalog.encode(self.next_id());
        self.bucket.put(&stored.name(self.folder), parts).await?;
        Ok(stored)
    }

    /// # Errors
    /// A bucket request fails.
    pub async fn put_root(&mut self, root: &Root) -> Result<ObjectRef, BucketError> {
        let id = self.next_id();
        self.put(id, ObjectKind::Root, root.encode(id).into()).await
    }

    /// Checks that the object store still has this upload's packs and the previous root. The store may have lost its
    /// last few seconds of writes in the middle of the upload, and checking only the new root would never reveal that.
    ///
    /// # Errors
    /// One of the objects is missing, or a bucket request fails.
    pub async fn confirm(&self, previous: Option<ObjectRef>) -> Result<(), BucketError> {
        let packs = self.packs.iter().map(|pack| (*pack, ObjectKind::Pack));
        let objects = packs.chain(previous.map(|root| (root, ObjectKind::Root)));
        let last_bytes = objects.map(async |(ObjectRef { id, bytes }, kind)| {
            self.bucket.get(&self.folder.name(id, kind), Some(bytes - 1..bytes)).await
        });
        try_join_all(last_bytes).await.map(drop)
    }

    /// Stores the body of a checkpoint.
    ///
    /// # Errors
    /// A bucket request fails.
    pub async fn put_state(&mut self, body: Vec<u8>) -> Result<ObjectRef, BucketError> {
        let id = self.next_id();
        self.put(id, ObjectKind::State, body.into()).await
    }

    async fn put(
        &self,
        id: ObjectId,
        kind: ObjectKind,
        content: Bytes,
    ) -> Result<ObjectRef, BucketError> {
        let object = ObjectRef { id, bytes: content.len() as u32 };
        self.bucket.put(&self.folder.name(id, kind), vec![content]).await?;
        Ok(object)
    }
}

/// Adds the aborted ranges to the catalog. Returns whether the catalog has changed.
fn add_aborted(catalog: &mut Catalog, aborted: &AbortedRanges) -> bool {
    let mut has_changed = false;
    for (partition, ranges) in aborted {
        has_changed |= catalog.add_aborted(*partition, ranges);
    }
    has_changed
}
