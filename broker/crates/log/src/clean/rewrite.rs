//! Rewrites a run of adjacent sealed segments as one file, with one disk request in flight at a time.
//!
//! ```text
//! measure ─ create `.new` ─ copy ─ fsync ─ rename over the first segment ─ sync the folder ─ done
//! ```
//! The first pass verifies the entries and finds the size of the new file. The second pass copies the entries that are
//! still needed, and replaces the others with gaps. The rename is the atomic step: a restart before it removes the new
//! file, and a restart after it removes the run's other files.
//!
//! The work is throttled while producers use the lane.

use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest, FileId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::FRAME_BYTES_HARD;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::Lsn;

use super::live_map::LiveMap;
use super::output::{Blocks, Output};
use super::source::Source;
use crate::compact::Compactor;
use crate::format::footer::SegmentIndex;
use crate::format::segment_header::SegmentHeader;
use crate::format::{WRITE_GROUPS_START, blocks, footer, is_possible, name};
use crate::read::{ReadContext, Reads, Scope};
use crate::repair::RepairCounts;
use crate::state::epochs::Epochs;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LaneRead, LogEvent, LogFailure, Pace, Priority, Purpose, ReadId};
use crate::store::footer::footer_blocks;
use crate::store::segment::{ActiveSegment, IndexLocation, SealedSegment};
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// Maximum number of bytes that a rewrite writes between two fsyncs. The limit is needed because a producer's fsync has
/// to wait for these bytes too.
const UNFLUSHED_BYTES_MAX: u32 = 4 << 20;

#[derive(Debug)]
pub struct Rewrite {
    run: Run,
    stage: Stage,
    wait: Wait,
    source: Source,
    /// Sequence number of the segment whose footer the first pass requested most recently.
    mapped: Option<u64>,
    /// The buffer for the footer that the first pass has requested.
    footer_slot: Option<Slot>,
    output: Output,
    unflushed_bytes: u32,
    /// The new segment, once its footer is laid out.
    sealed: Option<SealedSegment>,
    /// Set if the rewrite is a repair, which fetches unreadable entries from other replicas.
    repair: Option<RepairCounts>,
    pace: Pace,
}

/// The parts of the log that a rewrite uses. A rewrite does not modify the log. `swap` later inserts the new segment.
pub struct RewriteContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub reads: &'a mut Reads,
    pub tail: &'a Tail,
    pub writer: &'a Writer,
    pub segments: &'a Segments,
    pub partitions: &'a Partitions,
    pub compactor: &'a Compactor,
}

/// The old segments, and the file that replaces them.
#[derive(Debug)]
struct Run {
    sequences: RangeInclusive<u64>,
    lsns: Range<Lsn>,
    file: FileId,
    file_bytes: u64,
    nonce: u64,
    /// The rewrite count for the new file's header.
    rewrites: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    Measure,
    Create,
    Copy,
    Rename,
    SyncName,
    /// The new segment is durable under its name.
    Done,
    DiscardClose,
    DiscardRemove,
    /// The old segments stay as they are.
    Discarded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    Nothing,
    Disk,
    Read(ReadId),
    /// Waiting for another replica to send this entry.
    Entry(Lsn),
}

impl RewriteContext<'_, '_> {
    fn read_from_disk(&mut self, from: Lsn, bytes: u32) -> LaneRead {
        let Self { io, common, tail, writer, segments, partitions, reads, .. } = self;
        let cx =
            &mut ReadContext { io, common, tail, writer, segments, partitions, is_closing: false };
        reads.read_lane_from_disk(cx, from, bytes, Scope::Entries)
    }
}

impl Run {
    fn output(&self, cx: &mut RewriteContext<'_, '_>) -> Output {
        let Self { file, file_bytes, nonce, .. } = *self;
        let segment =
            ActiveSegment::new(*self.sequences.start(), file, file_bytes, nonce, self.lsns.start);
        Output::new(
            cx.io.memory,
            cx.common.config.lane,
            segment,
            cx.tail.epochs.below(self.lsns.end),
        )
    }

