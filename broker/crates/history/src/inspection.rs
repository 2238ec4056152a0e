//! The *inspection* checks that the objects of restore points exist. Then it *sweeps*: it deletes what no point needs.
//!
//! The oldest point that is kept guides the sweep. An object goes if that point does not reach it, and its number is not
//! above that of the point's root. No later root can reach such an object, see [`Root`].
//!
//! The bucket has the only copy of old records. So nothing is deleted while the newest point has a defect, and nothing
//! in a lane with an unreadable root or catalog.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::checksum::is_body_intact;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};

use crate::point::{self, LanePoint, ListedPoint, RestorePoint};
use crate::{
    Bucket, Catalog, CatalogRef, LaneFolder, ObjectId, ObjectKind, ObjectRef, Root, Table, claim,
    names,
};

/// Defects that one inspection reports.
pub const DEFECTS_MAX: usize = 4_096;
/// Partitions that a defect names.
const DEFECT_PARTITIONS_MAX: usize = 16;
/// Objects that one sweep deletes. That bounds its memory.
const SWEPT_MAX: usize = 500_000;
/// Objects in one order to delete. S3 takes no more in a request.
const DELETED_AT_ONCE: usize = 1_000;

/// An object that a point needs, and that is missing or damaged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Defect {
    pub lane: LaneId,
    pub object: ObjectId,
    pub error: BucketError,
    /// For a pack: the records in it, of its first partitions.
    pub offsets: Vec<(PartitionId, Range<Offset>)>,
    /// For a pack: the number of all its partitions.
    pub partition_count: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    pub lanes_done: u32,
    pub lane_count: u32,
}

/// The values that an inspection and its caller exchange while it runs.
/// A thorough inspection that gets those of a failed one goes on where that has ended.
#[derive(Debug, Default)]
pub struct Controls {
    pub progress: Cell<Progress>,
    /// Checked before each order to delete.
    pub may_delete: Cell<bool>,
    /// The nonces of the objects that have had a defect. Any inspection reads these, and adds those that it finds.
    pub suspects: RefCell<BTreeSet<u64>>,
    /// The catalogs whose packs a thorough inspection has read.
    verified: RefCell<BTreeSet<ObjectId>>,
}

#[derive(Debug)]
pub struct Inspection {
    pub bucket: Bucket,
    pub generation: u64,
    /// The broker's clock at the beginning of the inspection.
    pub now: Wall,
    /// A point expires when it is older than this, and has at least `successors_min` successors. So neither a clock that
    /// jumps nor a burst of points lets the points expire early.
    pub points_kept_ms: u64,
    pub successors_min: usize,
    /// Checks all kept points, and reads all their objects. Otherwise it looks up those of the oldest and the newest one,
    /// or of all if there are [suspects](Controls::suspects).
    pub is_thorough: bool,
    /// The nonces of the objects whose loss the operator has accepted.
    pub accepted: BTreeSet<u64>,
    pub controls: Rc<Controls>,
}

#[derive(Debug, Default)]
pub struct Report {
    pub defects: Vec<Defect>,
    /// The lanes that were swept to the end, each with its last erasure that has left no object.
    pub erased: Vec<(LaneId, u64)>,
}

/// The objects in one folder, and those of them that some points reach.
struct Survey<'a> {
    inspection: &'a Inspection,
    folder: LaneFolder,
    sizes: BTreeMap<(ObjectId, ObjectKind), u64>,
    reached: BTreeSet<ObjectId>,
    /// False once a root or a catalog was unreadable.
    is_reach_known: bool,
    defects: Vec<Defect>,
}

/// The objects to delete in one folder.
struct Unused {
    guide: LanePoint,
    objects: Vec<(ObjectId, ObjectKind)>,
    is_complete: bool,
}

/// Looks up all objects of a point, for a restore.
///
/// # Errors
/// The bucket fails.
pub async fn find_defects(
    bucket: &Bucket,
    point: &RestorePoint,
) -> Result<Vec<Defect>, BucketError> {
    let inspection = Inspection {
        bucket: bucket.clone(),
        generation: point.id.generation,
        now: point.time,
        points_kept_ms: u64::MAX,
        successors_min: usize::MAX,
        is_thorough: false,
        accepted: BTreeSet::new(),
        controls: Rc::default(),
    };

    let mut defects = Vec::new();
    for lane in &point.lanes {
        let mut survey = Survey::new(&inspection, lane.folder).await?;
        survey.visit_lane(lane).await?;
        defects.append(&mut survey.defects);
    }
    Ok(defects)
}

