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
use corelog_history::point::LanePoint;
use corelog_history::{Job, Permit, Repacked};
use corelog_protocol::ids::{Epoch, Lsn};
use failures::Failures;
pub use failures::UploadFailure;
pub use handler::UploadHandler;
pub use point::CutProgress;
use point::RestorePoint;
use repacks::Repacks;

use super::scan::{Scan, Uploaded};
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::step::{Common, ReadId};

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
#[derive(Debug)]
struct Written {
    /// `None` if the root is unchanged.
    uploaded: Option<Uploaded>,
    /// Only after a repack: its result.
    repacked: Option<Repacked>,
}

impl Stage {
    fn writing(
        upload: impl Future<Output = Result<Uploaded, BucketError>> + 'static,
        turn: Turn,
    ) -> Self {
        let job = async { Ok(Written { uploaded: Some(upload.await?), repacked: None }) };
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