    fn header(&self, cx: &mut RewriteContext<'_, '_>) -> Blocks {
        let config = &cx.common.config;
        let header = SegmentHeader {
            lane: config.lane,
            cluster: config.cluster,
            incarnation: config.incarnation,
            sequence: *self.sequences.start(),
            nonce: self.nonce,
            // One of the replaced segments may have recorded in its header that older segments were truncated. The new
            // header must preserve that.
            supersedes: Some(self.lsns.start),
            is_from_snapshot: false,
            durable_end: self.lsns.end,
            epoch: cx.tail.epochs.position_at(self.lsns.end).epoch,
            unreplaced: None,
            file_bytes: self.file_bytes,
            replaces_through: Some(*self.sequences.end()),
            rewrites: self.rewrites,
        };
        let slot = cx.io.memory.allocate(WRITE_GROUPS_START as usize);
        header.write_blocks(cx.io.memory.bytes_mut(slot));
        Blocks { position: 0, slot, len: WRITE_GROUPS_START as u32 }
    }
}

impl Rewrite {
    /// Prepares a rewrite of the sealed segments at `indexes`. The latest lane checkpoint must be committed.
    pub fn new(cx: &mut RewriteContext<'_, '_>, indexes: Range<usize>, cleanable_end: Lsn) -> Self {
        let file = cx.io.ops.next_file(cx.common.config.owner);
        let nonce = cx.common.segment_nonces.draw();
        let first = &cx.segments.sealed()[indexes.start];
        let last = &cx.segments.sealed()[indexes.end - 1];
        let sequences = first.sequence..=last.last_sequence();
        let lsns = first.first_lsn..last.end_lsn;
        // Each segment records how often it was rewritten, and the manifest stores the sum of these counts. The new
        // segment's count exceeds the sum of the old segments' counts, so recovery can detect a stale file from before
        // the rewrite.
        let old = cx.segments.sealed().range(indexes.clone());
        let rewrites = old.fold(1, |sum: u32, sealed| sum.saturating_add(sealed.rewrites));
        let run = Run { sequences, lsns, file, file_bytes: 0, nonce, rewrites };

        // A fully expired segment becomes a gap without being read. The exception is a segment that reaches beyond
        // `cleanable_end`, the latest lane checkpoint: all entries from there on survive.
        let with_survivors =
            cx.segments.sealed().range(indexes).filter(|sealed| {
                !sealed.is_expired(cx.partitions) || sealed.end_lsn > cleanable_end
            });
        let unread = with_survivors.map(|sealed| sealed.first_lsn..sealed.end_lsn).collect();
        Self {
            output: run.output(cx),
            run,
            stage: Stage::Measure,
            wait: Wait::Nothing,
            source: Source::new(unread, cleanable_end, cx.tail.housekeeping.clone()),
            mapped: None,
            footer_slot: None,
            unflushed_bytes: 0,
            sealed: None,
            repair: None,
            pace: Pace::default(),
        }
    }

    /// Makes the rewrite ask other replicas for unreadable entries, instead of giving up.
    pub fn into_repair(self) -> Self {
        Self { repair: Some(RepairCounts::default()), ..self }
    }

    /// Returns the counters of a repair, or `None` if the rewrite is not a repair.
    pub fn repair_counts(&self) -> Option<RepairCounts> {
        self.repair
    }

    /// Sequence numbers of the old segments.
    pub fn sequences(&self) -> &RangeInclusive<u64> {
        &self.run.sequences
    }

