//! Checks the objects in one lane's folder and records which of them are reachable.

use std::collections::BTreeSet;

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::checksum::is_body_intact;
use corelog_protocol::ids::PartitionId;

use super::{Controls, DEFECTS_MAX, Defect, LostOffsets, Unused};
use crate::damage::{Listing, confirmed, read_remains};
use crate::point::LanePoint;
use crate::{
    Bucket, Catalog, CatalogRef, Extent, LaneFolder, ObjectId, ObjectKind, ObjectRef, PackRef,
    Root, Table,
};

/// Maximum number of partitions listed in a defect.
const DEFECT_PARTITIONS_MAX: usize = 16;

/// Selects the objects that a visit reads. Roots, catalog tables and suspects are always read. For objects that are not
/// read, the visit only checks that they appear in the folder listing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Depth {
    Index,
    /// Also reads the lane state and the backup. Consumers never read these, so damage to them would otherwise go
    /// unnoticed.
    Backup,
    All,
}

pub struct Survey<'a> {
    bucket: &'a Bucket,
    controls: &'a Controls,
    folder: LaneFolder,
    listing: Listing,
    reached: BTreeSet<ObjectId>,
    /// The packs read so far, each with the position of its first listed extent and the number of extents.
    read: BTreeSet<(ObjectId, u32, usize)>,
    /// Whether `reached` is complete. Becomes false if a root or a catalog is unreadable.
    is_reach_known: bool,
    pub defects: Vec<Defect>,
    pub lost: LostOffsets,
}

impl<'a> Survey<'a> {
    pub async fn new(
        bucket: &'a Bucket,
        controls: &'a Controls,
        folder: LaneFolder,
    ) -> Result<Self, BucketError> {
        Ok(Self {
            bucket,
            controls,
            folder,
            listing: Listing::load(bucket, folder).await?,
            reached: BTreeSet::new(),
            read: BTreeSet::new(),
            is_reach_known: true,
            defects: Vec::new(),
            lost: LostOffsets::default(),
        })
    }

    pub async fn visit_point(&mut self, lane: &LanePoint, depth: Depth) -> Result<(), BucketError> {
        let Self { bucket, folder, .. } = *self;
        self.reached.insert(lane.state.id);

        if depth >= Depth::Backup || self.is_suspect(lane.state, ObjectKind::State) {
            let read = async || {
                let body = folder.get(bucket, lane.state, ObjectKind::State).await?;
                let damaged =
                    || BucketError::damaged(&folder.name(lane.state.id, ObjectKind::State));
                is_body_intact(&body).then_some(()).ok_or_else(damaged)
            };
            if let Err(error) = confirmed(read).await? {
                self.note(lane.state.id, error);
            }
        }
        self.visit_root(lane.root, depth).await
    }

    /// Checks a root and the objects that it references. Skips objects already reached by an earlier visit.
    pub async fn visit_root(&mut self, stored: ObjectRef, depth: Depth) -> Result<(), BucketError> {
        let Self { bucket, folder, .. } = *self;
        if !self.reached.insert(stored.id) {
            return Ok(());
        }
        let load = async || Root::load(bucket, folder, Some(stored)).await;
        let Some(root) = self.read_index(stored.id, load).await? else { return Ok(()) };

        for catalog in &root.remote_log {
            let is_scrubbed = self.controls.scrub.get().includes(catalog.object.id);
            self.visit_catalog(&root, catalog, depth == Depth::All || is_scrubbed).await?;
        }
        for catalog in root.backup.iter().chain(&root.next_backup) {
            self.visit_catalog(&root, catalog, depth >= Depth::Backup).await?;
        }
        let mut noted = BTreeSet::new();
        for loss in root.expired_losses.iter().filter(|loss| !bucket.is_given_up(loss.pack)) {
            self.lost.add(loss.partition, loss.first..loss.next);
            let name = folder.name(loss.pack.id, ObjectKind::Pack);
            let error =
                BucketError::new(BucketErrorKind::Missing, &name, "its records have expired since");
            if noted.insert(loss.pack.id)
                && let Some(defect) = self.note(loss.pack.id, error)
            {
                defect.is_lost = true;
            }
        }
        self.reached.extend(root.withheld.iter().map(|batches| batches.pack.id));
        self.is_reach_known &= root.spare.is_empty();
        Ok(())
    }

