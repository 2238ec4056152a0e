//! Recovery: restores the log from the segment files after a restart or a crash.
//!
//! ```text
//! list ─ open and read each header ─ read footers ─ scan segments without one ─ decide ─ fold ─ fsync
//! ```
//! Afterwards the log begins a new segment, whose header says which older entries are truncated. Recovery never writes
//! to an old segment and never continues one, so it may crash at any point and run again. Data that recovery reads may
//! exist only in the device's cache, so the scanned files are fsynced before the log serves anything.
//!
//! An entry is known to have been durable if a later header or the manifest records a durable end above it. Without
//! such proof, incomplete write groups at the end of the log count as a torn tail, since a crash may have interrupted
//! their writes.
//!
//! Throughout, `at` is a segment's index in the list of segments that recovery has found. Recovery has three phases.
//! The first two run as one disk job, which returns a `Survey`. The third changes the log's partitions, so it runs
//! outside of a job:
//!
//! 1. `open` reads the headers and footers.
//! 2. `survey` scans the segments without a footer, verifying every checksum. Then `decide` says which entries survive
//!    in a single-replica lane, and `decide_replica` does so for a replica. `loss` finds missing files, and
//!    `bad_blocks` handles read errors.
//! 3. `replay` reads the surviving entries again, and `fold` derives the lane's state from them.

mod bad_blocks;
mod decide;
mod decide_replica;
mod fold;
mod loss;
mod open;
mod replay;
pub mod scan;
mod survey;

use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, FileId};
use corelog_base::io::memory::Memory;
use corelog_base::lane_log::Resume;
use corelog_protocol::ids::{Epoch, Lsn, Position};
use decide::HeaderBounds;
use fold::LogReplay;
use scan::SegmentScanner;
use survey::Survey;

use crate::format::footer::{SegmentIndex, Trailer};
use crate::format::housekeeping::HousekeepingImage;
use crate::format::manifest::Manifest;
use crate::format::segment_header::SegmentHeader;
use crate::state::epochs::Epochs;
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::snapshot::LaneSnapshot;
use crate::state::transactions::Transactions;
use crate::step::{Common, Io, LogConfig, LogJob, LostFile, Purpose, RecoveryReport};
use crate::store::part_reader::{Part, SCAN_BYTES};
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};

/// A segment file found by recovery.
#[derive(Debug)]
struct FoundSegment {
    sequence: u64,
    file: FileId,
    /// Rounded down to whole blocks.
    file_bytes: u64,
    header: Option<SegmentHeader>,
    trailer: Option<Trailer>,
    index: Option<SegmentIndex>,
    /// LSN of the first entry that the scan expects in this segment.
    expected: Option<Lsn>,
    /// Whether this segment's last readable write group is followed by a completely unreadable one.
    has_unreadable_tail: bool,
}

impl FoundSegment {
    fn nonce(&self) -> u64 {
        self.header.map_or(0, |header| header.nonce)
    }

    fn header_bounds(&self) -> HeaderBounds {
        self.header.map_or(HeaderBounds::default(), |header| HeaderBounds {
            supersedes: header.supersedes,
            durable_end: header.durable_end,
        })
    }

    /// Creates a scanner for this segment. If `collect` is set, the scanner also delivers the entry bodies.
    fn scanner(&self, config: &LogConfig, collect: bool) -> SegmentScanner {
        SegmentScanner::new(config.lane, self.nonce(), self.file_bytes, self.expected, collect)
    }

    /// The position and length of the next part that `scanner` needs, or `None` at the end of the scan.
    fn next_part(&self, scanner: &SegmentScanner) -> Option<(u64, u64)> {
        scanner.wants().map(|position| (position, SCAN_BYTES.min(self.file_bytes - position)))
    }

    /// A blank `ActiveSegment` for this file, in which the index of the surviving entries is built.
    fn empty(&self) -> ActiveSegment {
        ActiveSegment::new(self.sequence, self.file, self.file_bytes, self.nonce(), Lsn(0))
    }

    fn seal(&self, index: SegmentIndex, location: IndexLocation) -> SealedSegment {
        let nonce = self.nonce();
        let index = Rc::new(index);
        SealedSegment::new(self.sequence, self.file, self.file_bytes, nonce, index, location)
    }
}

/// The parts of the log that recovery uses.
pub struct RecoveryContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub partitions: &'a mut Partitions,
}