impl Inspection {
    /// # Errors
    /// The bucket fails, or a point is unreadable.
    pub async fn run(self) -> Result<Report, BucketError> {
        let points = point::list(&self.bucket).await?;
        let mut expired_count = self.expired_count(&points);
        while self.is_first_void(&points[expired_count..]).await? {
            expired_count += 1;
        }
        let (expired, kept) = points.split_at(expired_count);

        // After a restore from an older point, the later points of the former owner lack objects that this one needs.
        let is_own = |point: &&ListedPoint| point.id.generation == self.generation;
        let own: Vec<_> = kept.iter().filter(is_own).collect();
        let has_guide = own.len() == kept.len();
        if own.is_empty() {
            return Err(BucketError::new(
                BucketErrorKind::Missing,
                "points",
                "no restore point of this cluster is left",
            ));
        }

        // The newest point comes first in each folder, so that it gets the blame for the defects that it shares.
        let mut by_folder = BTreeMap::<LaneFolder, Vec<(usize, LanePoint)>>::new();
        let visits_all = self.is_thorough || !self.controls.suspects.borrow().is_empty();
        for (age, listed) in own.iter().rev().enumerate() {
            if visits_all || age == 0 || age == own.len() - 1 {
                for lane in point::read(&self.bucket, listed.id).await?.lanes {
                    by_folder.entry(lane.folder).or_default().push((age, lane));
                }
            }
        }

        let mut report = Report::default();
        let mut unused = Vec::<Unused>::new();
        let mut is_newest_whole = true;
        self.update(|progress| {
            *progress = Progress { lanes_done: 0, lane_count: by_folder.len() as u32 }
        });

        for (folder, lanes) in by_folder {
            let mut survey = Survey::new(&self, folder).await?;
            for (age, lane) in &lanes {
                survey.visit_lane(lane).await?;
                is_newest_whole &= *age > 0 || survey.defects.is_empty();
            }

            let guide = lanes.last().filter(|(age, _)| has_guide && *age == own.len() - 1);
            let room = SWEPT_MAX - unused.iter().map(|found| found.objects.len()).sum::<usize>();
            unused.extend(guide.and_then(|(_, guide)| survey.unused(guide, room)));

            report.defects.append(&mut survey.defects);
            report.defects.truncate(DEFECTS_MAX);
            self.update(|progress| progress.lanes_done += 1);
        }

        if is_newest_whole {
            report.erased = self.sweep(expired, unused).await?;
        }
        Ok(report)
    }

    fn expired_count(&self, points: &[ListedPoint]) -> usize {
        let successors_min = self.successors_min.max(1);

        // The points have their times from the bucket's clock. A broker whose clock is behind must not keep them longer,
        // since erasures wait for them.
        let now = points.last().map_or(self.now, |newest| newest.written_at.max(self.now));
        let expired_before = Wall(now.0.saturating_sub_unsigned(self.points_kept_ms));

        let candidates = &points[..points.len().saturating_sub(successors_min)];
        // A point that has arrived after its successor may have come after the sweep of its objects too.
        let with_successors = candidates.iter().zip(points.iter().skip(1));
        with_successors
            .take_while(|(point, next)| {
                point.written_at < expired_before || point.written_at > next.written_at
            })
            .count()
    }

    /// Whether the first point has arrived after a successor, and after a sweep of its objects. Its writer had given it
    /// up, so it goes even if it has few successors. The times alone prove nothing: a copy of the bucket changes them.
    async fn is_first_void(&self, points: &[ListedPoint]) -> Result<bool, BucketError> {
        let Some((first, later)) = points.split_first() else { return Ok(false) };
        let is_late = later.iter().any(|next| next.written_at < first.written_at);
        if !is_late || first.id.generation != self.generation {
            return Ok(false);
        }

        // A pack may be missing because it is lost. Only a missing root shows the sweep.
        for lane in point::read(&self.bucket, first.id).await?.lanes {
            match Root::load(&self.bucket, lane.folder, Some(lane.root)).await {
                Err(error) if error.kind == BucketErrorKind::Missing => return Ok(true),
                Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
                _ => {}
            }
        }
        Ok(false)
    }