    async fn visit_catalog(
        &mut self,
        root: &Root,
        stored: &CatalogRef,
        reads_packs: bool,
    ) -> Result<(), BucketError> {
        let Self { bucket, folder, controls, .. } = *self;
        let id = stored.object.id;
        if !self.reached.insert(id) {
            return Ok(());
        }
        let load = async || Table::load(bucket, folder, stored).await;
        let Some(table) = self.read_index(id, load).await? else { return Ok(()) };
        self.reached.extend(table.packs.iter().map(|pack| pack.object.id));

        // Even if the operator has accepted a pack's loss, keep reporting the pack until a repair has examined it. The
        // repair first uploads any of the pack's records that are still on disk.
        let is_lost = |pack: &PackRef| root.unreadable.contains(&pack.object.id.nonce);
        let is_given_up = |pack: &PackRef| {
            bucket.is_given_up(pack.object) && (is_lost(pack) || controls.trusts_accepted)
        };

        // The pages are needed only to read the packs and to report the records of a missing pack.
        let reads_all = reads_packs && !controls.verified.borrow().contains(&id);
        let is_wanted = |pack: &PackRef| {
            !is_given_up(pack)
                && (reads_all || is_lost(pack) || self.is_suspect(pack.object, ObjectKind::Pack))
        };
        let wanted: Vec<PackRef> = table.packs.into_iter().filter(is_wanted).collect();
        if wanted.is_empty() && !reads_all && !self.is_suspect(stored.object, ObjectKind::Catalog) {
            return Ok(());
        }

        let load = async || Catalog::load(bucket, folder, stored).await;
        let Some(catalog) = self.read_index(id, load).await? else { return Ok(()) };
        for (pack, extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
            if wanted.contains(pack) {
                self.visit_pack(pack, extents, is_lost(pack)).await?;
            }
        }

        if reads_all {
            controls.verified.borrow_mut().insert(id);
        }
        Ok(())
    }

    async fn visit_pack(
        &mut self,
        pack: &PackRef,
        mut extents: Vec<(PartitionId, Extent)>,
        is_lost: bool,
    ) -> Result<(), BucketError> {
        let Self { bucket, folder, .. } = *self;
        let id = pack.object.id;
        let position = extents.first().map_or(0, |(_, extent)| extent.position);
        if !self.read.insert((id, position, extents.len())) && !is_lost {
            return Ok(());
        }
        let Err(error) =
            confirmed(async || pack.read_all(bucket, folder, &extents, drop).await).await?
        else {
            return Ok(());
        };

        let content = read_remains(bucket, folder, id).await?;
        extents.retain(|(partition, extent)| {
            !pack.has_extent(folder.lane, *partition, extent, &content)
        });
        if extents.is_empty() {
            return Ok(());
        }
        let Some(defect) = self.note(id, error) else { return Ok(()) };

        defect.is_lost = is_lost;
        let by_partition = extents.chunk_by(|(one, _), (next, _)| one == next);
        defect.partition_count = by_partition.clone().count();
        for of_one in by_partition.take(DEFECT_PARTITIONS_MAX) {
            let (partition, first) = of_one[0];
            let (_, last) = of_one[of_one.len() - 1];
            defect.offsets.push((partition, first.first..last.next));
        }
        for (partition, extent) in extents {
            self.lost.add(partition, extent.first..extent.next);
        }
        Ok(())
    }

    fn is_suspect(&self, object: ObjectRef, kind: ObjectKind) -> bool {
        !self.listing.has(object, kind)
            || self.controls.suspects.borrow().contains(&object.id.nonce)
    }

    /// Reads a root or a catalog. If any root or catalog is unreadable, nothing in this folder is swept.
    async fn read_index<T>(
        &mut self,
        object: ObjectId,
        read: impl AsyncFn() -> Result<T, BucketError>,
    ) -> Result<Option<T>, BucketError> {
        let result = confirmed(read).await?;
        self.is_reach_known &= result.is_ok();
        Ok(result.map_err(|error| _ = self.note(object, error)).ok())
    }

    /// Adds a defect, unless there are too many.
    fn note(&mut self, object: ObjectId, error: BucketError) -> Option<&mut Defect> {
        if self.defects.len() >= DEFECTS_MAX {
            return None;
        }
        self.controls.suspects.borrow_mut().insert(object.nonce);
        let lane = self.folder.lane;
        self.defects.push(Defect {
            lane,
            object,
            error,
            offsets: Vec::new(),
            partition_count: 0,
            is_lost: false,
        });
        self.defects.last_mut()
    }

    /// Returns up to `count_max` objects that the sweep may delete, or `None` if reachability is unknown.
    pub fn unused(&self, guide: LanePoint, count_max: usize) -> Option<Unused> {
        let is_unused = |id: &ObjectId| {
            if id.number > guide.root.id.number {
                return is_planted(Bug::SweepsUnfinishedUpload);
            }
            !self.reached.contains(id)
        };
        let mut unused = self.listing.objects().filter(|(id, _)| is_unused(id));

        let objects = unused.by_ref().take(count_max).collect();
        let is_complete = unused.next().is_none();
        self.is_reach_known.then_some(Unused { guide, objects, is_complete })
    }
}
