//! Recovery: restores the log from the segment files after a restart or a crash.
//!
//! ```text
//! list ─ open and read each header ─ read footers ─ walk segments without one ─ decide ─ fold ─ flush
//! ```
//! Afterwards the log begins a new segment, whose header says which older entries are void. Recovery never writes to an
//! old segment and never continues one, so it may crash at any point and run again. The files may have been read from
//! the device's cache only, so the walked ones are flushed before the log serves anything.
//!
//! Every step reads a bounded piece and returns. `decide` says which entries survive in a lane with one copy, and
//! `decide_replica` does so for a replica. `loss` finds missing files. `fold` derives the state of partitions and producers.

mod decide;
mod decide_replica;
mod fold;
mod loss;
mod open;
mod piece;
pub mod walk;

use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, DiskOrder, DiskPath, FileId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::lane_log::Resume;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::{Epoch, Lsn, Position};
use decide::{Found, HeaderBounds, RecoveryDecision, decide};
use decide_replica::decide_replica;
use fold::LogReplay;
pub use walk::{Item, WalkedCommit, Walker};

use crate::format::footer::{SegmentIndex, Trailer};
use crate::format::manifest::Manifest;
use crate::format::segment_header::SegmentHeader;
use crate::format::upkeep::UpkeepImage;
use crate::format::{COMMITS_START, blocks, name};
use crate::repair::Gap;
use crate::state::epochs::Epochs;
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::snapshot::LaneSnapshot;
use crate::state::transactions::Transactions;
use crate::step::{
    Common, Io, LogConfig, LogEvent, LogFailure, LossKind, LostFile, Purpose, RecoveryReport,
    Replayed,
};
use crate::store::part_reader::PartReader;
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};

/// Bytes that one step of a walk reads and checks: 25 µs of CRC.
const PIECE_BYTES: u64 = 256 << 10;

/// The disk order in flight. Numbers are indexes of segments, or of leftover files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    MakeFolder,
    List,
    RemoveLeftover(usize),
    Open(usize),
    Header(usize),
    Trailer(usize),
    Image(usize),
    Walk(usize),
    Replay(usize),
    Flush(usize),
    /// Renames the last file in `unusable`. The next step closes it.
    RenameUnusable,
    CloseUnusable,
    Done,
}

/// A segment file that recovery has found.
#[derive(Debug)]
struct FoundSegment {
    sequence: u64,
    file: FileId,
    file_bytes: u64,
    header: Option<SegmentHeader>,
    trailer: Option<Trailer>,
    index: Option<SegmentIndex>,
    /// LSN of the first entry that the walk expects in this segment.
    expected: Option<Lsn>,
    /// The device could not read a copy of the header.
    has_bad_header_block: bool,
    /// Behind the last readable commit of this segment is another one, of which nothing is readable.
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

    /// `collect`: the walk delivers the bodies of entries.
    fn walker(&self, config: &LogConfig, collect: bool) -> Walker {
        Walker::new(config.lane, self.nonce(), self.file_bytes, self.expected, collect)
    }

    /// The segment without entries, to collect the index of those that survive.
    fn empty(&self) -> ActiveSegment {
        ActiveSegment::new(self.sequence, self.file, self.file_bytes, self.nonce(), Lsn(0))
    }

    fn seal(&self, index: SegmentIndex, location: IndexLocation) -> SealedSegment {
        let (nonce, index) = (self.nonce(), Rc::new(index));
        SealedSegment::new(self.sequence, self.file, self.file_bytes, nonce, index, location)
    }
}

/// The parts of the log that recovery uses.
pub struct RecoveryContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub partitions: &'a mut Partitions,
}

/// Result of the walks: all commits that are still readable, and which of them count.
#[derive(Default)]
struct Survey {
    /// In the order of segments and positions.
    commits: Vec<Found>,
    /// Per segment, the LSN from which on its entries are void, because of a later segment or the requested start.
    void_from: Vec<Lsn>,
    /// Same as `void_from`, but only because of later segments.
    superseded_from: Vec<Lsn>,
    /// Behind the last readable commit is another one, of which nothing is readable.
    has_unreadable_tail: bool,
}