    /// The time at which throttling allows the next step. `None` if the rewrite has ended or is waiting for something
    /// else.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.can_continue().then(|| self.pace.resume_at())
    }

    pub fn end_lsn(&self) -> Lsn {
        self.run.lsns.end
    }

    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Whether the rewrite could take its next step now, if it were not throttled.
    pub fn can_continue(&self) -> bool {
        self.wait == Wait::Nothing && !matches!(self.stage, Stage::Done | Stage::Discarded)
    }

    /// Issues the next disk request, if throttling allows it.
    pub fn advance(&mut self, cx: &mut RewriteContext<'_, '_>, priority: Priority) {
        while self.can_continue()
            && self.pace.admit(cx.io.now.monotonic, cx.tail.next_lsn, priority)
        {
            if let Some(request) = self.next_request(cx) {
                self.wait = Wait::Disk;
                cx.common.request(cx.io, Purpose::Rewrite, request);
            }
        }
    }

    fn next_request(&mut self, cx: &mut RewriteContext<'_, '_>) -> Option<DiskRequest> {
        let directory = cx.common.config.directory;
        let lane = cx.common.config.lane;
        let file = self.run.file;
        let sequence = *self.run.sequences.start();
        let temporary = || name::preparation(directory, lane, sequence);
        match self.stage {
            Stage::Measure => {
                let footer_read = self.map_segment(cx);
                if footer_read.is_none() {
                    self.measure(cx);
                }
                footer_read
            }
            Stage::Create => {
                Some(DiskRequest::Create { file, path: temporary(), bytes: self.run.file_bytes })
            }
            Stage::Copy => self.copy(cx),
            Stage::Rename => {
                Some(DiskRequest::Rename { file, to: name::segment(directory, lane, sequence) })
            }
            Stage::SyncName => {
                Some(DiskRequest::SyncFolder { path: name::folder(directory, lane) })
            }
            Stage::DiscardClose => Some(DiskRequest::Close { file }),
            Stage::DiscardRemove => Some(DiskRequest::Remove { path: temporary() }),
            Stage::Done | Stage::Discarded => None,
        }
    }

    /// Builds the live map for the segment that is read next, and passes it to `source`. The map comes from the
    /// segment's footer, so the first call for each segment returns a request to read the footer.
    fn map_segment(&mut self, cx: &mut RewriteContext<'_, '_>) -> Option<DiskRequest> {
        let sealed = cx.segments.sealed_with(self.source.next()?)?;
        let trailer = sealed.trailer()?;
        if let Some(slot) = self.footer_slot.take() {
            // If the footer read failed, the checksums do not match. There is then no live map, and the whole segment
            // is read.
            if let Some(index) =
                footer::decode_whole(trailer, cx.io.memory.bytes(slot), sealed.file_bytes)
            {
                self.source.set_live_map(LiveMap::new(&index, cx.partitions));
            }
            cx.io.memory.release(slot);
        }
        // Each segment's footer is requested only once. The next call finds the footer in `footer_slot`.
        if self.mapped.replace(sealed.sequence) == Some(sealed.sequence) {
            return None;
        }

        let len = blocks(trailer.index_bytes()) as u32;
        let slot = *self.footer_slot.insert(cx.io.memory.allocate(len as usize));
        cx.common.counters.reads_cold_bytes += u64::from(len);
        Some(DiskRequest::Read { file: sealed.file, position: trailer.image_position, slot, len })
    }

    /// One step of the first pass, which lays out the new file exactly as the second pass will but discards the blocks.
    fn measure(&mut self, cx: &mut RewriteContext<'_, '_>) {
        self.output.drop_ready(cx.io.memory);
        if let Some(from) = self.source.next() {
            return self.read(cx, from);
        }

        // Everything has been read, so the file size is known.
        let index = self.finish_output(cx);
        let (image, pages) = footer::lay_out(&index, self.run.nonce);
        self.run.file_bytes =
            index.write_groups_end + footer::disk_bytes((image.len() + pages.len()) as u64);

        self.output.release(cx.io.memory);
        self.output = self.run.output(cx);
        self.output.ready.push_front(self.run.header(cx));
        self.source.begin_second_pass();
        self.stage = Stage::Create;
    }

    /// One step of the second pass: an fsync, a write or a read, in this order of preference.
    fn copy(&mut self, cx: &mut RewriteContext<'_, '_>) -> Option<DiskRequest> {
        let Run { file, file_bytes, .. } = self.run;

        // The final fsync makes the whole file durable before it is renamed.
        let is_written = self.sealed.is_some() && self.output.ready.is_empty();
        let is_flush_due = self.unflushed_bytes > if is_written { 0 } else { UNFLUSHED_BYTES_MAX };
        if is_flush_due {
            self.unflushed_bytes = 0;
            return Some(DiskRequest::Flush { file });
        }

        let fits = |blocks: &mut Blocks| blocks.position + u64::from(blocks.len) <= file_bytes;
        if let Some(Blocks { position, slot, len }) = self.output.ready.pop_front_if(fits) {
            self.unflushed_bytes += len;
            cx.common.counters.bytes_rewritten += u64::from(len);
            return Some(DiskRequest::Write { file, position, slot, len });
        }

        match self.source.next() {
            // The pending blocks do not fit in the file size that the first pass measured, so give up. This can happen
            // if entries have expired since the first pass, and the remaining ones need more padding.
            _ if !self.output.ready.is_empty() => self.discard(),
            Some(from) => self.read(cx, from),
            None if is_written => self.stage = Stage::Rename,
            None => self.add_footer(cx),
        }
        None
    }

    fn finish_output(&mut self, cx: &mut RewriteContext<'_, '_>) -> SegmentIndex {
        let mut index = self.output.finish(cx.io.memory, self.run.lsns.end);
        // A single-replica lane stores its partitions' current offsets in the footer, so that it does not reuse offsets
        // even if later checkpoints are lost. A replicated log does not store them, because a truncation back to this
        // segment would make those offsets wrong.
        if !cx.common.config.replicated {
            index.states = cx.partitions.committed_states();
        }
        index
    }

    fn add_footer(&mut self, cx: &mut RewriteContext<'_, '_>) {
        let index = Rc::new(self.finish_output(cx));
        let Run { file, file_bytes, nonce, ref sequences, .. } = self.run;
        let mut sealed = SealedSegment::new(
            *sequences.start(),
            file,
            file_bytes,
            nonce,
            index,
            IndexLocation::Memory,
        );
        let Some((trailer, slot, len)) = footer_blocks(cx.io.memory, &sealed) else {
            return self.discard();
        };
        self.output.ready.push_back(Blocks { position: trailer.image_position, slot, len });
        sealed.index = None;
        sealed.index_location = IndexLocation::Footer(trailer);
        sealed.replaces_through = Some(*sequences.end());
        sealed.rewrites = self.run.rewrites;
        self.sealed = Some(sealed);
    }

    fn read(&mut self, cx: &mut RewriteContext<'_, '_>, from: Lsn) {
        if self.source.is_waiting() {
            return self.pace.back_off(cx.io.now.monotonic);
        }
        if let Some(copy) = self.source.copy_at(cx.io.memory, from) {
            self.source.sift(cx, &[copy], &mut self.output);
            return cx.io.memory.release(copy.slot);
        }
        match cx.read_from_disk(from, self.source.read_bytes()) {
            LaneRead::Waiting(read) => self.wait = Wait::Read(read),
            LaneRead::Busy => self.pace.back_off(cx.io.now.monotonic),
            _ => self.discard(),
        }
    }

    pub fn is_reading(&self, read: ReadId) -> bool {
        self.wait == Wait::Read(read)
    }

    /// Handles the result of a read. If a corrupt entry aborts the rewrite, returns that entry's LSN.
    pub fn on_read(
        &mut self,
        cx: &mut RewriteContext<'_, '_>,
        answer: LaneRead,
        pieces: &[Piece],
    ) -> Option<Lsn> {
        self.wait = Wait::Nothing;
        let may_ask = self.repair.is_some() && self.source.has_room_for_copy();
        match (answer, self.source.next()) {
            (LaneRead::Ready { .. }, _) => self.source.sift(cx, pieces, &mut self.output),
            (LaneRead::Unreadable { .. }, Some(lsn)) if may_ask => {
                self.wait = Wait::Entry(lsn);
                cx.common.events.push_back(LogEvent::EntryMissing { lsn });
            }
            (LaneRead::Unreadable { lsn, .. }, _) => {
                self.discard();
                return Some(lsn);
            }
            _ => self.discard(),
        }
        None
    }

    /// Called when the in-flight disk request completes.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn on_done(&mut self, done: &DiskDone) -> Result<(), LogFailure> {
        use DiskError::{Exists, Full, Resources};
        self.wait = Wait::Nothing;
        self.stage = match (self.stage, done) {
            (Stage::Measure, _) => Stage::Measure,
            (Stage::DiscardClose, _) => Stage::DiscardRemove,
            (Stage::DiscardRemove, _) => Stage::Discarded,
            // Running out of space or file descriptors may be temporary, so it does not fail the log.
            (Stage::Create, DiskDone::Failed(Full | Resources | Exists)) => Stage::DiscardRemove,
            (_, DiskDone::Failed(_)) => return Err(LogFailure::Write),
            (Stage::Create | Stage::Copy, _) => Stage::Copy,
            (Stage::Rename, _) => Stage::SyncName,
            (Stage::SyncName, _) => Stage::Done,
            (stage, _) => unreachable!("no request is submitted in {stage:?}"),
        };
        Ok(())
    }

    /// The entry that a repair waits for.
    pub fn missing_entry(&self) -> Option<Lsn> {
        if let Wait::Entry(lsn) = self.wait { Some(lsn) } else { None }
    }

    /// Accepts another replica's version of the missing entry: the original, a compacted version, a gap, or a
    /// lost-entry marker. The entry is identified by epoch and LSN (I7). Returns false if it is a different entry.
    pub fn fill_missing(&mut self, epochs: &Epochs, entry: &[u8]) -> bool {
        let (Wait::Entry(lsn), Some(counts), Ok(header)) =
            (self.wait, &mut self.repair, EntryHeader::decode(entry))
        else {
            return false;
        };
        let Some(entry) = entry.get(..header.entry_bytes()) else { return false };
        let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
        let is_same = header.lane == self.output.lane()
            && header.lsns().contains(&lsn)
            && epochs.of(lsn) == Some(header.epoch)
            && is_possible(&header);
        // A lost-entry marker keeps the original header, so its body fails the checksum.
        match header.check_body(body) {
            Ok(()) if is_same => counts.filled += 1,
            Err(_) if is_same && header.is_lost(body) => counts.marked_lost += 1,
            _ => return false,
        }
        self.source.add_copy(lsn, entry.to_vec());
        self.wait = Wait::Nothing;
        true
    }

    /// Replaces the missing entry with a lost-entry marker. If that is not possible, abandons the rewrite and returns
    /// false.
    pub fn mark_lost(&mut self, epochs: &Epochs, header: Option<EntryHeader>) -> bool {
        let mark = header.and_then(lost_entry);
        let is_marked = mark.is_some_and(|entry| self.fill_missing(epochs, &entry));
        if !is_marked {
            self.discard();
        }
        is_marked
    }

    /// Abandons the rewrite, unless the rename has already happened. No disk request may be in flight.
    pub fn discard(&mut self) {
        self.wait = Wait::Nothing;
        self.stage = match self.stage {
            // The new file does not exist yet.
            Stage::Measure | Stage::Create => Stage::Discarded,
            Stage::Copy | Stage::Rename => Stage::DiscardClose,
            stage => stage,
        };
    }

    pub fn records_compacted(&self) -> u64 {
        self.source.records_compacted
    }

    /// Releases the memory. Returns the new segment if the rewrite is done.
    pub fn finish(&mut self, memory: &mut dyn Memory) -> Option<SealedSegment> {
        self.output.release(memory);
        if let Some(slot) = self.footer_slot.take() {
            memory.release(slot);
        }
        self.sealed.take().filter(|_| self.stage == Stage::Done)
    }
}

/// Builds the marker for a lost entry with this header.
fn lost_entry(header: EntryHeader) -> Option<Vec<u8>> {
    let len = Some(header.body_len as usize).filter(|len| *len <= FRAME_BYTES_HARD)?;
    let mut entry = header.encode().to_vec();
    entry.resize(header.entry_bytes(), 0);
    header.write_lost_body(&mut entry[ENTRY_HEADER_BYTES..][..len]).then_some(entry)
}
