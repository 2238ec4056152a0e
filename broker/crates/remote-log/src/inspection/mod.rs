//! An inspection looks up every object that is referenced by a lane's current root or by a restore point, to check that
//! the object exists. The inspection then sweeps the bucket, deleting the objects that are not needed by any restore
//! point.
//!
//! The sweep is based on the oldest retained restore point. An object is deleted if that restore point does not
//! reference it, and if the object's number shows that it was written no later than the restore point's root. Later
//! roots cannot reference such an object either; see [`Root`].
//!
//! The bucket holds the only copy of old records, so nothing is deleted while a current root or the newest restore
//! point has a defect. Likewise, nothing is deleted in a lane that has an unreadable root or catalog.

mod orphans;
mod survey;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use survey::{Depth, Survey};

use crate::claim::{self, Claim, Standing};
use crate::damage::confirmed;
use crate::lineage::generation_of;
use crate::point::{self, LanePoint, ListedPoint, PointId, RestorePoint};
use crate::{Bucket, LaneFolder, ObjectId, ObjectKind, ObjectRef, Root};

/// Maximum number of defects that one inspection reports.
pub const DEFECTS_MAX: usize = 4_096;
/// Maximum number of objects that one sweep deletes. This bounds the sweep's memory use.
const SWEPT_MAX: usize = 500_000;
/// Objects per delete request. This is S3's limit.
const DELETED_AT_ONCE: usize = 1_000;

/// A missing or damaged object that a root or a restore point needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Defect {
    pub lane: LaneId,
    pub object: ObjectId,
    pub error: BucketError,
    /// The unreadable offsets, if the object is a pack. They are listed only for the pack's first few partitions.
    pub offsets: Vec<(PartitionId, Range<Offset>)>,
    /// The total number of partitions with unreadable offsets, if the object is a pack.
    pub partition_count: usize,
    /// Whether a repair has searched for another copy of the records and found none.
    pub is_lost: bool,
}

/// Disjoint, non-adjacent offset ranges. Maps each (partition, start offset) pair to the exclusive end of the range.
#[derive(Debug, Default)]
pub struct LostOffsets(BTreeMap<(PartitionId, Offset), Offset>);

impl LostOffsets {
    fn add(&mut self, partition: PartitionId, mut offsets: Range<Offset>) {
        while let Some((&(_, first), &end)) =
            self.0.range((partition, Offset(0))..=(partition, offsets.end)).next_back()
            && end >= offsets.start
        {
            self.0.remove(&(partition, first));
            offsets = offsets.start.min(first)..offsets.end.max(end);
        }
        self.0.insert((partition, offsets.start), offsets.end);
    }

    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, Range<Offset>)> {
        self.0.iter().map(|(&(partition, first), &end)| (partition, first..end))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    pub lanes_done: u32,
    pub lane_count: u32,
}

/// State shared between a running inspection and its caller. If an inspection fails, the caller can pass the
/// same state to the next inspection, which then resumes where the failed one stopped.
#[derive(Debug, Default)]
pub struct Controls {
    pub progress: Cell<Progress>,
    /// Whether the sweep may delete objects. Checked before each delete request.
    pub may_delete: Cell<bool>,
    /// If set, a pack that was accepted as lost does not count as a defect, even before a repair has examined it.
    pub trusts_accepted: bool,
    /// Nonces of the objects that have had a defect. Every inspection reads these objects, and adds any newly found
    /// defective objects to the set.
    pub suspects: RefCell<BTreeSet<u64>>,
    /// The part of the remote log that is read even if the inspection is not thorough.
    pub scrub: Cell<Scrub>,
    /// The catalogs whose packs have all been read.
    verified: RefCell<BTreeSet<ObjectId>>,
}

/// One inspection's share of the scrub, which reads the whole remote log once per period.
///
/// Each catalog has a fixed time within the period, derived from its random nonce. So the scrub keeps no position, and
/// its load is spread evenly.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scrub {
    /// 0 turns the scrub off.
    pub period_ms: u64,
    /// The catalogs are due whose time is within the `duration_ms` before `end`.
    pub end: Wall,
    pub duration_ms: u64,
}

impl Scrub {
    fn includes(self, catalog: ObjectId) -> bool {
        let Some(own_time) = catalog.nonce.checked_rem(self.period_ms) else { return false };
        let since_own_time = self.end.0.cast_unsigned().wrapping_sub(own_time) % self.period_ms;
        since_own_time < self.duration_ms
    }
}