/// A recovery in progress.
pub struct Recovery {
    step: Step,
    /// Where the log has to continue, if that is known.
    resume: Option<Resume>,
    /// Replaces everything on disk.
    snapshot: Option<Box<LaneSnapshot>>,
    /// Files in preparation or spare files, which are removed.
    leftovers: Vec<Box<str>>,
    /// In the order of sequences.
    segments: Vec<FoundSegment>,
    /// Segments in front of the one with which the log begins, and those that the cleaner has replaced.
    voided: Vec<FoundSegment>,
    /// Files with the name of a segment, but without a header of this log.
    unusable: Vec<FoundSegment>,
    /// Empty if the log is new, or its manifest is lost.
    manifest: Manifest,
    lost_file: Option<LostFile>,
    reader: PartReader,
    /// Blocks that the device cannot read, and which count as zeros: segment and position.
    bad_blocks: Vec<(usize, u64)>,
    walker: Option<Walker>,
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
    pub upkeep: UpkeepImage,
    pub transactions: Transactions,
    pub producers: Producers,
    pub sealed: Vec<SealedSegment>,
    pub next_sequence: u64,
    /// The log begins with a snapshot from another replica.
    pub is_from_snapshot: bool,
    pub accepted: Epoch,
    pub unreplaced: Option<Position>,
    /// The gap in the durable entries, if a repair can fill it.
    pub gap: Option<Gap>,
    pub resume: Option<Resume>,
    pub report: RecoveryReport,
}

