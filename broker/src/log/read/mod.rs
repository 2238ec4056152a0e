//! Reads. Recent entries come from the tail cache at once ([`cached`]), older ones from the disk in bounded pieces. An
//! entry from the disk is served only if its header is intact and of this lane, its LSN follows the previous one, and
//! its body is intact.
//!
//! There are two kinds of reads: of one partition, for consumers, and of the whole lane in the order of LSNs, for
//! followers, repairs and the scrub. Both use the same [`cursor`] and differ in their selection of entries. One read
//! stays in one segment, and starts at a point of the segment's index.

mod ahead;
mod cached;
mod cursor;
mod entries;
mod large;
mod partition;
mod place;
mod seek;
mod span;

use std::ops::RangeInclusive;
use std::rc::Rc;

use corelog_protocol::ids::{Lsn, Offset};

use super::clock;
use super::common::{Common, Purpose};
use super::event::{LaneRead, LogEvent, Lookup, Read, ReadId};
use super::format::footer::{self, IndexPoint};
use super::format::{COMMITS_START, blocks};
use super::partitions::{Partition, Partitions};
use super::segment::{IndexLocation, POINT_EVERY_BYTES};
use super::segments::Segments;
use super::tail::Tail;
use super::writer::Writer;
use super::{Io, LogConfig};
use crate::io::disk::{DiskDone, DiskOrder};
use crate::io::memory::{Memory, Piece};
use crate::limits::BLOCK_BYTES;
use crate::planted::{Bug, is_planted};
use ahead::ReadAhead;
use cursor::{FilePart, Progress, READ_BYTES_MAX, SegmentCursor, Selection};
use entries::{EntrySelection, Scope};
use partition::{NoRecords, PartitionSelection, Question};
use place::{
    ReadableSegment, locate, locate_time, point_in_active, point_in_index, segment_with,
    skip_compacted,
};

/// Reads of one log that may wait for the disk at the same time.
const READS_MAX: usize = 64;
/// Bytes that are read and checked in one step, unless a single entry is larger: 25 µs of CRC.
const PIECE_BYTES: u64 = 256 << 10;
/// Segment indexes that stay in memory after a read has loaded them from footers.
const INDEXES_MAX: usize = 8;
/// Ends of reads that are remembered: one for each follower that is far behind.
const READ_ENDS_MAX: usize = 4;

#[derive(Debug)]
enum Target {
    Partition(PartitionSelection),
    Lane(EntrySelection),
}

/// A read that waits for the disk.
#[derive(Debug)]
struct Job {
    id: ReadId,
    segment: ReadableSegment,
    target: Target,
    cursor: SegmentCursor,
    /// The segment's index is being read from its footer.
    needs_index: bool,
    /// The part of the file that is being read.
    part: FilePart,
    slot_bytes: u64,
    /// Bytes of the next piece, unless an entry needs more.
    piece_bytes: u64,
    pieces: Vec<Piece>,
    is_retried: bool,
    is_canceled: bool,
}

/// The end of a read of the lane. The next read of the same follower continues there.
#[derive(Clone, Copy, Debug)]
struct ReadEnd {
    sequence: u64,
    position: u64,
    lsn: Lsn,
}

/// Follow-up of a read that is done.
#[derive(Debug)]
pub enum ReadOutcome {
    /// A reader of one partition has met damage in this segment. The corrupt entry is not known yet.
    Damage { sequence: u64 },
    /// A read of the lane has an answer.
    Lane { read: ReadId, from: Lsn, answer: LaneRead, pieces: Vec<Piece> },
}

/// The parts of the log that a read uses.
pub struct ReadContext<'a, 'i, M: Memory> {
    pub io: &'a mut Io<'i, M>,
    pub common: &'a mut Common,
    pub tail: &'a Tail,
    pub writer: &'a Writer,
    pub segments: &'a mut Segments,
    pub partitions: &'a Partitions,
    /// The log closes its files.
    pub is_closing: bool,
}

/// The reads that wait for the disk.
#[derive(Debug, Default)]
pub struct Reads {
    jobs: Vec<Job>,
    issued: u64,
    /// A read was refused because too many waited. [`LogEvent::ReadRoom`] is sent when one of them is done.
    has_refused: bool,
    /// Sequences of sealed segments whose index was loaded, oldest first.
    loaded: Vec<u64>,
    /// Latest last.
    lane_read_ends: Vec<ReadEnd>,
    /// Sequences of segments that are replaced as soon as their last read is done.
    held_back: Option<RangeInclusive<u64>>,
    pub ahead: ReadAhead,
}