#[derive(Debug)]
pub struct Inspection {
    /// The bucket handle. It also lists the packs that the operator has accepted as lost.
    pub bucket: Bucket,
    pub claim: Claim,
    /// The newest restore point recorded in the metadata. `roots` holds the lanes' current roots.
    pub newest: PointId,
    pub roots: BTreeMap<LaneFolder, ObjectRef>,
    /// The broker's wall-clock time when the inspection started.
    pub now: Wall,
    /// A restore point expires once it is older than this and has at least `successors_min` successors. Requiring both
    /// means that neither a clock jump nor a burst of new restore points can expire it early.
    pub points_kept_ms: u64,
    pub successors_min: usize,
    /// Whether to check all retained restore points and read all their objects. An ordinary inspection only looks up
    /// the objects of the oldest and the newest restore point. If there are [suspects](Controls::suspects), it looks up
    /// the objects of all restore points.
    pub is_thorough: bool,
    pub controls: Rc<Controls>,
}

#[derive(Debug, Default)]
pub struct Report {
    /// Defects in the current roots and in the newest restore point. `offsets` holds the unreadable offsets in the
    /// affected packs.
    pub defects: Vec<Defect>,
    pub offsets: LostOffsets,
    /// Whether the newest restore point's own object is missing or damaged.
    pub lacks_newest_point: bool,
    /// Nonces of the defective objects that are needed only by earlier restore points. `incomplete_point` is the latest
    /// restore point that is affected. Restore points are immutable, so a repair cannot fix these defects.
    pub earlier_defects: Vec<u64>,
    pub incomplete_point: Option<PointId>,
    /// The lanes that were swept completely. Each lane comes with the number of its latest complete erasure. An erasure
    /// is complete when none of the erased data remains in the bucket.
    pub erased: Vec<(LaneId, u64)>,
}

/// The objects to delete in one folder.
struct Unused {
    guide: LanePoint,
    objects: Vec<(ObjectId, ObjectKind)>,
    is_complete: bool,
}

/// Looks up all objects of a restore point, in preparation for a restore.
///
/// # Errors
/// A bucket request fails.
pub async fn find_defects(
    bucket: &Bucket,
    point: &RestorePoint,
) -> Result<Vec<Defect>, BucketError> {
    let controls = Controls::default();
    let mut defects = Vec::new();
    for lane in &point.lanes {
        let mut survey = Survey::new(bucket, &controls, lane.folder).await?;
        survey.visit_point(lane, Depth::Index).await?;
        defects.append(&mut survey.defects);
    }
    Ok(defects)
}

/// Looks up all objects of these roots when a bucket is being attached. Ignores known losses.
///
/// # Errors
/// A bucket request fails.
pub async fn first_defect(
    bucket: &Bucket,
    roots: &BTreeMap<LaneFolder, ObjectRef>,
) -> Result<Option<Defect>, BucketError> {
    let controls = Controls { trusts_accepted: true, ..Controls::default() };
    for (folder, root) in roots {
        let mut survey = Survey::new(bucket, &controls, *folder).await?;
        survey.visit_root(*root, Depth::Index).await?;
        if let Some(defect) = survey.defects.into_iter().find(|defect| !defect.is_lost) {
            return Ok(Some(defect));
        }
    }
    Ok(None)
}

/// One lane's entries in several restore points, newest first.
type LanePoints = Vec<(PointId, LanePoint)>;

