//! Runs the leader's uploads, one at a time. An upload stores new objects, and ends with a lane checkpoint that names
//! the new root.
//!
//! ```text
//! Idle ─ Queued ─ Scanning ─ Writing ─ Proposed ─ Committing ─ Idle
//! ```
//! Until that checkpoint is committed, the previous root stays in effect. So a failed upload is simply restarted, and
//! nothing here has to outlive the leadership.
//!
//! This file holds the state. `schedule` chooses the next upload's task, and `handler` moves it through the stages.
//! `tier/mod.rs` has an overview.

mod failures;
mod handler;
mod point;
mod repacks;
mod schedule;

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Epoch, LaneId, Lsn};
use corelog_remote_log::cut::{Alarm, RootReport};
use corelog_remote_log::point::LanePoint;
use corelog_remote_log::{Job, OffsetRanges, Permit, Repacked};
use failures::Failures;
pub use failures::UploadFailure;
pub use handler::UploadHandler;
pub use point::CutProgress;
use point::RestorePoint;
use repacks::Repacks;

use super::scan::{Scan, Uploaded};
use super::trims::Trims;
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::step::{BucketAccess, Common, ReadId};

#[derive(Debug, Default)]
pub struct Uploader {
    /// The current permission to upload, or `None` while this replica may not upload.
    term: Option<Term>,
    stage: Stage,
    /// Earliest time of the next check for a task.
    look_at: Monotonic,
    /// Earliest time of the next optional renewal.
    renew_at: Monotonic,
    point: RestorePoint,
    repacks: Repacks,
    failures: Failures,
    /// Earliest time of the next eviction, unless disk space is low.
    evict_at: Monotonic,
    /// Whether the last task was an eviction. Evictions take turns with the other tasks, so that neither can starve.
    has_just_evicted: bool,
    trims: Trims,
    /// The last repair round that this leader has completed, and when it ended.
    repaired: Option<(u64, Monotonic)>,
}

/// The permission to upload: this replica is the leader in `epoch`, and its cluster has claimed the bucket in
/// `generation`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Term {
    epoch: Epoch,
    generation: u64,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// Waiting for a permit. A shard's lanes take turns uploading, which bounds the memory used for packs.
    Queued(Job<Permit>),
    /// The upload is reading the log, and storing its batches as packs.
    Scanning(Box<Scan>, Turn),
    /// The upload is storing the catalogs and the root, or doing other work that needs only the bucket.
    Writing(Job<Result<Written, BucketError>>, Turn),
    /// The upload is waiting for the next lane checkpoint.
    Proposed(Uploaded),
    /// The upload is waiting for the lane checkpoint with this LSN to be committed. If the upload was for a cut, the
    /// `LanePoint` is the lane's part of the restore point, and is reported once the checkpoint is committed.
    Committing(Lsn, Option<LanePoint>),
}

/// The permission to upload, granted by the shard.
#[derive(Debug)]
struct Turn {
    _permit: Permit,
    began_at: Monotonic,
    /// If true, cuts must wait until the task ends. Set for tasks that read cleaned segments, and for tasks that leave
    /// out records below the log start offsets.
    excludes_cut: bool,
}

/// The result of [`Stage::Writing`].
#[derive(Debug, Default)]
struct Written {
    /// The upload's result, or `None` if the root is unchanged.
    uploaded: Option<Uploaded>,
    /// The result of the repack, if the task was a repack.
    repacked: Option<Repacked>,
    /// The repair round, if the task was a repair.
    repaired: Option<u64>,
    /// The offsets that were read back intact, if the task was an eviction.
    verified: Option<OffsetRanges>,
}

impl Stage {
    fn writing(
        upload: impl Future<Output = Result<Uploaded, BucketError>> + 'static,
        turn: Turn,
    ) -> Self {
        let job = async { Ok(Written { uploaded: Some(upload.await?), ..Written::default() }) };
        Self::Writing(Job::new(job), turn)
    }
}

impl Uploader {
    fn turn(&self) -> Option<&Turn> {
        match &self.stage {
            Stage::Scanning(_, turn) | Stage::Writing(_, turn) => Some(turn),
            _ => None,
        }
    }