impl Reads {
    pub fn is_reading(&self, sequence: u64) -> bool {
        self.jobs.iter().any(|job| job.segment.sequence == sequence)
    }

    /// Refuses new reads of these segments as busy, or of none any more.
    pub fn hold_back(&mut self, common: &mut Common, sequences: Option<RangeInclusive<u64>>) {
        self.held_back = sequences;
        if self.held_back.is_none() && std::mem::take(&mut self.has_refused) {
            common.events.push_back(LogEvent::ReadRoom);
        }
    }

    /// Forgets positions in this segment: a repair may have moved its entries.
    pub fn forget_places(&mut self, sequence: u64) {
        self.lane_read_ends.retain(|end| end.sequence != sequence);
    }

    pub fn memory_bytes(&self) -> usize {
        let job_bytes = |job: &Job| job.slot_bytes as usize + job.cursor.held_bytes();
        self.jobs.iter().map(job_bytes).sum::<usize>() + self.ahead.memory_bytes()
    }

    /// Cancels a waiting read. No event is sent for it.
    pub fn cancel(&mut self, read: ReadId) {
        if let Some(job) = self.jobs.iter_mut().find(|job| job.id == read) {
            job.is_canceled = true;
        }
    }

    /// Reads whole batches of a partition, from the one that contains `offset`. `at`: index of the partition.
    pub fn read_partition<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: u32,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        let partition = &cx.partitions.list[at as usize];
        let Partition { log_start, next_offset, committed_end, ref cached, .. } = *partition;
        let served_end = match is_planted(Bug::UncommittedServed) {
            true => next_offset,
            false => committed_end,
        };
        if offset < log_start || offset > next_offset {
            return Read::OutOfRange { log_start, committed_end };
        }
        // The offset may even be above the high watermark: a follower may have served records that are committed, but
        // not yet flushed here.
        if offset >= served_end {
            return Read::AtEnd;
        }
        if cached.front().is_some_and(|oldest| oldest.base <= offset) {
            let first = cached.partition_point(|entry| entry.next <= offset);
            if let Some(lost) = cached.get(first).filter(|entry| entry.is_lost) {
                return Read::MarkedLost { from: offset, to: lost.next.min(served_end) };
            }
            let (cache, offsets) = (&cx.writer.cache, offset..served_end);
            let bytes =
                cached::read_partition(cx.io.memory, cache, partition, offsets, bytes_max, pieces);
            if bytes == 0 {
                return Read::AtEnd;
            }
            cx.common.counters.reads_cached += 1;
            return Read::Ready { bytes };
        }
        if cx.is_closing {
            // The files are closed, so older records cannot be read.
            return Read::Failed;
        }
        let compacted_end = match is_planted(Bug::GapTakenForCorruption) {
            true => Offset(0),
            false => Offset(cx.tail.upkeep.compacted_end(partition.id)),
        };
        let offset = skip_compacted(cx.segments, partition, offset, compacted_end.min(served_end));
        match locate(cx.segments, partition, offset) {
            Ok((segment, end)) => {
                let question = Question::Records { bytes_max, compacted_end };
                let selection = PartitionSelection::new(partition.id, offset, end, question);
                let target = Target::Partition(selection);
                self.start(cx, segment, target, first_piece(bytes_max))
                    .map_or(Read::Busy, Read::Waiting)
            }
            Err(to) => {
                cx.common.counters.reads_corrupt += 1;
                Read::Corrupt { from: offset, to }
            }
        }
    }

    /// Finds the first offset of a partition whose append time is not earlier than `time`. `at`: index of the partition.
    pub fn find_time<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: u32,
        time: i64,
    ) -> Lookup {
        let partition = &cx.partitions.list[at as usize];
        let steps = &cx.tail.upkeep.clock_steps;
        let from = clock::first_lsn_at(steps, time);
        let Some((segment, selection)) =
            locate_time(cx.segments, partition, partition.log_start, time, from)
        else {
            return Lookup::Found(None);
        };
        let first = selection.wanted();
        // The times in the cache are sorted unless the clock has jumped.
        if let Some(oldest) = partition.cached.front().filter(|_| steps.is_empty())
            && (oldest.time < time || oldest.base <= first)
        {
            let found = partition.cached.partition_point(|entry| entry.time < time);
            let found =
                partition.cached.get(found).filter(|entry| entry.base < partition.committed_end);
            return Lookup::Found(found.map(|entry| entry.base.max(first)));
        }
        self.start(cx, segment, Target::Partition(selection), PIECE_BYTES)
            .map_or(Lookup::Busy, Lookup::Waiting)
    }

    /// Reads all entries from LSN `from` on, for a follower: from the tail cache, or from the disk. Includes commits that
    /// are not durable yet. `is_thorough`: finds the first entry even behind unreadable ones.
    pub fn read_lane<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        from: Lsn,
        bytes_max: u32,
        is_thorough: bool,
        pieces: &mut Vec<Piece>,
    ) -> LaneRead {
        if from >= cx.writer.sendable_end(cx.tail) {
            return LaneRead::AtEnd;
        }
        if let Some(open) = cx.writer.begun().filter(|open| from >= open.first_lsn) {
            cx.common.counters.reads_open_commit += 1;
            return cached::read_open(
                cx.io.memory,
                open.offered_from(from),
                from,
                bytes_max,
                pieces,
            );
        }
        if let Some(commits) = cx.writer.cache.commits_from(from) {
            cx.common.counters.reads_cached += 1;
            return cached::read_lane(cx.io.memory, commits, from, bytes_max, pieces);
        }
        self.read_lane_from_disk(cx, from, bytes_max, is_thorough)
    }

    /// As [`Self::read_lane`], but from the disk even if the entries are cached.
    pub fn read_lane_from_disk<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        from: Lsn,
        bytes_max: u32,
        is_thorough: bool,
    ) -> LaneRead {
        let scope = if is_thorough { Scope::Thorough } else { Scope::Readable };
        let (segment, end) = match segment_with(cx.segments, cx.tail, from) {
            Ok(found) => found,
            Err(answer) => return answer,
        };
        let selection = EntrySelection::new(from, end, bytes_max, scope);
        self.start(cx, segment, Target::Lane(selection), first_piece(bytes_max))
            .map_or(LaneRead::Busy, LaneRead::Waiting)
    }

    /// Reads the checkpoint at the beginning of the log, which is a snapshot for followers that are further behind.
    pub fn read_snapshot<M: Memory>(&mut self, cx: &mut ReadContext<'_, '_, M>) -> LaneRead {
        let sealed = cx.segments.sealed_with_entries().next().map(ReadableSegment::from);
        let active = cx.segments.active.as_ref().map(ReadableSegment::from);
        let Some(segment) = sealed.or(active) else { return LaneRead::AtEnd };
        if segment.end_position == COMMITS_START {
            return LaneRead::Busy;
        }
        let selection = EntrySelection::new(segment.first_lsn, Lsn(u64::MAX), 1, Scope::Snapshot);
        self.start(cx, segment, Target::Lane(selection), PIECE_BYTES)
            .map_or(LaneRead::Busy, LaneRead::Waiting)
    }

    /// Starts a read from the disk, with a first piece of `piece_bytes`. `None` if too many reads wait already.
    fn start<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        segment: ReadableSegment,
        target: Target,
        piece_bytes: u64,
    ) -> Option<ReadId> {
        let reads_max = reads_max(&cx.common.config);
        let is_held_back = self.held_back.as_ref().is_some_and(|it| it.contains(&segment.sequence));
        if self.jobs.len() >= reads_max || is_held_back && cx.common.failure.is_none() {
            self.has_refused = true;
            return None;
        }
        self.issued += 1;
        let id = ReadId(self.issued);
        cx.common.counters.reads_cold += 1;
        let slot = cx.io.memory.allocate(BLOCK_BYTES);
        self.jobs.push(Job {
            id,
            segment,
            target,
            cursor: SegmentCursor::new(cx.common.config.lane, segment.nonce, segment.end_position),
            needs_index: true,
            part: FilePart { slot, position: 0, bytes: 0 },
            slot_bytes: cx.io.memory.capacity(slot) as u64,
            piece_bytes,
            pieces: Vec::new(),
            is_retried: false,
            is_canceled: false,
        });
        self.begin(cx, self.jobs.len() - 1);
        Some(id)
    }

    /// Finds the position at which the cursor starts. Reads the footer first if the index is not in memory.
    fn begin<M: Memory>(&mut self, cx: &mut ReadContext<'_, '_, M>, at: usize) {
        let job = &self.jobs[at];
        let sequence = job.segment.sequence;
        if let Target::Lane(selection) = &job.target {
            if selection.scope() == Scope::Snapshot {
                return self.start_at(cx, at, None);
            }
            let mut ends = self.lane_read_ends.iter().rev();
            let from = selection.from();
            if let Some(end) = ends.find(|end| end.sequence == sequence && end.lsn == from) {
                let ReadEnd { position, lsn, .. } = *end;
                let job = &mut self.jobs[at];
                job.needs_index = false;
                job.cursor.start_at(position, lsn);
                return self.order_next_part(cx, at);
            }
        }
        let active = cx.segments.active.as_ref().filter(|active| active.sequence == sequence);
        let point = match active {
            Some(active) => point_in_active(active, &job.target, cx.partitions),
            None => {
                let Some(sealed) = cx.segments.find_sealed(sequence) else {
                    unreachable!("a segment that is read stays");
                };
                match (&sealed.index, &sealed.index_location) {
                    (Some(index), _) => point_in_index(index, &job.target),
                    (None, IndexLocation::Footer(trailer)) => {
                        let (position, bytes) = (trailer.image_position, trailer.image_bytes);
                        return self.order_part(cx, at, position, blocks(bytes));
                    }
                    (None, _) => unreachable!("an index without a footer stays in memory"),
                }
            }
        };
        self.start_at(cx, at, point);
    }

    /// Starts at a point of the index, or else with the segment's first commit.
    fn start_at<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        point: Option<IndexPoint>,
    ) {
        let job = &mut self.jobs[at];
        job.needs_index = false;
        let first_lsn = job.segment.first_lsn;
        match point {
            Some(point) => job.cursor.start_at_point(point.position, Lsn(point.lsn), first_lsn),
            None => job.cursor.start_at_first_commit(first_lsn),
        }
        self.order_next_part(cx, at);
    }

    fn order_next_part<M: Memory>(&mut self, cx: &mut ReadContext<'_, '_, M>, at: usize) {
        let Job { cursor, piece_bytes, .. } = &mut self.jobs[at];
        let wanted = std::mem::replace(piece_bytes, PIECE_BYTES);
        let (position, least) = cursor.next_read();
        let end = blocks(cursor.end_position());
        let bytes = least.clamp(wanted, READ_BYTES_MAX).min(end - position);
        self.order_part(cx, at, position, bytes);
    }

    fn order_part<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        position: u64,
        bytes: u64,
    ) {
        let job = &mut self.jobs[at];
        if job.slot_bytes < bytes {
            cx.io.memory.release(job.part.slot);
            job.part.slot = cx.io.memory.allocate(bytes as usize);
            job.slot_bytes = cx.io.memory.capacity(job.part.slot) as u64;
        }
        let (file, slot) = (job.segment.file, job.part.slot);
        job.part = FilePart { slot, position, bytes };
        cx.common.counters.reads_cold_bytes += bytes;
        let order = DiskOrder::Read { file, position, slot, len: bytes as u32 };
        cx.common.order(cx.io, Purpose::Read(job.id), order);
    }

    /// A disk order of a read is complete.
    pub fn on_done<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        read: ReadId,
        done: &DiskDone,
    ) -> Option<ReadOutcome> {
        let at = self.jobs.iter().position(|job| job.id == read)?;
        let job = &mut self.jobs[at];
        if job.is_canceled || cx.is_closing {
            return self.finish_failed(cx, at);
        }
        if matches!(done, DiskDone::Failed(_)) {
            if !std::mem::replace(&mut job.is_retried, true) {
                let FilePart { position, bytes, .. } = job.part;
                self.order_part(cx, at, position, bytes);
                return None;
            }
            return self.on_unreadable_part(cx, at);
        }
        job.is_retried = false;
        if job.needs_index {
            self.on_index_read(cx, at);
            return None;
        }
        match &mut job.target {
            Target::Partition(selection) => {
                let pieces = &mut job.pieces;
                match job.cursor.feed(selection, cx.io.memory, job.part, pieces) {
                    // A span has memory for one piece only.
                    Progress::More if self.ahead.is_reading(read) => {
                        return self.finish_failed(cx, at);
                    }
                    Progress::More => self.order_next_part(cx, at),
                    Progress::Ready => {
                        let bytes = pieces.iter().map(|piece| piece.len).sum();
                        self.finish_partition(cx, at, Read::Ready { bytes });
                    }
                    Progress::Ended(end) => return self.on_no_records(cx, at, end),
                }
                None
            }
            Target::Lane(selection) => {
                match job.cursor.feed(selection, cx.io.memory, job.part, &mut job.pieces) {
                    Progress::More => {
                        self.order_next_part(cx, at);
                        None
                    }
                    Progress::Ready => {
                        let from = selection.from();
                        let end = job.cursor.next_lsn();
                        let bytes = job.pieces.iter().map(|piece| piece.len).sum();
                        self.remember_end(at, from);
                        self.finish_lane(cx, at, LaneRead::Ready { end, bytes })
                    }
                    Progress::Ended(lsn) => self.finish_lane(cx, at, LaneRead::Unreadable { lsn }),
                }
            }
        }
    }

    /// The device has failed twice to read a part of the file.
    fn on_unreadable_part<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
    ) -> Option<ReadOutcome> {
        let job = &mut self.jobs[at];
        match &job.target {
            Target::Partition(_) => {
                // Another replica may still have the data that the device cannot read.
                let sequence = job.segment.sequence;
                self.finish_failed(cx, at);
                Some(ReadOutcome::Damage { sequence })
            }
            Target::Lane(_) if job.needs_index => {
                job.is_retried = false;
                self.start_at(cx, at, None);
                None
            }
            Target::Lane(selection) => {
                let lsn = selection.on_end(job.cursor.next_lsn());
                self.finish_lane(cx, at, LaneRead::Unreadable { lsn })
            }
        }
    }

    /// A footer was read: its index tells where to start.
    fn on_index_read<M: Memory>(&mut self, cx: &mut ReadContext<'_, '_, M>, at: usize) {
        let job = &self.jobs[at];
        let sequence = job.segment.sequence;
        let mut segments = cx.segments.sealed.iter_mut();
        let Some(sealed) = segments.find(|sealed| sealed.sequence == sequence) else {
            unreachable!("a segment that is read stays");
        };
        if let IndexLocation::Footer(trailer) = &sealed.index_location {
            let image = &cx.io.memory.bytes(job.part.slot)[..trailer.image_bytes as usize];
            sealed.index = footer::decode(trailer, image, sealed.file_bytes).map(Rc::new);
        }
        if sealed.index.is_none() {
            // The footer was damaged after it was written. Without an index, the cursor starts at the first commit.
            cx.common.counters.footers_unreadable += 1;
            return self.start_at(cx, at, None);
        }
        self.keep_index(cx.segments, sequence);
        self.begin(cx, at);
    }

    /// Keeps the indexes that were loaded last, and drops older ones.
    fn keep_index(&mut self, segments: &mut Segments, sequence: u64) {
        self.loaded.retain(|loaded| *loaded != sequence);
        self.loaded.push(sequence);
        if self.loaded.len() > INDEXES_MAX {
            let oldest = self.loaded.remove(0);
            let oldest = segments.sealed.iter_mut().find(|sealed| sealed.sequence == oldest);
            if let Some(sealed) =
                oldest.filter(|sealed| matches!(sealed.index_location, IndexLocation::Footer(_)))
            {
                sealed.index = None;
            }
        }
    }

    /// Remembers where a read of the lane has ended.
    fn remember_end(&mut self, at: usize, from: Lsn) {
        let Job { segment: ReadableSegment { sequence, .. }, ref cursor, .. } = self.jobs[at];
        let ends = &mut self.lane_read_ends;
        ends.retain(|end| end.sequence != sequence || end.lsn != from);
        // Behind the last commit there is nothing to read. If there should be, its header is damaged.
        if cursor.position() < cursor.end_position() {
            if ends.len() == READ_ENDS_MAX {
                ends.remove(0);
            }
            ends.push(ReadEnd { sequence, position: cursor.position(), lsn: cursor.next_lsn() });
        }
    }

    /// A read of one partition ends without records.
    fn on_no_records<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        end: NoRecords,
    ) -> Option<ReadOutcome> {
        let Job { segment, target: Target::Partition(selection), .. } = &self.jobs[at] else {
            unreachable!("only a read of a partition looks for records");
        };
        let (from, end_offset, sequence) = (selection.wanted(), selection.end(), segment.sequence);
        match end {
            NoRecords::Corrupt { to } => {
                let to = to.map_or(end_offset, |to| to.min(end_offset));
                self.finish_partition(cx, at, Read::Corrupt { from, to });
                return Some(ReadOutcome::Damage { sequence });
            }
            NoRecords::MarkedLost { to } => {
                let to = to.min(end_offset);
                self.finish_partition(cx, at, Read::MarkedLost { from, to });
            }
            NoRecords::NotHere => {
                let Question::Time { time, from: lsn } = selection.question() else {
                    unreachable!("only a search goes on")
                };
                let partition = cx.partitions.get(selection.partition());
                match partition
                    .and_then(|it| locate_time(cx.segments, it, from.max(it.log_start), time, lsn))
                {
                    Some((segment, selection)) => {
                        let job = &mut self.jobs[at];
                        job.cursor = SegmentCursor::new(
                            cx.common.config.lane,
                            segment.nonce,
                            segment.end_position,
                        );
                        (job.segment, job.target, job.needs_index) =
                            (segment, Target::Partition(selection), true);
                        self.begin(cx, at);
                    }
                    None => self.finish_lookup(cx, at, Lookup::Found(None)),
                }
            }
            NoRecords::Time(offset) => {
                self.finish_lookup(cx, at, Lookup::Found(Some(offset)));
            }
        }
        None
    }

    fn finish_failed<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
    ) -> Option<ReadOutcome> {
        if matches!(self.jobs[at].target, Target::Lane(_)) {
            return self.finish_lane(cx, at, LaneRead::Failed);
        }
        self.finish_partition(cx, at, Read::Failed);
        None
    }

    fn finish_partition<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        answer: Read,
    ) {
        if let Target::Partition(selection) = &self.jobs[at].target
            && matches!(selection.question(), Question::Time { .. })
        {
            let answer = match answer {
                // The damaged entry may be the requested one. The consumer learns of the damage when it reads there.
                Read::Corrupt { from, .. } => Lookup::Found(Some(from)),
                _ => Lookup::Failed,
            };
            return self.finish_lookup(cx, at, answer);
        }
        let Some(job) = self.remove(cx, at) else { return };
        if let Read::Corrupt { .. } | Read::MarkedLost { .. } = answer {
            cx.common.counters.reads_corrupt += 1;
        }
        let Job { id: read, target: Target::Partition(selection), pieces, .. } = job else {
            unreachable!("only a read of a partition ends here")
        };
        if let Some(pieces) = self.ahead.on_read(cx.io.now.monotonic, read, &selection, pieces) {
            cx.common.events.push_back(LogEvent::ReadDone { read, answer, pieces });
        }
    }

    fn finish_lookup<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        answer: Lookup,
    ) {
        if let Some(job) = self.remove(cx, at) {
            cx.common.events.push_back(LogEvent::LookupDone { read: job.id, answer });
        }
    }

    fn finish_lane<M: Memory>(
        &mut self,
        cx: &mut ReadContext<'_, '_, M>,
        at: usize,
        answer: LaneRead,
    ) -> Option<ReadOutcome> {
        let mut job = self.remove(cx, at)?;
        let Target::Lane(selection) = &job.target else { return None };
        if !matches!(answer, LaneRead::Ready { .. }) {
            release_all(cx.io.memory, &mut job.pieces);
        }
        if let LaneRead::Unreadable { .. } = answer {
            cx.common.counters.reads_corrupt += 1;
        }
        let (read, from, pieces) = (job.id, selection.from(), job.pieces);
        Some(ReadOutcome::Lane { read, from, answer, pieces })
    }

    /// Removes a read that is done. `None` if it was canceled.
    fn remove<M: Memory>(&mut self, cx: &mut ReadContext<'_, '_, M>, at: usize) -> Option<Job> {
        let mut job = self.jobs.swap_remove(at);
        // Sent even if this read was canceled: there may be no other event for the refused reads.
        if std::mem::take(&mut self.has_refused) {
            cx.common.events.push_back(LogEvent::ReadRoom);
        }
        cx.io.memory.release(job.part.slot);
        job.cursor.release(cx.io.memory);
        if job.is_canceled {
            release_all(cx.io.memory, &mut job.pieces);
            return None;
        }
        Some(job)
    }
}

/// Bytes of the first piece of a read for `bytes_max`. It covers at least the distance between two points of the index.
fn first_piece(bytes_max: u32) -> u64 {
    blocks(bytes_max.into()).clamp(POINT_EVERY_BYTES, PIECE_BYTES)
}

fn reads_max(config: &LogConfig) -> usize {
    (config.read_bytes_max / PIECE_BYTES as usize).clamp(1, READS_MAX)
}

/// Adds a piece to `pieces`. The caller owns the new reference to its slot.
fn hand_out<M: Memory>(memory: &mut M, piece: Piece, pieces: &mut Vec<Piece>) {
    memory.retain(piece.slot);
    pieces.push(piece);
}

fn release_all<M: Memory>(memory: &mut M, pieces: &mut Vec<Piece>) {
    for piece in pieces.drain(..) {
        memory.release(piece.slot);
    }
}
