//! An inspection checks that all objects referenced by the lanes' current roots and by restore points exist. It then
//! sweeps the bucket, deleting the objects that no restore point needs.
//!
//! The sweep is based on the oldest retained restore point. An object is deleted if it is unreachable from that restore
//! point and its number is not above the number of the restore point's root. No later root can reach such an object,
//! see [`Root`].
//!
//! The bucket holds the only copy of old records, so nothing is deleted while a current root or the newest restore
//! point has a defect. Nothing is deleted in a lane with an unreadable root or catalog either.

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
    /// For a pack: the unreadable offsets, listed only for its first few partitions.
    pub offsets: Vec<(PartitionId, Range<Offset>)>,
    /// For a pack: the total number of its partitions.
    pub partition_count: usize,
    /// Whether a repair has searched for another copy of the records and found none.
    pub is_lost: bool,
}

/// Disjoint, non-adjacent offset ranges. Maps each partition and start offset to the exclusive end of the range.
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

/// State shared between a running inspection and its caller. A thorough inspection that is given the state of a failed
/// one resumes where that one stopped.
#[derive(Debug, Default)]
pub struct Controls {
    pub progress: Cell<Progress>,
    /// Checked before each delete request.
    pub may_delete: Cell<bool>,
    /// If set, a pack whose loss was accepted does not count as a defect, even if no repair has examined it.
    pub trusts_accepted: Cell<bool>,
    /// Nonces of the objects that have had a defect. Every inspection reads these objects, and adds any new defective
    /// ones.
    pub suspects: RefCell<BTreeSet<u64>>,
    /// The catalogs whose packs a thorough inspection has read.
    verified: RefCell<BTreeSet<ObjectId>>,
}

#[derive(Debug)]
pub struct Inspection {
    /// Knows the packs whose loss the operator has accepted.
    pub bucket: Bucket,
    pub claim: Claim,
    /// The newest restore point recorded in the metadata, and the lanes' current roots.
    pub newest: PointId,
    pub roots: BTreeMap<LaneFolder, ObjectRef>,
    /// The broker's wall-clock time when the inspection started.
    pub now: Wall,
    /// A restore point expires when it is older than this and has at least `successors_min` successors, so that neither
    /// a clock jump nor a burst of restore points can expire it early.
    pub points_kept_ms: u64,
    pub successors_min: usize,
    /// Whether to check all retained restore points and read all their objects. Otherwise the inspection only looks up
    /// the objects of the oldest and newest restore points, or of all of them if there are
    /// [suspects](Controls::suspects).
    pub is_thorough: bool,
    pub controls: Rc<Controls>,
}

#[derive(Debug, Default)]
pub struct Report {
    /// Defects of the current roots and the newest restore point, and the offsets stored in the affected packs.
    pub defects: Vec<Defect>,
    pub offsets: LostOffsets,
    /// Whether the newest restore point's own object is missing or damaged.
    pub lacks_newest_point: bool,
    /// Nonces of any other objects that earlier restore points are missing, and the latest incomplete restore point.
    /// Restore points are immutable, so a repair cannot fix these.
    pub earlier_defects: Vec<u64>,
    pub incomplete_point: Option<PointId>,
    /// The lanes that were swept completely, each with the latest erasure whose objects are all gone.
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

/// One lane's entries in several restore points, newest first.
type LanePoints = Vec<(PointId, LanePoint)>;

impl Inspection {
    /// # Errors
    /// A bucket request fails, or the cluster's claim is missing from the bucket.
    pub async fn run(self) -> Result<Report, BucketError> {
        self.read_claim().await?;
        let mut points = point::list(&self.bucket).await?;
        // An unchecked restore point must not cause its predecessors to expire.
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

            // After a restore from an older restore point, the previous owner's later restore points do not reference
            // all the objects that this cluster needs. They are not read, so the sweep is never based on one of them.
            if let Some(&(oldest, guide)) = lanes.last()
                && kept.first().is_some_and(|first| first.id == oldest)
            {
                // A repair may have restarted an erasure.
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

    /// Reads the claim. If it is missing, the broker may be seeing the wrong folder or an error page, which would make
    /// all objects look lost.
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
                // A restore point's number serves as its nonce.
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

    /// Visits the newest objects first, so that a shared defect is attributed to them.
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

        // Restore points are timestamped by the bucket's clock. A broker with a slow clock must not retain them for
        // longer, because erasures wait for them to expire.
        let now = points.last().map_or(self.now, |newest| newest.written_at.max(self.now));
        let expired_before = Wall(now.0.saturating_sub_unsigned(self.points_kept_ms));

        let candidates = &points[..points.len().saturating_sub(successors_min)];
        // A restore point that arrived after its successor may also have arrived after its objects were swept.
        let with_successors = candidates.iter().zip(points.iter().skip(1));
        with_successors
            .take_while(|(point, next)| {
                point.written_at < expired_before || point.written_at > next.written_at
            })
            .count()
    }

    /// Whether the first restore point arrived after a successor and after its objects were swept. Its writer had
    /// abandoned it, so it is deleted even if it has too few successors. Timestamps alone prove nothing, because
    /// copying the bucket changes them.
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

    /// Returns the lanes whose unused objects are all deleted, each with its latest erasure.
    ///
    /// A restore claims the bucket first and then chooses a restore point, whereas the sweep deletes restore points
    /// first and then checks for a claim. So either the restore cannot choose an expired restore point, or no object is
    /// deleted.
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

    /// Deletes objects as long as [`Controls::may_delete`] is set. Returns false if it was cleared.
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
