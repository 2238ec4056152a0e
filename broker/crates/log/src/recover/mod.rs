//! Recovery: restores the log from the segment files after a restart or a crash.
//!
//! ```text
//! list ─ open and read each header ─ read footers ─ scan segments without one ─ decide ─ fold ─ fsync
//! ```
//! Afterwards the log begins a new segment, whose header says which older entries are truncated. Recovery never writes
//! to an old segment and never continues one, so it may crash at any point and run again. Data that recovery reads may
//! exist only in the device's cache, so the scanned files are fsynced before the log serves anything.
//!
//! An entry is known to have been durable if a later header or the manifest records a durable end above it. Incomplete
//! write groups at the end of the log without such proof are a torn tail, since a crash may have interrupted their
//! writes.
//!
//! This file issues the disk requests, each of which reads a bounded `piece`. Throughout, `at` is a segment's index
//! among those found. Recovery has three phases:
//!
//! 1. `open` reads the headers and footers.
//! 2. `survey` scans the segments without a footer, verifying every checksum. Then `decide` says which entries survive
//!    in a single-replica lane, and `decide_replica` does so for a replica. `loss` finds missing files.
//! 3. `replay` reads the surviving entries again, and `fold` derives the lane's state from them.

mod decide;
mod decide_replica;
mod fold;
mod loss;
mod open;
mod piece;
mod replay;
pub mod scan;
mod survey;

use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, DiskPath, DiskRequest, FileId};
use corelog_base::io::memory::Memory;
use corelog_base::lane_log::Resume;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Epoch, Lsn, Position};
use decide::{Found, HeaderBounds, RecoveryDecision};
use fold::LogReplay;
use scan::{Item, SegmentScanner};

use crate::format::footer::{SegmentIndex, Trailer};
use crate::format::housekeeping::HousekeepingImage;
use crate::format::manifest::Manifest;
use crate::format::segment_header::SegmentHeader;
use crate::format::{WRITE_GROUPS_START, blocks, name};
use crate::state::epochs::Epochs;
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::snapshot::LaneSnapshot;
use crate::state::transactions::Transactions;
use crate::step::{Common, Io, LogConfig, LogFailure, LossKind, LostFile, Purpose, RecoveryReport};
use crate::store::part_reader::PartReader;
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};

/// Bytes that one step of a scan reads and checks: 25 µs of CRC.
const PIECE_BYTES: u64 = 256 << 10;

/// The disk request in flight. Numbers are indexes of segments, or of leftover files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    MakeFolder,
    List,
    RemoveLeftover(usize),
    Open(usize),
    Header(usize),
    Trailer(usize),
    Image(usize),
    Scan(usize),
    Replay(usize),
    Flush(usize),
    /// Renames the last file in `unusable`. The next step closes it.
    RenameUnusable,
    CloseUnusable,
    Done,
}

/// A segment file found by recovery.
#[derive(Debug)]
struct FoundSegment {
    sequence: u64,
    file: FileId,
    file_bytes: u64,
    header: Option<SegmentHeader>,
    trailer: Option<Trailer>,
    index: Option<SegmentIndex>,
    /// LSN of the first entry that the scan expects in this segment.
    expected: Option<Lsn>,
    /// The device could not read a copy of the header.
    has_bad_header_block: bool,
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