impl Inspection {
    /// # Errors
    /// A bucket request fails, or the cluster's claim is missing from the bucket.
    pub async fn run(self) -> Result<Report, BucketError> {
        self.read_claim().await?;
        let mut points = point::list(&self.bucket).await?;
        // Ignore restore points that are newer than `newest`. This inspection does not check them, so they must not
        // count as successors when older restore points are considered for expiry.
        points.retain(|point| point.id <= self.newest);
        let mut expired_count = self.expired_count(&points);
        while self.is_first_void(&points[expired_count..]).await? {
            expired_count += 1;
        }
        let (expired, kept) = points.split_at(expired_count);

        let mut report = Report::default();
        let by_folder = self.read_points(kept, &mut report).await?;
        self.controls.progress.set(Progress { lanes_done: 0, lane_count: by_folder.len() as u32 });

        let owned = by_folder.keys().copied().collect();
        let mut unused = Vec::<Unused>::new();
        for (folder, lanes) in by_folder {
            let survey = self.survey(folder, &lanes, &mut report).await?;

            // Sweep only if this inspection has read the oldest retained restore point. An inspection never reads the
            // restore points of the bucket's previous owner. This cluster may have been restored from one of that
            // owner's older restore points. In that case, the owner's later restore points do not reference all the
            // objects that this cluster needs.
            if let Some(&(oldest, guide)) = lanes.last()
                && kept.first().is_some_and(|first| first.id == oldest)
            {
                // Use the lowest erasure number among the restore points, because a repair may have lowered it to
                // restart an erasure.
                let erased = lanes.iter().map(|(_, lane)| lane.erased).fold(guide.erased, u64::min);
                let room =
                    SWEPT_MAX - unused.iter().map(|found| found.objects.len()).sum::<usize>();
                unused.extend(survey.unused(LanePoint { erased, ..guide }, room));
            }
            self.update(|progress| progress.lanes_done += 1);
        }

        self.read_claim().await?;
        if report.defects.is_empty() && !report.lacks_newest_point {
            report.erased = self.sweep(expired, unused, &owned).await?;
        }
        Ok(report)
    }

    /// Reads the claim. If the claim is missing, the broker may be seeing the wrong folder or an error page, which
    /// would make all objects look lost.
    async fn read_claim(&self) -> Result<Claim, BucketError> {
        confirmed(async || claim::read(&self.bucket, self.claim.generation).await).await?
    }

    async fn read_points(
        &self,
        kept: &[ListedPoint],
        report: &mut Report,
    ) -> Result<BTreeMap<LaneFolder, LanePoints>, BucketError> {
        let is_earlier = |id: &PointId| id.generation == self.claim.generation && *id < self.newest;
        let mut visited: Vec<_> = kept.iter().map(|point| point.id).filter(is_earlier).collect();
        if !self.is_thorough && self.controls.suspects.borrow().is_empty() {
            visited.truncate(1);
        }
        visited.push(self.newest);

        let mut by_folder: BTreeMap<_, _> =
            self.roots.keys().map(|folder| (*folder, Vec::new())).collect();
        for id in visited.into_iter().rev() {
            let Some(point) = point::find(&self.bucket, id).await? else {
                // Suspects are identified by nonce. A restore point has no nonce, so its number is used instead.
                self.controls.suspects.borrow_mut().insert(id.number);
                report.add_earlier(id, id.number);
                report.lacks_newest_point |= id == self.newest;
                continue;
            };
            for lane in point.lanes {
                by_folder.entry(lane.folder).or_default().push((id, lane));
            }
        }
        Ok(by_folder)
    }

    /// Checks one lane's objects, from the current root back to the oldest restore point. If several roots share a
    /// defective object, this order attributes the defect to the newest of those roots.
    async fn survey(
        &self,
        folder: LaneFolder,
        lanes: &LanePoints,
        report: &mut Report,
    ) -> Result<Survey<'_>, BucketError> {
        let depth = |ordinary| if self.is_thorough { Depth::All } else { ordinary };
        let mut survey = Survey::new(&self.bucket, &self.controls, folder).await?;
        let mut lanes = lanes.iter().peekable();

        if let Some(root) = self.roots.get(&folder) {
            survey.visit_root(*root, depth(Depth::Backup)).await?;
        }
        if let Some((_, lane)) = lanes.next_if(|(id, _)| *id == self.newest) {
            survey.visit_point(lane, depth(Depth::Backup)).await?;
        }
        // Report all of a lane's defects or none, so that the reported offsets match the reported objects.
        let mut defects = std::mem::take(&mut survey.defects);
        if report.defects.len() + defects.len() <= DEFECTS_MAX {
            report.defects.append(&mut defects);
            report.offsets.0.append(&mut survey.lost.0);
        }

