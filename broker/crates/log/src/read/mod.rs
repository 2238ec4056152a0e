//! The read path. Recent entries are served immediately from the tail cache ([`cached`]), and older ones from disk in
//! bounded pieces. An entry from disk is served only if its header is intact and belongs to this lane, its LSN follows
//! that of the previous entry, and its body is intact.
//!
//! A disk read stays within one segment, and takes one of two paths:
//!
//! - A batched read ([`batched_read`]) reads partitions' batches, touching only the blocks that the index points to. It
//!   gets the index entries from the [`page_cache`], makes a [`plan`], and passes the blocks through the batch filter
//!   ([`filter`]). For fetches, a [`load`] issues batched reads over many partitions, and stores the batches in the
//!   read-ahead cache ([`read_ahead`]).
//! - A scan ([`job`]) moves a [`cursor`] over all entries from a given position on. It serves followers, repairs, the
//!   scrub and lookups by time. A scan also takes over whenever a batched read finds no batch. Only a scan reports
//!   damage.
//!
//! A queue also reads single records, each as an [`extent`]: a byte range in a segment. This is unrelated to the
//! extents of a pack in `bucket`.

mod batched_read;
mod bucket;
mod cached;
mod cold;
mod cursor;
mod entries;
mod extent;
mod filter;
mod job;
mod large;
mod load;
mod loads;
mod locate;
mod page_cache;
mod partition;
mod plan;
mod read_ahead;
mod seek;
mod timestamps;

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use batched_read::{BatchedRead, Receiver};
pub use bucket::{BucketReads, ReadFailure};
pub use cold::{ColdFetch, ColdPartition, is_only_on_disk};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::BLOCK_BYTES;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Lsn, Offset};
use cursor::{Bookmark, FilePart, SegmentCursor};
use entries::EntrySelection;
pub use entries::Scope;
use extent::BatchPosition;
use load::Load;
use locate::{NotStored, ReadableSegment, locate_time, locate_want, segment_with};
use page_cache::PageCache;
use partition::PartitionSelection;
use plan::Limits;
use read_ahead::ReadAheadCache;
pub use timestamps::TimestampFilter;

use crate::format::footer::IndexEntry;
use crate::format::{WRITE_GROUPS_START, blocks};
use crate::state::cached_batches::CachedEntry;
use crate::state::clock;
use crate::state::partitions::{Partition, Partitions};
use crate::state::tail::Tail;
use crate::step::{
    Common, Io, LaneRead, Located, LogConfig, LogEvent, Lookup, Read, ReadId, Requester,
};
use crate::store::segment::INDEX_ENTRY_EVERY_BYTES;
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// Maximum number of reads per log that may wait for the disk at the same time.
const READS_MAX: usize = 64;
/// Bytes that are read, copied and verified in one step, unless a single entry is larger. Computing their CRC takes 25 µs.
const PIECE_BYTES: u64 = 256 << 10;
/// Number of read end positions to remember, one for each follower that is far behind.
const READ_ENDS_MAX: usize = 4;

#[derive(Debug)]
enum Target {
    Partition(PartitionSelection),
    Lane(EntrySelection),
    /// A lookup by timestamp, which reads only one page of the index.
    Index(TimestampFilter),
}

/// A scan that is waiting for the disk.
#[derive(Debug)]
struct Job {
    id: ReadId,
    requester: Requester,
    segment: ReadableSegment,
    target: Target,
    cursor: SegmentCursor,
    /// Whether the scan is still reading the segment's index from the footer.
    needs_index: bool,
    index_search: IndexSearch,
    /// The part of the file that is being read.
    part: FilePart,
    slot_bytes: u64,
    /// Size of the next piece, unless an entry needs more.
    piece_bytes: u64,
    pieces: Vec<Piece>,
    is_retried: bool,
    is_canceled: bool,
}

/// The footer pages in which a lane read looks for its start position.
#[derive(Clone, Copy, Debug)]
enum IndexSearch {
    /// Only the page for lookups by LSN, which has one index entry per 32 KiB.
    LanePage,
    /// The pages of all partitions. They are searched if a damaged header lies between the lane page's index entry and
    /// the wanted entry. In that case, a partition's page may have an index entry that points past the damage.
    ///
    /// The pages before `next_page` have been searched. `best` is the index entry in those pages that is closest to the
    /// wanted entry without being past it.
    AllPages {
        next_page: usize,
        best: Option<IndexEntry>,
    },
    Exhausted,
}

/// Where a lane read ended. The same follower's next read continues there.
#[derive(Clone, Copy, Debug)]
struct ReadEnd {
    sequence: u64,
    bookmark: Bookmark,
}

