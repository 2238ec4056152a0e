//! The *inspection* checks that the objects of the lanes' present roots and of restore points exist.
//! Then it *sweeps*: it deletes what no point needs.
//!
//! The oldest point that is kept guides the sweep. An object goes if that point does not reach it, and its number is not
//! above that of the point's root. No later root can reach such an object, see [`Root`].
//!
//! The bucket has the only copy of old records. So nothing is deleted while a present root or the newest point has a defect, and nothing
//! in a lane with an unreadable root or catalog.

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
use crate::point::{self, LanePoint, ListedPoint, PointId, RestorePoint};
use crate::{Bucket, LaneFolder, ObjectId, ObjectKind, ObjectRef, Root};

/// Defects that one inspection reports.
pub const DEFECTS_MAX: usize = 4_096;
/// Objects that one sweep deletes. That bounds its memory.
const SWEPT_MAX: usize = 500_000;
/// Objects in one order to delete. S3 takes no more in a request.
const DELETED_AT_ONCE: usize = 1_000;

/// An object that a root or a point needs, and that is missing or damaged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Defect {
    pub lane: LaneId,
    pub object: ObjectId,
    pub error: BucketError,
    /// For a pack: its unreadable records, of its first partitions.
    pub offsets: Vec<(PartitionId, Range<Offset>)>,
    /// For a pack: the number of all its partitions.
    pub partition_count: usize,
    /// A repair has found no other copy of the records.
    pub is_lost: bool,
}

/// Ranges of offsets that do not touch. Each partition and first offset has the offset behind its range.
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

/// The values that an inspection and its caller exchange while it runs.
/// A thorough inspection that gets those of a failed one goes on where that has ended.
#[derive(Debug, Default)]
pub struct Controls {
    pub progress: Cell<Progress>,
    /// Checked before each order to delete.
    pub may_delete: Cell<bool>,
    /// An accepted pack is no defect, although no repair has looked at it.
    pub trusts_accepted: Cell<bool>,
    /// The nonces of the objects that have had a defect. Any inspection reads these, and adds those that it finds.
    pub suspects: RefCell<BTreeSet<u64>>,
    /// The catalogs whose packs a thorough inspection has read.
    verified: RefCell<BTreeSet<ObjectId>>,
}

#[derive(Debug)]
pub struct Inspection {
    /// Knows the packs whose loss the operator has accepted.
    pub bucket: Bucket,
    pub claim: Claim,
    /// The newest point in the metadata, and the lanes' present roots.
    pub newest: PointId,
    pub roots: BTreeMap<LaneFolder, ObjectRef>,
    /// The broker's clock at the beginning of the inspection.
    pub now: Wall,
    /// A point expires when it is older than this, and has at least `successors_min` successors. So neither a clock that
    /// jumps nor a burst of points lets the points expire early.
    pub points_kept_ms: u64,
    pub successors_min: usize,
    /// Checks all kept points, and reads all their objects. Otherwise it looks up those of the oldest and the newest one,
    /// or of all if there are [suspects](Controls::suspects).
    pub is_thorough: bool,
    pub controls: Rc<Controls>,
}

#[derive(Debug, Default)]
pub struct Report {
    /// The defects of the present roots and of the newest point, and the offsets in their packs.
    pub defects: Vec<Defect>,
    pub offsets: LostOffsets,
    /// The object of the newest point is missing or damaged.
    pub lacks_newest_point: bool,
    /// The nonces of the further objects that earlier points lack, and the latest point that is
    /// incomplete. No point ever changes, so no repair helps these.
    pub earlier_defects: Vec<u64>,
    pub incomplete_point: Option<PointId>,
    /// The lanes that were swept to the end, each with its last erasure that has left no object.
    pub erased: Vec<(LaneId, u64)>,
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
    let controls = Controls::default();
    let mut defects = Vec::new();
    for lane in &point.lanes {
        let mut survey = Survey::new(bucket, &controls, lane.folder).await?;
        survey.visit_point(lane, Depth::Index).await?;
        defects.append(&mut survey.defects);
    }
    Ok(defects)
}

/// Looks up all objects of these roots, for an attachment. Leaves out the losses that are known.
///
/// # Errors
/// The bucket fails.
pub async fn first_defect(
    bucket: &Bucket,
    roots: &BTreeMap<LaneFolder, ObjectRef>,
) -> Result<Option<Defect>, BucketError> {
    let controls = Controls { trusts_accepted: true.into(), ..Controls::default() };
    for (folder, root) in roots {
        let mut survey = Survey::new(bucket, &controls, *folder).await?;
        survey.visit_root(*root, Depth::Index).await?;
        if let Some(defect) = survey.defects.into_iter().find(|defect| !defect.is_lost) {
            return Ok(Some(defect));
        }
    }
    Ok(None)
}

/// A lane's part of some points, the newest first.
type LanePoints = Vec<(PointId, LanePoint)>;

impl Inspection {
    /// # Errors
    /// The bucket fails, or lacks the cluster's claim.
    pub async fn run(self) -> Result<Report, BucketError> {
        self.read_claim().await?;
        let mut points = point::list(&self.bucket).await?;
        // A point that is not checked must not make its predecessors expire.
        points.retain(|point| point.id <= self.newest);
        let mut expired_count = self.expired_count(&points);
        while self.is_first_void(&points[expired_count..]).await? {
            expired_count += 1;
        }
        let (expired, kept) = points.split_at(expired_count);

        let mut report = Report::default();
        let by_folder = self.read_points(kept, &mut report).await?;
        self.controls.progress.set(Progress { lanes_done: 0, lane_count: by_folder.len() as u32 });

        let mut unused = Vec::<Unused>::new();
        for (folder, lanes) in by_folder {
            let survey = self.survey(folder, &lanes, &mut report).await?;

            // After a restore from an older point, the later points of the former owner lack objects
            // that this one needs. Those points are not read, so none of them is a guide.
            if let Some(&(oldest, guide)) = lanes.last()
                && kept.first().is_some_and(|first| first.id == oldest)
            {
                // A repair may have begun an erasure again.
                let erased = lanes.iter().map(|(_, lane)| lane.erased).fold(guide.erased, u64::min);
                let room =
                    SWEPT_MAX - unused.iter().map(|found| found.objects.len()).sum::<usize>();
                unused.extend(survey.unused(LanePoint { erased, ..guide }, room));
            }
            self.update(|progress| progress.lanes_done += 1);
        }

        self.read_claim().await?;
        if report.defects.is_empty() && !report.lacks_newest_point {
            report.erased = self.sweep(expired, unused).await?;
        }
        Ok(report)
    }

    /// Reads the claim. If it is missing, the broker may see a wrong folder or an error page, where all objects seem lost.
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
                // The nonce of a point is its number.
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

    /// Visits the newest objects first, so that they get the blame for the defects that they share.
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
        // A lane is reported as a whole, so that the offsets belong to the objects.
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
        if !is_late || first.id.generation != self.claim.generation {
            return Ok(false);
        }

        // A pack may be missing because it is lost. Only a missing root shows the sweep.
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
        let (standing, _) = self.claim.check(&self.bucket).await?;
        Ok(standing == Standing::Owner)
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

impl Report {
    fn add_earlier(&mut self, point: PointId, nonce: u64) {
        self.incomplete_point = self.incomplete_point.max(Some(point));
        if self.earlier_defects.len() < DEFECTS_MAX {
            self.earlier_defects.push(nonce);
        }
    }
}
