//! Serves the log's entries, to consumers and to other replicas, and repairs those that are corrupt.

use corelog_base::io::disk::DiskDone;
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::FRAME_BYTES_HARD;
use corelog_history::entries;
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::compact::Compactor;
use crate::format::name;
use crate::read::{ColdFetch, Prefetch, ReadContext, ReadOutcome, Reads, TimestampFilter, is_cold};
use crate::repair::damage::GapState;
use crate::repair::scrub::SCRUB_READ_BYTES;
use crate::repair::{Repair, RepairContext};
use crate::step::{Io, LaneRead, LogEvent, Lookup, Read, ReadId};
use crate::store::segment::{IndexLocation, SealedSegment};
use crate::{Log, State};

impl Log {
    /// The reads, the compactor as one of their users, and the parts of the log that they need.
    pub(crate) fn reading<'a, 'i>(
        &'a mut self,
        io: &'a mut Io<'i>,
    ) -> (&'a mut Reads, &'a mut Compactor, ReadContext<'a, 'i>) {
        let is_closing = self.is_closing();
        let cx = ReadContext {
            io,
            common: &mut self.common,
            tail: &self.tail,
            writer: &self.writer,
            segments: &mut self.segments,
            partitions: &self.partitions,
            is_closing,
        };
        (&mut self.reads, &mut self.upkeep.compactor, cx)
    }