/// The result of a disk read. The log passes it to the component that is waiting for that read.
#[derive(Debug)]
pub enum ReadOutcome {
    /// A read of one partition has finished.
    Partition { read: ReadId, answer: Read, pieces: Vec<Piece> },
    /// A read of one partition hit damage in this segment. The corrupt entry has not been identified yet.
    Damage { sequence: u64 },
    /// A read of the whole lane has finished.
    Lane { read: ReadId, from: Lsn, answer: LaneRead, pieces: Vec<Piece> },
}

/// The parts of the log that a read uses.
pub struct ReadContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub tail: &'a Tail,
    pub writer: &'a Writer,
    pub segments: &'a Segments,
    pub partitions: &'a Partitions,
    /// Whether the log is closing its files.
    pub is_closing: bool,
}

impl ReadContext<'_, '_> {
    /// The partition's batches that are not stored in a segment yet. Some of them may be durable in the redo journal.
    fn unstored<'p>(
        &self,
        partition: &'p Partition,
    ) -> impl Iterator<Item = &'p CachedEntry> + use<'p> {
        let first_unstored = self.writer.first_unstored();
        partition.cached.after(move |entry| entry.write_group < first_unstored)
    }

    /// End of the partition's committed offsets that a disk read can find.
    fn stored_end(&self, partition: &Partition) -> Offset {
        let first_unstored = self.unstored(partition).next();
        first_unstored
            .map_or(partition.high_watermark, |entry| entry.base.min(partition.high_watermark))
    }

    /// Ends a lookup by time that has found nothing on disk. The arguments are those of [`locate_time`].
    fn find_time_in_unstored(
        &self,
        partition: &Partition,
        start: Offset,
        time: i64,
        from: Lsn,
    ) -> Lookup {
        let steps = &self.tail.housekeeping.clock_steps;
        let committed =
            self.unstored(partition).take_while(|entry| entry.base < partition.high_watermark);
        let mut candidates = committed.filter(|entry| entry.next > start && entry.time >= time);
        Lookup::Found(candidates.find_map(|entry| {
            let (slot, _) = self.writer.find(entry.write_group)?;
            let lsn =
                EntryHeader::decode(&self.io.memory.bytes(slot)[entry.start as usize..]).ok()?.lsn;
            let append_time =
                Some(clock::corrected_time(steps, lsn, entry.time, self.io.now.wall.0));
            (lsn >= from).then_some(Located { offset: entry.base.max(start), append_time })
        }))
    }
}

/// The reads that are waiting for the disk.
#[derive(Debug, Default)]
pub struct Reads {
    jobs: Vec<Job>,
    batched_reads: Vec<BatchedRead>,
    /// Results that the log has not collected yet. The log collects them within the same step.
    outcomes: VecDeque<ReadOutcome>,
    issued: u64,
    /// Whether a read was rejected because too many were waiting. [`LogEvent::ReadRoom`] is sent when one of the
    /// waiting reads finishes.
    has_refused: bool,
    /// The positions at which recent lane reads ended, oldest first.
    lane_read_ends: Vec<ReadEnd>,
    /// Sequence numbers of the segments that will be replaced as soon as their last read finishes.
    held_back: Option<RangeInclusive<u64>>,
    pages: PageCache,
    /// The loads, in scheduling order.
    loads: Vec<Load>,
    read_ahead: ReadAheadCache,
    /// The positions of the batches that the latest batched read delivered to a reader, sorted by offset.
    latest_positions: Vec<BatchPosition>,
    /// The average size of the batches that the latest batched read found.
    latest_batch_bytes: u32,
}

impl Reads {
    pub fn is_reading(&self, sequence: u64) -> bool {
        self.jobs.iter().any(|job| job.segment.sequence == sequence)
            || self.batched_reads.iter().any(|batched| batched.sequence() == sequence)
    }

    /// Number of reads in flight, excluding those of loads. Loads have separate limits, so that consumers never keep a
    /// follower or the cleaner waiting.
    fn count(&self) -> usize {
        self.jobs.len() + self.batched_reads.iter().filter(|batched| !batched.is_of_load()).count()
    }

    pub fn take_outcome(&mut self) -> Option<ReadOutcome> {
        self.outcomes.pop_front()
    }

    pub fn read_ahead(&self) -> &ReadAheadCache {
        &self.read_ahead
    }

    pub fn read_ahead_mut(&mut self) -> &mut ReadAheadCache {
        &mut self.read_ahead
    }

    /// Returns the id for a new read of this segment, or `None` if the read must wait for other reads to finish.
    fn admit(&mut self, cx: &mut ReadContext<'_, '_>, segment: ReadableSegment) -> Option<ReadId> {
        self.has_room(cx, segment).then(|| self.issue_id(cx))
    }