    /// If `collect` is set, the scan delivers the entry bodies.
    fn scanner(&self, config: &LogConfig, collect: bool) -> SegmentScanner {
        SegmentScanner::new(config.lane, self.nonce(), self.file_bytes, self.expected, collect)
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

/// The result of the scans: all readable write groups, and the LSNs at which their segments are truncated.
#[derive(Default)]
struct Survey {
    /// Ordered by segment and position.
    write_groups: Vec<Found>,
    /// For each segment, the LSN from which its entries are truncated, by a later segment or by the requested start
    /// position.
    void_from: Vec<Lsn>,
    /// Like `void_from`, but ignoring the requested start position.
    superseded_from: Vec<Lsn>,
    /// Whether the last readable write group is followed by a completely unreadable one.
    has_unreadable_tail: bool,
}

/// A recovery in progress.
pub struct Recovery {
    step: Step,
    /// The position at which the log must continue, if the caller has specified one.
    resume: Option<Resume>,
    /// A snapshot from another replica, which replaces everything on disk.
    snapshot: Option<Box<LaneSnapshot>>,
    /// Files in preparation or spare files, which are removed.
    leftovers: Vec<Box<str>>,
    /// Ordered by sequence number.
    segments: Vec<FoundSegment>,
    /// Obsolete segments: those before the start of the log, and those that the cleaner has replaced.
    voided: Vec<FoundSegment>,
    /// Files with the name of a segment, but without a header of this log.
    unusable: Vec<FoundSegment>,
    /// Empty if the log is new, or its manifest is lost.
    manifest: Manifest,
    lost_file: Option<LostFile>,
    reader: PartReader,
    /// The segment and position of each block that the device cannot read. These blocks are treated as zeros.
    bad_blocks: Vec<(usize, u64)>,
    scanner: Option<SegmentScanner>,
    survey: Survey,
    decision: RecoveryDecision,
    replay: LogReplay,
    sealed: Vec<SealedSegment>,
    report: RecoveryReport,
    /// Highest epoch of any segment header or entry.
    epoch_seen: u64,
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
    /// The log begins with a snapshot from another replica.
    pub is_from_snapshot: bool,
    pub accepted: Epoch,
    pub unreplaced: Option<Position>,
    /// The missing range in the durable entries, if a repair can fill it.
    pub missing_range: Option<MissingRange>,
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
    /// `resume` is where the log has to continue, and `snapshot` replaces everything on disk.
    pub fn new(
        config: &LogConfig,
        resume: Option<Resume>,
        snapshot: Option<Box<LaneSnapshot>>,
    ) -> Self {
        Self {
            step: Step::MakeFolder,
            resume,
            snapshot,
            leftovers: Vec::new(),
            segments: Vec::new(),
            voided: Vec::new(),
            unusable: Vec::new(),
            manifest: Manifest::default(),
            lost_file: None,
            reader: PartReader::default(),
            bad_blocks: Vec::new(),
            scanner: None,
            survey: Survey::default(),
            decision: RecoveryDecision::default(),
            replay: LogReplay::new(config),
            sealed: Vec::new(),
            report: RecoveryReport::default(),
            epoch_seen: 0,
        }
    }

    pub fn start(&mut self, cx: &mut RecoveryContext<'_, '_>, manifest: Manifest) {
        self.manifest = manifest;
        cx.common.counters.recoveries += 1;
        self.request_step(cx, Step::MakeFolder);
    }

    /// Whether the log is being reopened at a given position, after an earlier recovery in this process.
    pub fn is_reopening(&self) -> bool {
        self.resume.is_some()
    }

    /// Whether all segments are recovered, so that [`Self::finish`] can return the result.
    pub fn is_done(&self) -> bool {
        self.step == Step::Done
    }

    /// Releases the memory.
    pub fn abandon(mut self, memory: &mut dyn Memory) {
        self.reader.release(memory);
    }

    /// Issues a step's disk request, or skips to the next step that needs one.
    fn request_step(&mut self, cx: &mut RecoveryContext<'_, '_>, step: Step) {
        self.step = step;
        let directory = cx.common.config.directory;
        let lane = cx.common.config.lane;
        let folder = name::folder(directory, lane);

        let request = match step {
            Step::MakeFolder => DiskRequest::MakeFolder { path: folder },
            Step::List => DiskRequest::List { path: folder },
            Step::RemoveLeftover(at) => match self.leftovers.get(at) {
                Some(name) => {
                    let relative = format!("{}/{name}", folder.relative).into();
                    DiskRequest::Remove { path: DiskPath { directory, relative } }
                }
                None => return self.request_step(cx, Step::Open(0)),
            },
            Step::Open(at) => match self.segments.get(at) {
                Some(segment) => DiskRequest::Open {
                    file: segment.file,
                    path: name::segment(directory, lane, segment.sequence),
                },
                None => return self.begin_scans(cx),
            },
            Step::Header(at) => {
                let bytes = self.segments[at].file_bytes.min(WRITE_GROUPS_START);
                return self.submit_read(cx, at, 0, bytes);
            }
            Step::Trailer(at) => {
                let position = self.segments[at].file_bytes - BLOCK_BYTES as u64;
                return self.submit_read(cx, at, position, BLOCK_BYTES as u64);
            }
            Step::Image(at) => {
                let Some(trailer) = self.segments[at].trailer else {
                    return self.request_step(cx, Step::Open(at + 1));
                };
                let bytes = blocks(trailer.image_bytes);
                return self.submit_read(cx, at, trailer.image_position, bytes);
            }
            Step::Scan(at) | Step::Replay(at) => {
                let wanted = self.scanner.as_ref().and_then(SegmentScanner::wants);
                let position = match (wanted, step) {
                    (Some(position), _) => position,
                    (None, Step::Scan(_)) => return self.on_surveyed(cx, at),
                    (None, _) => return self.on_replayed(cx, at),
                };
                let end = self.segments[at].file_bytes / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
                return self.submit_read(cx, at, position, PIECE_BYTES.min(end - position));
            }
            Step::Flush(at) => {
                // Only segments without a footer need an fsync, because a footer is written after its segment is
                // durable.
                let mut scanned = self.segments.iter().skip(at).zip(at..);
                match scanned.find(|(segment, _)| segment.index.is_none()) {
                    Some((segment, at)) => {
                        self.step = Step::Flush(at);
                        DiskRequest::Flush { file: segment.file }
                    }
                    None => return self.request_step(cx, Step::RenameUnusable),
                }
            }
            Step::RenameUnusable => match self.unusable.last() {
                // If the log is going to refuse to start, leave the file under its name for the operator to inspect.
                Some(FoundSegment { file, sequence, .. })
                    if !cx.common.config.refuses_lost_files() =>
                {
                    let to = name::unusable(directory, lane, *sequence);
                    DiskRequest::Rename { file: *file, to }
                }
                _ => return self.step = Step::Done,
            },
            Step::CloseUnusable => match self.unusable.pop() {
                Some(segment) => DiskRequest::Close { file: segment.file },
                None => return self.step = Step::Done,
            },
            Step::Done => return,
        };

        cx.common.request(cx.io, Purpose::Recover, request);
    }

    /// Called when the in-flight disk request completes.
    ///
    /// # Errors
    /// The log cannot be recovered.
    pub fn on_done(
        &mut self,
        cx: &mut RecoveryContext<'_, '_>,
        done: DiskDone,
    ) -> Result<(), LogFailure> {
        let has_failed = matches!(done, DiskDone::Failed(_));
        // For these three steps, `has_part` retries a failed read, eventually block by block. The step continues only
        // once all its bytes are in memory.
        if let Step::Header(at) | Step::Scan(at) | Step::Replay(at) = self.step
            && !self.has_part(cx, at, has_failed)?
        {
            return Ok(());
        }

        match self.step {
            Step::MakeFolder if !has_failed => self.request_step(cx, Step::List),
            Step::List => {
                let DiskDone::Listed { files } = done else { return Err(LogFailure::Recovery) };
                self.on_listed(cx, files);
            }
            // If a leftover file cannot be removed, the next startup tries again.
            Step::RemoveLeftover(at) => self.request_step(cx, Step::RemoveLeftover(at + 1)),
            Step::Open(at) => {
                let DiskDone::Opened { bytes } = done else { return Err(LogFailure::Recovery) };
                // Reads need whole blocks. The incomplete last block of a truncated file is useless.
                let bytes = bytes - bytes % BLOCK_BYTES as u64;
                self.segments[at].file_bytes = bytes;
                if bytes < WRITE_GROUPS_START {
                    self.on_unusable(cx, at, LossKind::Headless);
                } else {
                    self.request_step(cx, Step::Header(at));
                }
            }
            Step::Header(at) => self.on_header(cx, at)?,
            Step::Trailer(at) | Step::Image(at) if has_failed => self.retry_footer(cx, at),
            Step::Trailer(at) => self.on_trailer(cx, at),
            Step::Image(at) => self.on_image(cx, at),
            Step::Scan(at) | Step::Replay(at) => self.on_part(cx, at),
            Step::Flush(at) if !has_failed => self.request_step(cx, Step::Flush(at + 1)),
            Step::RenameUnusable if !has_failed => self.request_step(cx, Step::CloseUnusable),
            Step::CloseUnusable => self.request_step(cx, Step::RenameUnusable),
            Step::MakeFolder | Step::Flush(_) | Step::RenameUnusable | Step::Done => {
                return Err(LogFailure::Recovery);
            }
        }
        Ok(())
    }

    /// Called when a part of a segment has been read into memory.
    fn on_part(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let position = self.reader.position();
        let part = self.reader.part(cx.io.memory);
        let Some(scanner) = &mut self.scanner else { unreachable!("a segment is being scanned") };
        if let Step::Scan(_) = self.step {
            let write_groups = &mut self.survey.write_groups;
            scanner.feed(position, part, &mut |item| {
                if let Item::End(write_group) = item {
                    write_groups.push(Found { segment: at, write_group });
                }
            });
        } else {
            let replay = &mut self.replay;
            let partitions = &mut *cx.partitions;
            scanner.feed(position, part, &mut |item| replay.on_item(partitions, &item));
            self.deliver_replays(cx);
        }
        self.request_step(cx, self.step);
    }
}