    pub fn is_uploading(&self) -> bool {
        self.turn().is_some()
    }

    /// The log read that the upload is waiting for.
    pub fn read(&self) -> Option<ReadId> {
        if let Stage::Scanning(scan, _) = &self.stage { scan.read() } else { None }
    }

    pub fn point(&self) -> &RestorePoint {
        &self.point
    }

    pub fn point_mut(&mut self) -> &mut RestorePoint {
        &mut self.point
    }

    pub fn trims(&self) -> &Trims {
        &self.trims
    }

    pub fn trims_mut(&mut self) -> &mut Trims {
        &mut self.trims
    }

    /// The tiering state that is waiting for the next lane checkpoint.
    pub fn proposed(&self) -> Option<&Arc<TierImage>> {
        if let Stage::Proposed(uploaded) = &self.stage { Some(&uploaded.image) } else { None }
    }

    pub fn failure(&self) -> Option<&UploadFailure> {
        self.failures.last()
    }

    /// Whether the controller has requested a repair that still has to run. A repair runs before other uploads, and
    /// runs again if a later upload raises a new alarm.
    fn is_repair_due(&self, access: &BucketAccess, lane: LaneId) -> bool {
        // The controller requests repairs in numbered rounds. Round 0 means that the next round has not begun.
        let Some(request) = access.repair_of(lane).filter(|request| request.round != 0) else {
            return false;
        };
        self.repaired.is_none_or(|(round, _)| round != request.round)
            || self.failures.alarm().is_some()
    }

    /// When the last repair ended. Failures from before this time are no longer relevant.
    pub fn repaired_at(&self) -> Monotonic {
        self.repaired.map_or(Monotonic(0), |(_, at)| at)
    }

    /// Builds the leader's report for the controller. `read_alarm` identifies the object that consumers last failed to
    /// read, and gives the time of that failure.
    pub fn report(
        &self,
        lane: LaneId,
        log: LogView<'_>,
        read_alarm: Option<(Alarm, Monotonic)>,
    ) -> RootReport {
        let (repaired, repaired_at) = self.repaired.unwrap_or_default();
        let read_alarm = read_alarm.and_then(|(alarm, at)| (at > repaired_at).then_some(alarm));
        RootReport {
            root: log.image().and_then(|image| Some((image.folder(lane), image.root?))),
            alarm: self.failures.alarm().or(read_alarm),
            repaired,
        }
    }

    pub fn deadline(&self) -> Option<Monotonic> {
        match &self.stage {
            Stage::Idle => self.term.map(|_| self.look_at),
            Stage::Scanning(scan, _) => scan.deadline(),
            _ => None,
        }
    }

    /// Whether the uploader may be able to make progress now. Returns false if it is only waiting for the bucket or for
    /// a lane checkpoint.
    pub fn may_advance(&self, now: Monotonic) -> bool {
        match &self.stage {
            Stage::Idle => self.term.is_some() && now >= self.look_at,
            Stage::Scanning(..) | Stage::Committing(..) => true,
            Stage::Queued(_) | Stage::Writing(..) | Stage::Proposed(_) => false,
        }
    }

    /// Whether the next lane checkpoint should be written ahead of schedule, because a restore point, an eviction or a
    /// nearly full disk is waiting for it.
    pub fn is_root_urgent(&self, common: &Common, log: LogView<'_>) -> bool {
        self.proposed().is_some()
            && (self.point.is_begun() || self.has_just_evicted || log.is_disk_low(common))
    }

    /// Called when the leader has appended a lane checkpoint, which includes the proposed tiering state if there is
    /// one.
    pub fn on_root_appended(&mut self, lsn: Lsn) {
        if let Stage::Proposed(uploaded) = &self.stage {
            self.stage = Stage::Committing(lsn, uploaded.point);
        }
    }

    /// Whether this leader has finished the bucket's part of an erasure. The erased data then remains in the bucket
    /// only until the older restore points expire.
    pub fn has_erased(&self, log: LogView<'_>, erasure: u64) -> bool {
        self.term.is_some() && log.image().is_some_and(|image| image.backup.erased >= erasure)
    }
}