    fn has_room(&mut self, cx: &ReadContext<'_, '_>, segment: ReadableSegment) -> bool {
        let config = &cx.common.config;
        let of_scans =
            self.jobs.iter().filter(|job| job.needs_index).map(|job| job.part.bytes as usize);
        let page_bytes: usize =
            self.batched_reads.iter().map(BatchedRead::page_bytes).chain(of_scans).sum();
        let is_full = self.count() >= reads_max(config) || page_bytes > config.read_bytes_max;
        // Also reject reads of a segment that is waiting to be replaced, because the replacement cannot happen until
        // all reads of that segment have finished.
        let is_refused = is_full || self.is_held_back(cx, segment);
        self.has_refused |= is_refused;
        !is_refused
    }

    fn is_held_back(&self, cx: &ReadContext<'_, '_>, segment: ReadableSegment) -> bool {
        self.held_back.as_ref().is_some_and(|sequences| sequences.contains(&segment.sequence))
            && cx.common.failure.is_none()
    }

    fn issue_id(&mut self, cx: &mut ReadContext<'_, '_>) -> ReadId {
        cx.common.counters.reads_cold += 1;
        self.next_id()
    }

    fn next_id(&mut self) -> ReadId {
        self.issued += 1;
        ReadId(self.issued)
    }

    /// Tells the rejected readers to retry.
    fn announce_room(&mut self, common: &mut Common) {
        if std::mem::take(&mut self.has_refused) {
            common.events.push_back(LogEvent::ReadRoom);
        }
    }

    /// Drops the fetched batches and the index pages that have expired at `now`.
    #[inline]
    pub fn expire(&mut self, memory: &mut dyn Memory, now: Monotonic) {
        self.read_ahead.expire(memory, now);
        // Keep a segment's pages while it has unread batches in the read-ahead cache, because the slow consumer will
        // need the pages again when it returns.
        self.pages.expire(memory, now, |sequence| self.read_ahead.has_unread_of(sequence));
    }

    /// Drops all batches and index pages when the log stops.
    pub fn clear(&mut self, memory: &mut dyn Memory) {
        self.read_ahead.forget_segments(memory, 0..=u64::MAX);
        self.expire(memory, Monotonic::NEVER);
    }

    /// Sets or clears the range of segments for which new reads are rejected as busy.
    pub fn hold_back(&mut self, common: &mut Common, sequences: Option<RangeInclusive<u64>>) {
        self.held_back = sequences;
        if self.held_back.is_none() {
            self.announce_room(common);
        }
    }

    /// Forgets everything cached from this segment, because it was removed from the log or a repair may have moved its
    /// entries.
    pub fn forget_positions(&mut self, memory: &mut dyn Memory, sequence: u64) {
        self.read_ahead.forget_segments(memory, sequence..=sequence);
        self.pages.remove_pages(memory, sequence, 0..usize::MAX);
        self.lane_read_ends.retain(|end| end.sequence != sequence);
    }

    /// Cancels a waiting read. No event is sent for it.
    pub fn cancel(&mut self, read: ReadId) {
        if let Some(job) = self.jobs.iter_mut().find(|job| job.id == read) {
            job.is_canceled = true;
        }
        for batched in &mut self.batched_reads {
            batched.cancel_if(read);
        }
    }