impl Recovery {
    /// `resume`: where the log has to continue. `snapshot`: replaces everything on disk.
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
            walker: None,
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
        self.order_step(cx, Step::MakeFolder);
    }

    /// True if the log was told where to continue, after an earlier recovery in this process.
    pub fn is_reopening(&self) -> bool {
        self.resume.is_some()
    }

    /// All segments are recovered: [`Self::finish`] gives the result.
    pub fn is_done(&self) -> bool {
        self.step == Step::Done
    }

    /// Releases the memory.
    pub fn abandon(mut self, memory: &mut dyn Memory) {
        self.reader.release(memory);
    }

    /// Gives the disk order of a step, or skips to the next step that needs one.
    fn order_step(&mut self, cx: &mut RecoveryContext<'_, '_>, step: Step) {
        self.step = step;
        let (directory, lane) = (cx.common.config.directory, cx.common.config.lane);
        let folder = name::folder(directory, lane);

        let order = match step {
            Step::MakeFolder => DiskOrder::MakeFolder { place: folder },
            Step::List => DiskOrder::List { place: folder },
            Step::RemoveLeftover(at) => match self.leftovers.get(at) {
                Some(name) => {
                    let path = format!("{}/{name}", folder.path).into();
                    DiskOrder::Remove { place: DiskPath { directory, path } }
                }
                None => return self.order_step(cx, Step::Open(0)),
            },
            Step::Open(at) => match self.segments.get(at) {
                Some(segment) => DiskOrder::Open {
                    file: segment.file,
                    place: name::segment(directory, lane, segment.sequence),
                },
                None => return self.begin_walks(cx),
            },
            Step::Header(at) => {
                let bytes = self.segments[at].file_bytes.min(COMMITS_START);
                return self.order_read(cx, at, 0, bytes);
            }
            Step::Trailer(at) => {
                let position = self.segments[at].file_bytes - BLOCK_BYTES as u64;
                return self.order_read(cx, at, position, BLOCK_BYTES as u64);
            }
            Step::Image(at) => {
                let Some(trailer) = self.segments[at].trailer else {
                    return self.order_step(cx, Step::Open(at + 1));
                };
                let bytes = blocks(trailer.image_bytes);
                return self.order_read(cx, at, trailer.image_position, bytes);
            }
            Step::Walk(at) | Step::Replay(at) => {
                let wanted = self.walker.as_ref().and_then(Walker::wants);
                let Some(position) = wanted else { return self.on_walked(cx, at) };
                let end = self.segments[at].file_bytes / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
                return self.order_read(cx, at, position, PIECE_BYTES.min(end - position));
            }
            Step::Flush(at) => {
                // Segments with a footer were durable before it was written.
                let mut walked = self.segments.iter().skip(at).zip(at..);
                match walked.find(|(segment, _)| segment.index.is_none()) {
                    Some((segment, at)) => {
                        self.step = Step::Flush(at);
                        DiskOrder::Flush { file: segment.file }
                    }
                    None => return self.order_step(cx, Step::RenameUnusable),
                }
            }
            Step::RenameUnusable => match self.unusable.last() {
                Some(FoundSegment { file, sequence, .. })
                    if !cx.common.config.refuses_lost_files() =>
                {
                    let to = name::unusable(directory, lane, *sequence);
                    DiskOrder::Rename { file: *file, to }
                }
                _ => return self.step = Step::Done,
            },
            Step::CloseUnusable => match self.unusable.pop() {
                Some(segment) => DiskOrder::Close { file: segment.file },
                None => return self.step = Step::Done,
            },
            Step::Done => return,
        };

        cx.common.order(cx.io, Purpose::Recover, order);
    }

    /// The disk order in flight is complete.
    ///
    /// # Errors
    /// The log cannot be recovered.
    pub fn on_done(
        &mut self,
        cx: &mut RecoveryContext<'_, '_>,
        done: DiskDone,
    ) -> Result<(), LogFailure> {
        let has_failed = matches!(done, DiskDone::Failed(_));
        if let Step::Header(at) | Step::Walk(at) | Step::Replay(at) = self.step
            && !self.has_part(cx, at, has_failed)?
        {
            return Ok(());
        }

        match self.step {
            Step::MakeFolder if !has_failed => self.order_step(cx, Step::List),
            Step::List => {
                let DiskDone::Listed { files } = done else { return Err(LogFailure::Recovery) };
                self.on_listed(cx, files);
            }
            // If a leftover file cannot be removed, the next start tries again.
            Step::RemoveLeftover(at) => self.order_step(cx, Step::RemoveLeftover(at + 1)),
            Step::Open(at) => {
                let DiskDone::Opened { bytes } = done else { return Err(LogFailure::Recovery) };
                // Reads need whole blocks. The incomplete last block of a truncated file is useless.
                let bytes = bytes - bytes % BLOCK_BYTES as u64;
                self.segments[at].file_bytes = bytes;
                if bytes < COMMITS_START {
                    self.on_unusable(cx, at, LossKind::Headless);
                } else {
                    self.order_step(cx, Step::Header(at));
                }
            }
            Step::Header(at) => self.on_header(cx, at)?,
            Step::Trailer(at) | Step::Image(at) if has_failed => self.retry_footer(cx, at),
            Step::Trailer(at) => self.on_trailer(cx, at),
            Step::Image(at) => self.on_image(cx, at),
            Step::Walk(at) | Step::Replay(at) => self.on_part(cx, at),
            Step::Flush(at) if !has_failed => self.order_step(cx, Step::Flush(at + 1)),
            Step::RenameUnusable if !has_failed => self.order_step(cx, Step::CloseUnusable),
            Step::CloseUnusable => self.order_step(cx, Step::RenameUnusable),
            Step::MakeFolder | Step::Flush(_) | Step::RenameUnusable | Step::Done => {
                return Err(LogFailure::Recovery);
            }
        }
        Ok(())
    }

    /// All headers and footers are read. Finds out which segments are void, and walks those without a footer.
    fn begin_walks(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        self.find_missing_files();
        // The log begins with the last segment that begins from a snapshot. All segments are void if this start does.
        let is_first =
            |segment: &FoundSegment| segment.header.is_some_and(|header| header.is_from_snapshot);
        let voided = match self.snapshot {
            Some(_) => self.segments.len(),
            None => self.segments.iter().rposition(is_first).unwrap_or(0),
        };
        self.voided = self.segments.drain(..voided).collect();
        let mut replaced = None;
        self.voided.extend(self.segments.extract_if(.., |segment| {
            let is_replaced = Some(segment.sequence) <= replaced;
            replaced = replaced.max(segment.header.and_then(|header| header.replaces_through));
            is_replaced
        }));
        let resume_at = self.resume.map(|resume| resume.at);
        if cx.common.config.replicated {
            // A truncation to LSN 0 begins a new log, too.
            let void_from = decide::void_from(&self.header_bounds(), resume_at);
            let voided = void_from.partition_point(|lsn| *lsn == Lsn(0));
            self.voided.extend(self.segments.drain(..voided));
        }
        let bounds = self.header_bounds();
        self.survey.superseded_from = decide::void_from(&bounds, None);
        self.survey.void_from = decide::void_from(&bounds, resume_at);
        self.walk_next(cx, 0);
    }

    fn header_bounds(&self) -> Vec<HeaderBounds> {
        let mut bounds: Vec<_> = self.segments.iter().map(FoundSegment::header_bounds).collect();
        if let Some(at) = self.attested_segment() {
            bounds[at].durable_end = bounds[at].durable_end.max(self.manifest.durable_end);
        }
        bounds
    }

    /// Walks the next segment without a footer. Behind the last one, decides which entries survive.
    fn walk_next(&mut self, cx: &mut RecoveryContext<'_, '_>, from: usize) {
        for at in from..self.segments.len() {
            if self.is_behind_lost_file(cx, at) {
                self.segments[at].index = None;
                continue;
            }
            let expected = self.survey.commits.last().map(|found| found.commit.end_lsn);
            let void_from = self.survey.void_from[at];
            let segment = &mut self.segments[at];
            // The first LSN that a segment declares void is its own first LSN.
            segment.expected = segment.header_bounds().supersedes.or(expected);
            // A footer is ignored if a later segment declares some of its entries void.
            segment.index = segment.index.take().filter(|index| index.end_lsn <= void_from.0);
            if let Some(index) = &segment.index {
                self.survey.commits.push(Found { segment: at, commit: whole(index) });
                self.survey.has_unreadable_tail = false;
                continue;
            }
            cx.common.counters.recoveries_scanned_segments += 1;
            self.report.segments_scanned += 1;
            self.walker = Some(segment.walker(&cx.common.config, false));
            return self.order_step(cx, Step::Walk(at));
        }
        self.decide(cx);
    }

    /// A part of a segment is in memory.
    fn on_part(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let (position, part) = (self.reader.position(), self.reader.part(cx.io.memory));
        let Some(walker) = &mut self.walker else { unreachable!("a segment is being walked") };
        if let Step::Walk(_) = self.step {
            let commits = &mut self.survey.commits;
            walker.feed(position, part, &mut |item| {
                if let Item::End(commit) = item {
                    commits.push(Found { segment: at, commit });
                }
            });
        } else {
            let (replay, partitions) = (&mut self.replay, &mut *cx.partitions);
            walker.feed(position, part, &mut |item| replay.on_item(partitions, &item));
            self.deliver_replays(cx);
        }
        self.order_step(cx, self.step);
    }

    /// A segment has been walked to its end.
    fn on_walked(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let walker = self.walker.take();
        if let Step::Walk(_) = self.step {
            let has_unreadable_tail = walker.is_some_and(|walker| walker.has_unreadable_tail())
                || self.is_end_unreadable(at);
            self.segments[at].has_unreadable_tail = has_unreadable_tail;
            let survey = &mut self.survey;
            let has_commits = survey.commits.last().is_some_and(|found| found.segment == at);
            if has_commits || has_unreadable_tail {
                // A later segment says where this one ends, so a damaged end does not matter.
                survey.has_unreadable_tail =
                    has_unreadable_tail && survey.superseded_from[at] == Lsn(u64::MAX);
            }
            self.walk_next(cx, at + 1);
        } else {
            self.replay.end_walk(self.decision.checkpoint == Some(at));
            self.seal(cx, at);
            self.replay_next(cx, at + 1);
        }
    }

    /// Decides which entries survive, and begins to replay them.
    fn decide(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        let is_replicated = cx.common.config.replicated;
        if !is_replicated && self.may_have_lost_acked(&cx.common.config) {
            return cx.common.fail(LogFailure::Recovery);
        }
        let bounds = self.header_bounds();
        self.decision = match is_replicated {
            true => self.decide_replica(&bounds),
            false => decide(&bounds, &self.survey.commits),
        };
        self.decide_loss(is_replicated);
        let epochs = self.survey.commits.iter().map(|found| found.commit.epoch_last);
        self.epoch_seen = self.epoch_seen.max(epochs.max().unwrap_or(0));
        let RecoveryDecision { commits_truncated, entries_corrupt, next_lsn, .. } = self.decision;
        cx.common.counters.commits_truncated += commits_truncated;
        cx.common.counters.torn_tails += u64::from(commits_truncated > 0);
        cx.common.counters.corrupt_entries += entries_corrupt;
        self.report.commits_truncated = commits_truncated;
        self.report.entries_corrupt = entries_corrupt;
        self.report.next_lsn = next_lsn;
        self.survey.commits = Vec::new();
        self.replay_next(cx, 0);
    }

    /// Decides where a replica's log ends. If the log is not readable up to where it should continue, it will not
    /// continue there, and must report all unreadable entries.
    fn decide_replica(&self, bounds: &[HeaderBounds]) -> RecoveryDecision {
        let Survey { commits, void_from, superseded_from, has_unreadable_tail } = &self.survey;
        let mut decision = decide_replica(bounds, void_from, commits, *has_unreadable_tail);
        if self.resume.is_some_and(|resume| decision.next_lsn < resume.at) {
            let all = decide_replica(bounds, superseded_from, commits, *has_unreadable_tail);
            decision.unreadable_end = all.unreadable_end;
        }
        decision
    }

    /// Replays the next segment: from its footer, or by another walk. Behind the last one, flushes the walked files.
    fn replay_next(&mut self, cx: &mut RecoveryContext<'_, '_>, from: usize) {
        for at in from..self.segments.len() {
            let segment = &self.segments[at];
            self.replay.begin(&self.decision, at, segment.empty());
            let needs_walk = match &segment.index {
                Some(index) => {
                    self.replay.on_index(cx.partitions, index);
                    // Without a later checkpoint, the producers are found in the entries of this segment only.
                    let checkpoint = self.decision.checkpoint;
                    index.replay_end > 0 || checkpoint.is_none_or(|segment| segment <= at)
                }
                None => self.replay.has_commits(),
            };
            if needs_walk {
                self.replay.begin_walk();
                self.walker = Some(segment.walker(&cx.common.config, true));
                return self.order_step(cx, Step::Replay(at));
            }
            self.seal(cx, at);
        }

        let records_max = u64::from(cx.common.config.records_per_entry_max);
        cx.common.counters.corrupt_ranges +=
            self.replay.end(cx.partitions, self.decision.next_lsn, records_max);
        cx.partitions.offset_floor = self.replay.offset_floor();

        // Unreadable entries may contain batches of forgotten producers, so that a retry would look new. The producer
        // of such a retry must learn that the outcome is unknown.
        let has_lost = !cx.common.config.replicated && self.decision.entries_corrupt > 0;
        if has_lost || self.replay.has_missed() {
            let now = self.replay.time_last().max(cx.io.now.wall.0);
            self.replay.forget_producers(&cx.common.config, now);
        }

        self.order_step(cx, Step::Flush(0));
    }

    /// Adds a replayed segment to the sealed ones.
    fn seal(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let segment = &self.segments[at];
        let mut sealed = match (&segment.index, segment.trailer) {
            (Some(index), Some(trailer)) => {
                let mut sealed = segment.seal(index.clone(), IndexLocation::Footer(trailer));
                // The footer has the index, so it need not stay in memory.
                sealed.index = None;
                sealed
            }
            _ => {
                let mut sealed = self.replay.seal(cx.partitions);
                if self.decision.entries_corrupt > 0 {
                    // No footer is written to a segment that may have lost durable entries.
                    let is_incomplete = !cx.common.config.replicated
                        && self.decision.damaged_segments.contains(&at);
                    sealed.index_location = if is_incomplete {
                        IndexLocation::Incomplete
                    } else {
                        IndexLocation::MemoryForGood
                    };
                    // A replica's log has no gap, so an empty segment matters only if it records a truncation.
                    sealed.is_unused &=
                        cx.common.config.replicated && segment.header_bounds().supersedes.is_none();
                }
                sealed
            }
        };

        sealed.replaces_through = segment.header.and_then(|header| header.replaces_through);
        sealed.rewrites = segment.header.map_or(0, |header| header.rewrites);
        self.sealed.push(sealed);
    }

    /// Hands the entries to the shard that only the shard understands.
    fn deliver_replays(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        for (header, body) in self.replay.take_replays() {
            let slot = cx.io.memory.allocate(body.len());
            cx.io.memory.bytes_mut(slot)[..body.len()].copy_from_slice(&body);
            cx.common.events.push_back(LogEvent::Replayed(Replayed {
                lsn: header.lsn,
                epoch: header.epoch,
                kind: header.kind.to_wire(),
                partition: header.partition,
                append_time: header.append_time,
                body: Piece::new(slot, 0, body.len()),
            }));
        }
    }

    /// Returns the state with which the log continues.
    pub fn finish(mut self, cx: &mut RecoveryContext<'_, '_>) -> Recovered {
        self.reader.release(cx.io.memory);
        let config = &cx.common.config;

        // A rewritten segment also stands for the sequences of the segments that it has replaced.
        let last = self.segments.last().or(self.voided.last());
        let next_sequence = last.map_or(0, |last| {
            last.header.and_then(|header| header.replaces_through).unwrap_or(last.sequence) + 1
        });

        let append_time = self.replay.time_last();
        let mut producers = self.replay.take_producers();
        let mut epochs = self.replay.take_epochs();
        if let Some(snapshot) = &self.snapshot {
            snapshot.apply(
                cx.partitions,
                &mut producers,
                &mut epochs,
                &mut self.replay.transactions,
            );
            self.decision.next_lsn = snapshot.first();
            self.report.next_lsn = snapshot.first();
        }

        // Void segments stay in front of the list, so that the cleaner removes their files.
        let voided = self.voided.iter().map(|segment| {
            let index = SegmentIndex { commits_end: COMMITS_START, ..SegmentIndex::default() };
            segment.seal(index, IndexLocation::MemoryForGood)
        });

        let (next_lsn, accepted) = (self.decision.next_lsn, self.report.accepted);
        self.report.epoch = match config.replicated {
            true => epochs.last(),
            false => Epoch(self.epoch_seen + 1),
        };
        self.report.writable = true;

        // An earlier truncation may have dropped acknowledged entries. That bound holds until the log has grown past
        // it.
        let header = self.segments.last().and_then(|last| last.header);
        let unreplaced = header.and_then(|header| header.unreplaced);
        let unreadable = self.decision.unreadable_end.map(|end| Position { epoch: accepted, end });

        Recovered {
            next_lsn,
            epoch: self.report.epoch,
            epochs,
            append_time,
            producers,
            upkeep: self
                .snapshot
                .as_ref()
                .map_or(&self.replay.upkeep, |snapshot| snapshot.upkeep())
                .clone(),
            transactions: std::mem::take(&mut self.replay.transactions),
            sealed: voided.chain(std::mem::take(&mut self.sealed)).collect(),
            // No new segment gets the sequence of a lost one.
            next_sequence: next_sequence
                .max(self.manifest.newest_sequence().map_or(0, |newest| newest + 1)),
            is_from_snapshot: self.snapshot.is_some(),
            accepted,
            unreplaced: unreplaced.filter(|position| position.end > next_lsn).max(unreadable),
            gap: self.gap(),
            resume: self.resume,
            report: self.report,
        }
    }

    /// The gap in the durable entries, if a repair can fill it. A segment with a footer is no candidate: it was intact
    /// when the footer was written, and was not walked.
    fn gap(&self) -> Option<Gap> {
        let missing = self.decision.missing?;
        let segment = self.segments.get(missing.segment).filter(|found| found.index.is_none())?;
        Some(Gap { sequence: segment.sequence, first: missing.first, end: missing.end })
    }
}

/// Describes a segment with a footer as a single intact commit.
fn whole(index: &SegmentIndex) -> WalkedCommit {
    WalkedCommit {
        position: COMMITS_START,
        number: 0,
        end_position: index.commits_end,
        first_lsn: Lsn(index.first_lsn),
        end_lsn: Lsn(index.end_lsn),
        whole_end: Lsn(index.end_lsn),
        durable_end: Lsn(index.end_lsn),
        epoch_first: index.epoch_last,
        epoch_last: index.epoch_last,
        lost: 0,
        damaged: 0,
        has_checkpoint: true,
        bound: true,
        header: None,
    }
}