    /// Reads whole batches of a partition, from the one that contains `offset`: about `bytes_max` bytes, and at least
    /// one batch. Pieces are added to `pieces` only with [`Read::Ready`]. `partition_at`: see [`Self::partition_at`].
    pub fn read(
        &mut self,
        io: &mut Io<'_>,
        (partition, partition_at): (PartitionId, u32),
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        if !self.is_recovered {
            return Read::Failed;
        }
        let Some(at) = self.partitions.find_existing(partition, partition_at) else {
            return Read::UnknownPartition;
        };
        if self.partitions.list[at as usize].is_in_bucket(offset) {
            return self.read_bucket(io, at, offset, bytes_max, pieces);
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_partition(&mut cx, at, offset, bytes_max, pieces)
    }

    /// True if a fetch gets the batch with this offset through [`Self::prefetch`].
    pub fn is_cold(&self, (partition, partition_at): (PartitionId, u32), offset: Offset) -> bool {
        // Only a running log has the ticks at which unused batches expire.
        let is_running = self.state == State::Running && self.common.failure.is_none();
        let at = self.partitions.find_existing(partition, partition_at);
        is_running && at.is_some_and(|at| is_cold(&self.partitions.list[at as usize], offset))
    }

    /// As [`Self::read`], from the batches that were prefetched. Returns their bytes, or 0 if [`Self::prefetch`] has yet
    /// to bring them. `None`: only [`Self::read`] has the answer, since the offset is not cold, or the index misses it.
    pub fn read_prefetched(
        &mut self,
        io: &mut Io<'_>,
        (partition, partition_at): (PartitionId, u32),
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Option<u32> {
        if !self.is_cold((partition, partition_at), offset) {
            return None;
        }
        let at = self.partitions.find_existing(partition, partition_at)?;
        let (reads, _, mut cx) = self.reading(io);
        reads.read_prefetched(&mut cx, at, offset, bytes_max, pieces)
    }

    /// Reads the batches of a fetch's [cold](Self::is_cold) partitions together, unless it has got some already.
    pub fn prefetch(&mut self, io: &mut Io<'_>, fetch: &ColdFetch<'_>) -> Prefetch {
        let (reads, _, mut cx) = self.reading(io);
        reads.prefetch(&mut cx, fetch)
    }

    /// This fetch is answered now. Reads the batches of the next one, if its consumer reads on and on.
    pub fn read_ahead(&mut self, io: &mut Io<'_>, fetch: &ColdFetch<'_>) {
        let (reads, _, mut cx) = self.reading(io);
        reads.read_ahead(&mut cx, fetch);
    }

    /// True if an earlier fetch went without the batches of this partition, and no later one found them prefetched.
    pub fn is_overdue(&self, partition: PartitionId) -> bool {
        self.reads.is_overdue(partition)
    }

    /// Finds the first offset from `start` on whose append time is not earlier than `time`, in ms since the Unix epoch.
    pub fn offset_at_time(
        &mut self,
        io: &mut Io<'_>,
        partition: PartitionId,
        start: Offset,
        time: i64,
    ) -> Lookup {
        if !self.is_recovered || self.is_closing() {
            return Lookup::Failed;
        }
        let Some(at) = self.partitions.find_existing(partition, 0) else {
            return Lookup::UnknownPartition;
        };
        let in_bucket = self.find_time_in_bucket(io, at, start, time);
        if in_bucket != Lookup::Found(None) {
            return in_bucket;
        }

        let (reads, _, mut cx) = self.reading(io);
        reads.find_time(&mut cx, at, start, time)
    }

    /// Finds an offset below which no record passes the filter, by the index alone. The caller reads on from there, and
    /// checks the records. `Found(None)`: no record passes.
    pub fn skip_by_timestamp(&mut self, io: &mut Io<'_>, mut filter: TimestampFilter) -> Lookup {
        if !self.is_recovered || self.is_closing() {
            return Lookup::Failed;
        }
        let Some(at) = self.partitions.find_existing(filter.partition, 0) else {
            return Lookup::UnknownPartition;
        };
        let in_bucket = self.skip_in_bucket(io, at, &filter);
        if in_bucket != Lookup::Found(None) {
            return in_bucket;
        }

        let local_start = self.partitions.list[at as usize].local_start_announced;
        filter.offsets.start = filter.offsets.start.max(local_start);
        let (reads, _, mut cx) = self.reading(io);
        reads.skip_by_timestamp(&mut cx, at, filter)
    }

    /// Reads entries from LSN `from` on, for a follower: about `bytes_max` bytes, and at least one entry. Includes
    /// commits that are not durable yet. Pieces are added to `pieces` only with [`LaneRead::Ready`].
    pub fn read_lane(
        &mut self,
        io: &mut Io<'_>,
        from: Lsn,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> LaneRead {
        if !self.is_recovered || self.is_closing() {
            return LaneRead::Failed;
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_lane(&mut cx, from, bytes_max, false, pieces)
    }

    /// Reads one entry for a replica that has lost it, even if the entries in front of it are unreadable here. Answers as
    /// [`Self::read_lane`]. The receiver verifies that it is the right entry.
    pub fn read_entry(&mut self, io: &mut Io<'_>, lsn: Lsn, pieces: &mut Vec<Piece>) -> LaneRead {
        if !self.is_recovered || self.is_closing() {
            return LaneRead::Failed;
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_lane(&mut cx, lsn, 1, true, pieces)
    }

    /// Reads the checkpoint at the beginning of the log, as a snapshot for a follower that is further behind. Answers as
    /// [`Self::read_lane`], with one entry. `from` and `end` are the first LSN of the log.
    pub fn read_snapshot(&mut self, io: &mut Io<'_>) -> LaneRead {
        if !self.is_recovered || self.is_closing() {
            return LaneRead::Failed;
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_snapshot(&mut cx)
    }

    /// Cancels a waiting read. No event is sent for it.
    pub fn cancel_read(&mut self, read: ReadId) {
        self.reads.cancel(read);
    }

    /// `gather_order`: number of the disk order, if the read is a gather.
    pub(crate) fn on_read_done(
        &mut self,
        io: &mut Io<'_>,
        read: ReadId,
        gather_order: Option<usize>,
        done: &DiskDone,
    ) {
        let (reads, compactor, mut cx) = self.reading(io);
        let outcome = match gather_order {
            Some(number) => {
                reads.on_gather_done(&mut cx, read, number, done);
                None
            }
            None => reads.on_done(&mut cx, read, done),
        };

        let is_answer = |event: &mut LogEvent| {
            // The answer to a read of the compactor is not for the shard.
            matches!(event, LogEvent::ReadDone { read: answered, .. } if *answered == read)
        };
        if let Some(scan) = compactor.reader(read)
            && let Some(LogEvent::ReadDone { answer, pieces, .. }) =
                cx.common.events.pop_back_if(is_answer)
        {
            scan.on_read(&mut cx, answer, pieces);
        }
        if cx.tail.upkeep.tier.is_some() {
            refuse_if_evicted(&mut cx, read);
        }

        match outcome {
            None => {}
            Some(ReadOutcome::Damage { sequence }) => {
                self.damage.locate(&self.common, &self.segments, &self.tail, sequence);
            }
            Some(ReadOutcome::Lane { read, from, answer, pieces }) => {
                // The cleaner, the scrub, uploads and replication all read the lane. Only the last one is the shard's business.
                let (cleaner, mut cx) = self.cleaning(io);
                if let Some(rewrite) =
                    cleaner.rewrite.as_mut().filter(|rewrite| rewrite.is_reading(read))
                {
                    rewrite.on_read(&mut cx, answer, &pieces);
                    for piece in &pieces {
                        io.memory.release(piece.slot);
                    }
                    return;
                }
                if let LaneRead::Unreadable { lsn, .. } = answer {
                    self.damage.on_corrupt(&mut self.common, &self.segments, lsn);
                }
                if self.damage.scrub.is_reading(read) {
                    for piece in pieces {
                        io.memory.release(piece.slot);
                    }
                    self.damage.scrub.on_read(
                        &mut self.common,
                        &self.segments,
                        answer,
                        io.now.monotonic,
                    );
                } else if let Some(pieces) = self.on_scan_read(io, read, answer, pieces) {
                    let event = LogEvent::LaneReadDone { read, from, answer, pieces };
                    self.common.events.push_back(event);
                }
            }
        }
    }

    /// Orders the next read of the scrub if it is time.
    pub(crate) fn advance_scrub(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        let due = self.damage.scrub.deadline(&self.common, &self.segments);
        if due.is_none_or(|due| now < due) {
            return;
        }
        let next = self.damage.scrub.next_read(&self.segments, &self.tail, now);
        let Some(from) = next else { return };
        let (reads, _, mut cx) = self.reading(io);
        let read = match reads.read_lane_from_disk(&mut cx, from, SCRUB_READ_BYTES, false) {
            LaneRead::Waiting(read) => Some(read),
            _ => None,
        };
        self.damage.scrub.on_ordered(read, now);
    }

    /// True while the log searches for a corrupt entry that a reader has met.
    pub fn is_locating_damage(&self) -> bool {
        self.damage.scrub.is_searching()
    }

    /// True if a durable entry was found to be unreadable since the start.
    pub fn is_damaged(&self) -> bool {
        !self.damage.corrupt.is_empty()
    }

    /// Lanes with one copy: recovery has found durable entries missing or corrupt in a segment that still exists.
    pub fn has_incomplete_segment(&self) -> bool {
        let is_incomplete =
            |sealed: &SealedSegment| matches!(sealed.index_location, IndexLocation::Incomplete);
        self.segments.sealed.iter().any(is_incomplete)
    }

    /// `None` if the entry is not known to be corrupt. Else whether a repair may still succeed.
    pub fn corruption_at(&self, lsn: Lsn) -> Option<bool> {
        self.damage.corrupt.get(&lsn).copied()
    }

    /// True while entries are missing that another replica may have.
    pub fn is_repairing(&self) -> bool {
        let has_corrupt = self.damage.next_repairable().is_some();
        match self.state {
            State::Dormant => self.damage.gap != GapState::None || has_corrupt,
            State::Running => has_corrupt,
            _ => false,
        }
    }

    /// The missing entry that the repair waits for, and its header if that is readable.
    pub fn missing_entry(&self) -> Option<(Lsn, Option<EntryHeader>)> {
        let in_rewrite =
            self.upkeep.cleaner.rewrite.as_ref().and_then(|rewrite| rewrite.missing_entry());
        in_rewrite.map(|lsn| (lsn, None)).or_else(|| self.damage.repair.as_ref()?.missing_entry())
    }

    /// An entry of the commit that is being rebuilt, which readers cannot reach yet: the whole entry, or only its header
    /// if the body is lost.
    pub fn salvaged_entry(
        &self,
        memory: &dyn Memory,
        lsn: Lsn,
    ) -> Option<Result<Vec<u8>, EntryHeader>> {
        self.damage.repair.as_ref()?.salvaged_entry(memory, lsn)
    }

    /// Path of the segment that is being repaired, below the data directory.
    pub fn repair_file(&self) -> Option<Box<str>> {
        let in_place = self.damage.repair.as_ref().map(|repair| repair.target().sequence);
        let by_rewrite = self.damage.needs_rewrite.map(|(lsn, _)| self.segments.sequence_of(lsn));
        Some(self.file_name(in_place.or(by_rewrite)?))
    }

    /// Path of a segment file, below the data directory.
    pub fn file_name(&self, sequence: u64) -> Box<str> {
        name::segment(self.common.config.directory, self.common.config.lane, sequence).path
    }

    pub(crate) fn advance_repair(&mut self, io: &mut Io<'_>) {
        if !matches!(self.state, State::Dormant | State::Running) {
            return;
        }
        let is_dormant = self.state == State::Dormant;
        let (common, reads) = (&mut self.common, &mut self.reads);
        let cx = &mut RepairContext { io, common, reads };
        self.damage.advance_repair(cx, &self.segments, &self.tail, is_dormant);
    }

    pub(crate) fn on_repair_done(&mut self, io: &mut Io<'_>, done: &DiskDone) {
        let is_closing = self.is_closing();
        let (common, reads) = (&mut self.common, &mut self.reads);
        let cx = &mut RepairContext { io, common, reads };
        self.damage.on_repair_done(cx, &self.tail, done, is_closing);
    }

    /// Supplies the missing entry from another replica. Returns false if it is not the entry that was here.
    pub fn fill_missing(&mut self, io: &mut Io<'_>, entry: Piece) -> bool {
        if self.is_closing() {
            return false;
        }
        if let Some(rewrite) = self.upkeep.cleaner.waiting_repair() {
            let is_filled = rewrite.fill_missing(&self.tail.epochs, io.memory.piece(entry));
            self.advance(io);
            return is_filled;
        }
        let (common, reads) = (&mut self.common, &mut self.reads);
        let cx = &mut RepairContext { io, common, reads };
        let change =
            |repair: &mut Repair, cx: &mut RepairContext<'_, '_>| repair.fill_missing(cx, entry);
        let Some(is_filled) = self.damage.continue_repair(cx, &self.tail, change) else {
            return false;
        };
        self.advance(io);
        is_filled
    }

    /// Marks the missing entry as lost, since no replica has it. `header`: its header, if another replica still has
    /// that. Returns false if the mark has no room or no header is known: then the range stays as it is.
    pub fn mark_lost(&mut self, io: &mut Io<'_>, header: Option<EntryHeader>) -> bool {
        if self.is_closing() {
            return false;
        }
        if let Some(rewrite) = self.upkeep.cleaner.waiting_repair() {
            let is_marked = header
                .and_then(lost_entry)
                .is_some_and(|entry| rewrite.fill_missing(&self.tail.epochs, &entry));
            if !is_marked {
                rewrite.discard();
            }
            self.advance(io);
            return is_marked;
        }
        let (common, reads) = (&mut self.common, &mut self.reads);
        let cx = &mut RepairContext { io, common, reads };
        let change =
            |repair: &mut Repair, cx: &mut RepairContext<'_, '_>| repair.mark_lost(cx, header);
        let Some(is_marked) = self.damage.continue_repair(cx, &self.tail, change) else {
            return false;
        };
        self.advance(io);
        is_marked
    }

    /// Gives up the missing entry, which may never have been committed, or which other replicas have in another version.
    pub fn give_up_missing(&mut self, io: &mut Io<'_>) {
        if let Some(rewrite) = self.upkeep.cleaner.waiting_repair() {
            rewrite.discard();
        }
        let is_closing = self.is_closing();
        let (common, reads) = (&mut self.common, &mut self.reads);
        let cx = &mut RepairContext { io, common, reads };
        let given_up = match is_closing {
            true => None,
            false => self.damage.continue_repair(cx, &self.tail, |repair, _| repair.give_up()),
        };
        if given_up.is_none() {
            self.damage.abandon_repair(io.memory);
        }
        self.advance(io);
    }
}

/// Fails a read whose transactional batches were evicted while it waited for the disk. The lane may have dropped their
/// aborted ranges by now, so its reader must get them from the bucket.
fn refuse_if_evicted(cx: &mut ReadContext<'_, '_>, id: ReadId) {
    for event in &mut cx.common.events {
        let LogEvent::ReadDone { read, answer, pieces } = event else { continue };
        let is_evicted = |(header, entry): (EntryHeader, &[u8])| {
            let partition = cx.partitions.get(header.partition);
            BatchFlags::of(&entry[ENTRY_HEADER_BYTES..]).is_transactional()
                && partition
                    .is_some_and(|partition| header.base_offset < partition.local_start_announced)
        };

        if *read == id
            && pieces.iter().flat_map(|piece| entries(cx.io.memory.piece(*piece))).any(is_evicted)
        {
            *answer = Read::Failed;
            pieces.drain(..).for_each(|piece| cx.io.memory.release(piece.slot));
        }
    }
}

/// The entry that stands for a lost one with this header.
fn lost_entry(header: EntryHeader) -> Option<Vec<u8>> {
    let len = Some(header.body_len as usize).filter(|len| *len <= FRAME_BYTES_HARD)?;
    let mut entry = header.encode().to_vec();
    entry.resize(header.entry_bytes(), 0);
    header.write_lost_body(&mut entry[ENTRY_HEADER_BYTES..][..len]).then_some(entry)
}