    /// Reads whole batches of a partition, starting with the one that contains `offset`. `at` is the partition's index.
    pub fn read_partition(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        let partition = &cx.partitions.list[at as usize];
        let Partition { log_start, next_offset, high_watermark, ref cached, .. } = *partition;
        let served_end =
            if is_planted(Bug::UncommittedServed) { next_offset } else { high_watermark };

        if offset < log_start || offset > next_offset {
            return Read::OutOfRange { log_start, high_watermark };
        }
        // The offset may even be above the high watermark, because the consumer may have read from a replica that
        // has learned of a commit earlier than this one.
        if offset >= served_end {
            return Read::AtEnd;
        }

        if cached.front().is_some_and(|oldest| oldest.base <= offset) {
            let first = cached.after(|entry| entry.next <= offset).next();
            if let Some(lost) = first.filter(|entry| entry.is_lost) {
                return Read::MarkedLost { from: offset, to: lost.next.min(served_end) };
            }
            let offsets = offset..served_end;
            let bytes = cached::read_partition(
                cx.io.memory,
                cx.writer,
                partition,
                offsets,
                bytes_max,
                pieces,
            );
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

        let bytes_max = bytes_max.clamp(1, PIECE_BYTES as u32);
        match locate_want(cx, partition, offset, bytes_max) {
            Ok((segment, want)) => {
                let Some(id) = self.admit(cx, segment) else { return Read::Busy };
                let (limits, requester) = (Limits::of(bytes_max), cx.common.requester.clone());
                let batched =
                    BatchedRead::new(id, segment, vec![want], limits, Receiver::Reader, requester);
                self.start_batched_read(cx, batched);
                Read::Waiting(id)
            }
            Err(NotStored::InMemory(next)) => self.read_partition(cx, at, next, bytes_max, pieces),
            Err(NotStored::Lost(lost)) => {
                cx.common.counters.reads_corrupt += 1;
                Read::Corrupt { from: lost.start, to: lost.end }
            }
        }
    }

    /// Finds the first offset at or after `start` whose append time is at least `time`. `at` is the partition's index.
    pub fn find_time(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        start: Offset,
        time: i64,
    ) -> Lookup {
        let partition = &cx.partitions.list[at as usize];
        let steps = &cx.tail.housekeeping.clock_steps;
        let from = clock::first_lsn_at(steps, time);
        let start = start.max(partition.disk_start());
        let Some((segment, selection)) = locate_time(cx, partition, start, time, from) else {
            return cx.find_time_in_unstored(partition, start, time, from);
        };
        let first = selection.wanted();

        // The append times in the tail cache are sorted unless the clock has jumped (`steps`). The cache alone can
        // answer the lookup in two cases: its oldest batch is older than the requested time, or it reaches back to the
        // first offset that may match.
        if let Some(oldest) = partition.cached.front().filter(|_| steps.is_empty())
            && (oldest.time < time || oldest.base <= first)
        {
            let mut later =
                partition.cached.after(|entry| entry.time < time || entry.next <= first);
            let found = later.next().filter(|entry| entry.base < partition.high_watermark);
            return Lookup::Found(found.map(|entry| Located {
                offset: entry.base.max(first),
                append_time: Some(entry.time),
            }));
        }

        self.start(cx, segment, Target::Partition(selection), PIECE_BYTES)
            .map_or(Lookup::Busy, Lookup::Waiting)
    }

    /// Reads all entries starting at LSN `from` for a follower, from either the tail cache or the disk. Includes write
    /// groups that are not durable yet.
    pub fn read_lane(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        from: Lsn,
        bytes_max: u32,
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
        if let Some(write_groups) = cx.writer.cache().write_groups_from(from) {
            cx.common.counters.reads_cached += 1;
            return cached::read_lane(cx.io.memory, write_groups, from, bytes_max, pieces);
        }
        self.read_lane_from_disk(cx, from, bytes_max, Scope::Entries)
    }

    /// Like [`Self::read_lane`], but reads from disk even if the entries are cached.
    pub fn read_lane_from_disk(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        from: Lsn,
        bytes_max: u32,
        scope: Scope,
    ) -> LaneRead {
        let (segment, end) = match segment_with(cx.segments, cx.tail, from) {
            Ok(found) => found,
            Err(answer) => return answer,
        };
        let selection = EntrySelection::new(from, end, bytes_max, scope);
        self.start(cx, segment, Target::Lane(selection), first_piece(bytes_max))
            .map_or(LaneRead::Busy, LaneRead::Waiting)
    }

    /// Reads the checkpoint at the beginning of the log. If a follower needs entries from before the log's first LSN,
    /// it gets this checkpoint as a snapshot.
    pub fn read_snapshot(&mut self, cx: &mut ReadContext<'_, '_>) -> LaneRead {
        let sealed = cx.segments.sealed_with_entries().next().map(ReadableSegment::from);
        let active = cx.segments.active().map(ReadableSegment::from);
        let Some(segment) = sealed.or(active) else { return LaneRead::AtEnd };
        // The segment has no durable write group yet, so its checkpoint cannot be read.
        if segment.end_position == WRITE_GROUPS_START {
            return LaneRead::Busy;
        }
        let selection = EntrySelection::new(segment.first_lsn, Lsn(u64::MAX), 1, Scope::Snapshot);
        self.start(cx, segment, Target::Lane(selection), PIECE_BYTES)
            .map_or(LaneRead::Busy, LaneRead::Waiting)
    }
}

/// Size of the first piece when a read asks for `bytes_max` bytes. The piece covers at least the distance between two
/// index entries.
fn first_piece(bytes_max: u32) -> u64 {
    blocks(bytes_max.into()).clamp(INDEX_ENTRY_EVERY_BYTES, PIECE_BYTES)
}

/// Rounds a position down to the start of its block.
fn block_start(position: u64) -> u64 {
    position - position % BLOCK_BYTES as u64
}

fn reads_max(config: &LogConfig) -> usize {
    (config.read_bytes_max / PIECE_BYTES as usize).clamp(1, READS_MAX)
}

/// Adds a piece to `pieces`. The caller owns the new reference to its slot.
fn hand_out(memory: &mut dyn Memory, piece: Piece, pieces: &mut Vec<Piece>) {
    if !is_planted(Bug::SlotReusedEarly) {
        memory.retain(piece.slot);
    }
    pieces.push(piece);
}