    fn is_suspect(&self, object: ObjectRef) -> bool {
        self.controls.suspects.borrow().contains(&object.id.nonce)
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.controls.progress.get();
        change(&mut progress);
        self.controls.progress.set(progress);
    }

    /// Returns the lanes whose unused objects are all gone, each with its last erasure.
    ///
    /// A restore first claims the bucket, and then chooses a point. This deletes the points, and then looks for a claim.
    /// So either the restore cannot choose an expired point, or no object is deleted.
    async fn sweep(
        &self,
        expired: &[ListedPoint],
        unused: Vec<Unused>,
    ) -> Result<Vec<(LaneId, u64)>, BucketError> {
        let names = expired.iter().map(|point| point.id.name());
        if !self.is_owner().await? || !self.delete(names).await? || !self.is_owner().await? {
            return Ok(Vec::new());
        }

        let mut erased = Vec::new();
        for Unused { guide, objects, is_complete } in unused {
            let names = objects.iter().map(|(id, kind)| guide.folder.name(*id, *kind));
            if self.delete(names).await? && is_complete {
                erased.push((guide.folder.lane, guide.erased));
            }
        }
        Ok(erased)
    }

    async fn is_owner(&self) -> Result<bool, BucketError> {
        let newest = claim::newest_generation(&self.bucket).await?;
        Ok(newest == self.generation)
    }

    /// Deletes objects while [`Controls::may_delete`] holds. Returns false if it no longer does.
    async fn delete(&self, names: impl Iterator<Item = String>) -> Result<bool, BucketError> {
        let mut names = names.map(String::into_boxed_str).peekable();
        while self.controls.may_delete.get() && names.peek().is_some() {
            self.bucket.delete(names.by_ref().take(DELETED_AT_ONCE).collect()).await?;
        }
        Ok(self.controls.may_delete.get() && names.peek().is_none())
    }
}

impl<'a> Survey<'a> {
    async fn new(inspection: &'a Inspection, folder: LaneFolder) -> Result<Self, BucketError> {
        let listed = inspection.bucket.list(&folder.path()).await?;
        let sizes =
            listed.iter().filter_map(|object| Some((names::parse(&object.name)?, object.bytes)));

        Ok(Self {
            inspection,
            folder,
            sizes: sizes.collect(),
            reached: BTreeSet::new(),
            is_reach_known: true,
            defects: Vec::new(),
        })
    }

    /// Checks the objects of a lane's point. Skips the catalogs and packs that an earlier call has reached.
    async fn visit_lane(&mut self, lane: &LanePoint) -> Result<(), BucketError> {
        let (bucket, folder) = (&self.inspection.bucket, self.folder);
        self.reached.extend([lane.state.id, lane.root.id]);

        let mut checked = self.look_up(lane.state, ObjectKind::State);
        if checked.is_ok()
            && (self.inspection.is_thorough || self.inspection.is_suspect(lane.state))
        {
            let damaged = BucketError::damaged(&folder.name(lane.state.id, ObjectKind::State));
            let state = folder.get(bucket, lane.state, ObjectKind::State).await;
            checked = state.and_then(|body| is_body_intact(&body).then_some(()).ok_or(damaged));
        }
        self.note(lane.state.id, checked)?;

        let root = Root::load(bucket, folder, Some(lane.root)).await;
        let Some(root) = self.note_index(lane.root.id, root)? else { return Ok(()) };
        for catalog in root.catalogs() {
            if self.reached.insert(catalog.object.id) {
                self.visit_catalog(catalog).await?;
            }
        }
        Ok(())
    }

