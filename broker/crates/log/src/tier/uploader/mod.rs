//! The leader's uploads, one at a time. An upload stores new objects, and ends with a lane
//! checkpoint that names their root.
//!
//! ```text
//! Idle ─ Queued ─ Scanning ─ Writing ─ Proposed ─ Committing ─ Idle
//! ```
//! Until that checkpoint is committed, the previous root counts. So a failed upload is simply begun
//! again, and nothing here has to outlive the leadership.
//!
//! The objects are *packs* of batches, *catalogs* that index the packs, and one *root* that lists
//! the catalogs. `tier/mod.rs` has the other words.
//!
//! This file has the state. `schedule` chooses the task of the next upload, and `handler` takes it
//! through the stages.

mod failures;
mod handler;
mod point;
mod repacks;
mod schedule;

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Monotonic;
use corelog_history::cut::{Alarm, RootReport};
use corelog_history::point::LanePoint;
use corelog_history::{Job, Permit, Repacked};
use corelog_protocol::ids::{Epoch, LaneId, Lsn};
use failures::Failures;
pub use failures::UploadFailure;
pub use handler::UploadHandler;
pub use point::CutProgress;
use point::RestorePoint;
use repacks::Repacks;

use super::scan::{Scan, Uploaded};
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::step::{BucketAccess, Common, ReadId};

/// Ticks for which records may leave the disks after the root was read or written.
const ROOT_TRUST_TICKS: u64 = 3;

#[derive(Debug, Default)]
pub struct Uploader {
    /// `None` while this replica may not upload.
    term: Option<Term>,
    stage: Stage,
    /// Earliest time of the next look for a task.
    look_at: Monotonic,
    /// Earliest time of the next optional renewal.
    renew_at: Monotonic,
    point: RestorePoint,
    repacks: Repacks,
    failures: Failures,
    root_check: RootCheck,
    /// The last round of repairs that this leader has done, and the time at which it has ended.
    repaired: Option<(u64, Monotonic)>,
}

/// A store may forget its newest objects. So the leader makes sure of its root before it evicts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum RootCheck {
    #[default]
    None,
    Wanted,
    Passed(Monotonic),
}

/// The right to upload: this replica leads in `epoch`, and its cluster has claimed the bucket in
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
    /// Waits for its turn. The lanes of a shard take turns, which bounds the memory for packs.
    Queued(Job<Permit>),
    /// Reads the log, and stores its batches as packs.
    Scanning(Box<Scan>, Turn),
    /// Stores the catalogs and the root.
    Writing(Job<Result<Written, BucketError>>, Turn),
    /// Waits for the next lane checkpoint.
    Proposed(Uploaded),
    /// Waits until the lane checkpoint with this LSN is committed. The upload of a cut then yields
    /// its point.
    Committing(Lsn, Option<LanePoint>),
}

/// The shard's permission to upload.
#[derive(Debug)]
struct Turn {
    _permit: Permit,
    began_at: Monotonic,
    /// The task reads cleaned segments or obeys log starts, so no cut may be taken before it ends.
    excludes_cut: bool,
}

/// The result of [`Stage::Writing`].
#[derive(Debug, Default)]
struct Written {
    /// `None` if the root is unchanged.
    uploaded: Option<Uploaded>,
    /// Only after a repack: its result.
    repacked: Option<Repacked>,
    /// Only after a repair: its round.
    repaired: Option<u64>,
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

    /// The read of the log that the upload waits for.
    pub fn read(&self) -> Option<ReadId> {
        if let Stage::Scanning(scan, _) = &self.stage { scan.read() } else { None }
    }

    pub fn point(&self) -> &RestorePoint {
        &self.point
    }

    pub fn point_mut(&mut self) -> &mut RestorePoint {
        &mut self.point
    }

    /// The image that waits for the next lane checkpoint.
    pub fn proposed(&self) -> Option<&Arc<TierImage>> {
        if let Stage::Proposed(uploaded) = &self.stage { Some(&uploaded.image) } else { None }
    }

    pub fn failure(&self) -> Option<&UploadFailure> {
        self.failures.last()
    }

    /// Whether the root is certain enough that records may leave the disks.
    pub fn trusts_root(&self, common: &Common, log: LogView<'_>, now: Monotonic) -> bool {
        let trust = common.config.ticks(ROOT_TRUST_TICKS);
        let is_checked = matches!(self.root_check, RootCheck::Passed(at) if now <= at + trust);
        // A low disk does not wait for the check while uploads fail, as in an outage (I29). That
        // never overrides a *defect*: a missing or damaged object in the bucket.
        let cannot_wait = self.failure().is_some() && log.is_disk_low(common);
        // A defect stops eviction until an upload succeeds. The same defect twice raises an
        // *alarm*, which stops eviction until a repair has rebuilt the root. The alarm counts only
        // if all brokers support repairs (`may_repair`).
        let may_repair = common.config.bucket.as_ref().is_some_and(|access| access.may_repair);
        let awaits_repair = may_repair && self.failures.alarm().is_some();
        (is_checked || cannot_wait) && !awaits_repair && !self.failures.has_met_defect()
    }

    pub fn ask_for_root_check(&mut self, now: Monotonic) {
        self.root_check = RootCheck::Wanted;
        if self.failures.is_empty() {
            self.look_at = now;
        }
    }

    /// A repair comes before any other upload, and again if one of those meets a new defect.
    fn is_repair_due(&self, access: &BucketAccess, lane: LaneId) -> bool {
        // The controller orders repairs in numbered rounds. Round 0 means that the next round has
        // not begun.
        let Some(order) = access.repair_of(lane).filter(|order| order.round != 0) else {
            return false;
        };
        self.repaired.is_none_or(|(round, _)| round != order.round)
            || self.failures.alarm().is_some()
    }

    /// Failures from before this time are out of date.
    pub fn repaired_at(&self) -> Monotonic {
        self.repaired.map_or(Monotonic(0), |(_, at)| at)
    }

    /// `read_alarm`: the object that consumers have last failed to read, with the time of that.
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

    /// False if only the bucket or a lane checkpoint can bring the next step.
    pub fn may_advance(&self, now: Monotonic) -> bool {
        match &self.stage {
            Stage::Idle => self.term.is_some() && now >= self.look_at,
            Stage::Scanning(..) | Stage::Committing(..) => true,
            Stage::Queued(_) | Stage::Writing(..) | Stage::Proposed(_) => false,
        }
    }

    /// Whether the next lane checkpoint must not wait for its time: a restore point or a low disk waits for it.
    pub fn is_root_urgent(&self, common: &Common, log: LogView<'_>) -> bool {
        self.proposed().is_some() && (self.point.is_begun() || log.is_disk_low(common))
    }

    /// The leader has appended a lane checkpoint, with the proposed image if there is one.
    pub fn on_root_appended(&mut self, common: &mut Common, lsn: Lsn) {
        if let Stage::Proposed(uploaded) = &self.stage {
            common.counters.uploads += 1;
            self.stage = Stage::Committing(lsn, uploaded.point);
        }
    }

    /// Whether an erasure waits only for old restore points to expire, as far as the bucket is concerned.
    pub fn has_erased(&self, log: LogView<'_>, erasure: u64) -> bool {
        self.term.is_some() && log.image().is_some_and(|image| image.backup.erased >= erasure)
    }
}