        for (id, lane) in lanes {
            survey.visit_point(lane, depth(Depth::Index)).await?;
            survey
                .defects
                .drain(..)
                .for_each(|defect| report.add_earlier(*id, defect.object.nonce));
        }
        Ok(survey)
    }

    fn expired_count(&self, points: &[ListedPoint]) -> usize {
        let successors_min = self.successors_min.max(1);

        // Restore points are timestamped by the bucket's clock, so use the newest restore point's time if that is ahead
        // of this broker's clock. Otherwise a slow broker clock would extend the life of restore points, and delay the
        // erasures that wait for them to expire.
        let now = points.last().map_or(self.now, |newest| newest.written_at.max(self.now));
        let expired_before = Wall(now.0.saturating_sub_unsigned(self.points_kept_ms));

        let candidates = &points[..points.len().saturating_sub(successors_min)];
        // A restore point also counts as expired if it was written after its successor. Such a delayed write may have
        // arrived after the restore point's objects were already swept.
        let with_successors = candidates.iter().zip(points.iter().skip(1));
        with_successors
            .take_while(|(point, next)| {
                point.written_at < expired_before || point.written_at > next.written_at
            })
            .count()
    }

    /// Whether the first restore point is the result of a delayed write. Such a write reaches the bucket after a later
    /// restore point, when the delayed restore point's objects have already been swept. The writer has abandoned that
    /// restore point by then, so it is deleted even if it has too few successors. Timestamps alone do not prove a
    /// delayed write, because they change when the bucket is copied.
    async fn is_first_void(&self, points: &[ListedPoint]) -> Result<bool, BucketError> {
        let Some((first, later)) = points.split_first() else { return Ok(false) };
        let is_late = later.iter().any(|next| next.written_at < first.written_at);
        if !is_late || first.id.generation != self.claim.generation {
            return Ok(false);
        }

        // A missing pack may simply be lost. Only a missing root is evidence of a sweep.
        let Some(point) = point::find(&self.bucket, first.id).await? else { return Ok(false) };
        for lane in point.lanes {
            let root =
                confirmed(async || Root::load(&self.bucket, lane.folder, Some(lane.root)).await)
                    .await?;
            if root.is_err_and(|error| error.kind == BucketErrorKind::Missing) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.controls.progress.get();
        change(&mut progress);
        self.controls.progress.set(progress);
    }

    /// Deletes the expired restore points and the unused objects. Returns the lanes in which all unused objects were
    /// deleted, together with each lane's latest erasure.
    ///
    /// The sweep must not delete objects that a concurrent restore needs. A restore first claims the bucket and then
    /// chooses a restore point. The sweep first deletes the expired restore points and then checks for a new claim. So
    /// either the sweep sees the claim and deletes no objects, or the expired restore points are gone before the
    /// restore chooses one.
    async fn sweep(
        &self,
        expired: &[ListedPoint],
        unused: Vec<Unused>,
        owned: &BTreeSet<LaneFolder>,
    ) -> Result<Vec<(LaneId, u64)>, BucketError> {
        let names = expired.iter().map(|point| point.id.name());
        if !self.is_owner().await? || !self.delete(names).await? || !self.is_owner().await? {
            return Ok(Vec::new());
        }

        // `guide` is the lane's part of the oldest restore point. If this generation has written its root, the restore points of earlier
        // generations are gone, and so is the need for their folders.
        let generation = self.claim.generation;
        let is_own = |unused: &Unused| generation_of(unused.guide.root.id) == generation;
        if generation > 1 && unused.iter().any(is_own) {
            let orphans = orphans::list(&self.bucket, owned, generation).await?;
            if !self.is_owner().await? || !self.delete(orphans.into_iter()).await? {
                return Ok(Vec::new());
            }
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
        let (standing, _) = self.claim.check(&self.bucket).await?;
        Ok(standing == Standing::Owner)
    }

    /// Deletes objects as long as [`Controls::may_delete`] is set. Returns false if the flag was cleared.
    async fn delete(&self, names: impl Iterator<Item = String>) -> Result<bool, BucketError> {
        let mut names = names.map(String::into_boxed_str).peekable();
        while self.controls.may_delete.get() && names.peek().is_some() {
            self.bucket.delete(names.by_ref().take(DELETED_AT_ONCE).collect()).await?;
        }
        Ok(self.controls.may_delete.get() && names.peek().is_none())
    }
}

impl Report {
    fn add_earlier(&mut self, point: PointId, nonce: u64) {
        self.incomplete_point = self.incomplete_point.max(Some(point));
        if self.earlier_defects.len() < DEFECTS_MAX {
            self.earlier_defects.push(nonce);
        }
    }
}