    async fn visit_catalog(&mut self, stored: &CatalogRef) -> Result<(), BucketError> {
        let (bucket, folder) = (&self.inspection.bucket, self.folder);
        let table = match self.look_up(stored.object, ObjectKind::Catalog) {
            Ok(()) => Table::load(bucket, folder, stored).await,
            Err(error) => Err(error),
        };
        let Some(table) = self.note_index(stored.object.id, table)? else { return Ok(()) };

        // The pages are needed only to read the packs, and to name the records of a missing one.
        let is_new = |object: ObjectRef| !self.reached.contains(&object.id);
        let inspection = self.inspection;
        let verified = &inspection.controls.verified;
        let reads_all = inspection.is_thorough && !verified.borrow().contains(&stored.object.id);
        let is_suspect = |object| {
            inspection.is_suspect(object) || self.look_up(object, ObjectKind::Pack).is_err()
        };
        let is_wanted = |object| is_new(object) && (reads_all || is_suspect(object));
        let wanted: Vec<_> =
            (0..table.packs.len()).filter(|at| is_wanted(table.packs[*at].object)).collect();
        self.reached.extend(table.packs.iter().map(|pack| pack.object.id));
        if wanted.is_empty() && !reads_all && !inspection.is_suspect(stored.object) {
            return Ok(());
        }

        let catalog = Catalog::load(bucket, folder, stored).await;
        let Some(catalog) = self.note(stored.object.id, catalog)? else { return Ok(()) };
        let packs = catalog.packs().iter().zip(catalog.extents_by_pack()).enumerate();

        for (_, (pack, extents)) in packs.filter(|(at, _)| wanted.contains(at)) {
            let checked = match self.look_up(pack.object, ObjectKind::Pack) {
                Ok(()) => pack.read_all(bucket, folder, &extents, drop).await,
                Err(error) => Err(error),
            };
            if self.note(pack.object.id, checked)?.is_none()
                && let Some(defect) =
                    self.defects.last_mut().filter(|last| last.object == pack.object.id)
            {
                let by_partition = extents.chunk_by(|(one, _), (next, _)| one == next);
                defect.partition_count = by_partition.clone().count();
                for of_one in by_partition.take(DEFECT_PARTITIONS_MAX) {
                    let ((partition, first), (_, last)) = (of_one[0], of_one[of_one.len() - 1]);
                    defect.offsets.push((partition, first.first..last.next));
                }
            }
        }

        if reads_all {
            verified.borrow_mut().insert(stored.object.id);
        }
        Ok(())
    }

    /// Compares an object with the listing.
    fn look_up(&self, object: ObjectRef, kind: ObjectKind) -> Result<(), BucketError> {
        let name = || self.folder.name(object.id, kind);
        match self.sizes.get(&(object.id, kind)) {
            Some(bytes) if *bytes == u64::from(object.bytes) => Ok(()),
            Some(_) => Err(BucketError::damaged(&name())),
            None => Err(BucketError::new(BucketErrorKind::Missing, &name(), "")),
        }
    }

    /// Turns a missing or damaged object into a defect. A failure of the bucket itself ends the inspection.
    fn note<T>(
        &mut self,
        object: ObjectId,
        result: Result<T, BucketError>,
    ) -> Result<Option<T>, BucketError> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) if error.kind == BucketErrorKind::Unavailable => return Err(error),
            Err(error) => error,
        };

        if !self.inspection.accepted.contains(&object.nonce) && self.defects.len() < DEFECTS_MAX {
            self.inspection.controls.suspects.borrow_mut().insert(object.nonce);
            let (lane, offsets) = (self.folder.lane, Vec::new());
            self.defects.push(Defect { lane, object, error, offsets, partition_count: 0 });
        }
        Ok(None)
    }

    /// As [`Self::note`], for a root or a catalog. If one is unreadable, nothing in this folder is swept.
    fn note_index<T>(
        &mut self,
        object: ObjectId,
        result: Result<T, BucketError>,
    ) -> Result<Option<T>, BucketError> {
        self.is_reach_known &= result.is_ok();
        self.note(object, result)
    }

    /// Up to `count_max` objects that the sweep may delete. `None` if that is unknown.
    fn unused(&self, guide: &LanePoint, count_max: usize) -> Option<Unused> {
        let is_old = |id: &ObjectId| {
            id.number <= guide.root.id.number || is_planted(Bug::SweepsUnfinishedUpload)
        };
        let mut unused =
            self.sizes.keys().filter(|(id, _)| is_old(id) && !self.reached.contains(id));

        let objects = unused.by_ref().take(count_max).copied().collect();
        let is_complete = unused.next().is_none();
        self.is_reach_known.then_some(Unused { guide: *guide, objects, is_complete })
    }
}