/// A recovery in progress.
pub struct Recovery {
    /// The position at which the log must continue, if the caller has specified one.
    resume: Option<Resume>,
    /// A snapshot from another replica, which replaces everything on disk.
    snapshot: Option<Box<LaneSnapshot>>,
    job: LogJob<Outcome>,
    /// Empty until the first job has returned the survey.
    survey: Survey,
    replay: LogReplay,
    /// The segments that have been replayed. The length of this list is the index of the next one.
    sealed: Vec<SealedSegment>,
}

/// The result of a job.
enum Outcome {
    Surveyed(Box<Survey>),
    /// The next part of the segment that is being replayed.
    Read(Box<SegmentScanner>, Part),
    /// The recovered entries are durable.
    Synced,
}

/// Result of recovery, with which the log continues.
pub struct Recovered {
    pub next_lsn: Lsn,
    pub epoch: Epoch,
    pub epochs: Epochs,
    pub append_time: i64,
    pub housekeeping: HousekeepingImage,
    pub transactions: Transactions,
    pub producers: Producers,
    pub sealed: Vec<SealedSegment>,
    pub next_sequence: u64,
    /// Whether the log begins with a snapshot from another replica.
    pub is_from_snapshot: bool,
    pub accepted: Epoch,
    pub unreplaced: Option<Position>,
    /// The missing range in the durable entries, if a repair can fill it.
    pub missing_range: Option<MissingRange>,
    /// Whether entries from `next_lsn` on are known to have been durable.
    pub is_cut_short: bool,
    pub resume: Option<Resume>,
    pub report: RecoveryReport,
}

/// A range of durable entries that recovery found to be incomplete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingRange {
    /// The segment, which should hold all entries from `first` up to `end`.
    pub sequence: u64,
    pub first: Lsn,
    pub end: Lsn,
}

impl Recovery {
    /// Creates a recovery. If given, `resume` is the position at which the log has to continue, and `snapshot` replaces
    /// everything on disk.
    pub fn new(
        config: &LogConfig,
        resume: Option<Resume>,
        snapshot: Option<Box<LaneSnapshot>>,
    ) -> Self {
        Self {
            resume,
            snapshot,
            job: LogJob::default(),
            survey: Survey::default(),
            replay: LogReplay::new(config),
            sealed: Vec::new(),
        }
    }

    pub fn start(&mut self, cx: &mut RecoveryContext<'_, '_>, manifest: Manifest) {
        cx.common.counters.recoveries += 1;
        let config = cx.common.config.clone();
        let resume_at = self.resume.map(|resume| resume.at);
        let is_from_snapshot = self.snapshot.is_some();
        self.job.start(cx.common, cx.io, Purpose::Recover, async move |disk| {
            let mut survey = Box::new(Survey { manifest, ..Survey::default() });
            survey.open_segments(&disk, &config).await?;
            survey.set_aside_obsolete(&config, resume_at, is_from_snapshot);
            survey.scan_segments(&disk, &config).await;
            survey.decide(&config, resume_at)?;
            Ok(Outcome::Surveyed(survey))
        });
    }

    /// Called when the disk request in flight completes. Returns true once all segments are recovered, so that
    /// [`Self::finish`] can return the result.
    pub fn on_done(&mut self, cx: &mut RecoveryContext<'_, '_>, done: DiskDone) -> bool {
        match self.job.on_done(cx.common, cx.io, done) {
            None | Some(Outcome::Synced) => {}
            Some(Outcome::Surveyed(survey)) => {
                self.survey = *survey;
                self.survey.count(&mut cx.common.counters);
                self.replay_next(cx);
            }
            Some(Outcome::Read(scanner, part)) => self.on_part(cx, scanner, &part),
        }
        !self.job.is_running() && cx.common.failure.is_none()
    }

    /// Whether the log is being reopened at a given position, after an earlier recovery in this process.
    pub fn is_reopening(&self) -> bool {
        self.resume.is_some()
    }

    /// The first file that this recovery has found to be lost.
    pub fn lost_file(&self) -> Option<LostFile> {
        self.survey.lost_file
    }

    /// Releases the memory. No disk request may be in flight.
    pub fn abandon(mut self, memory: &mut dyn Memory) {
        self.job.cancel(memory);
    }
}
