//! Serves the log's entries to consumers and to other replicas, from memory, the disk or the bucket.
//!
//! A batch is cold if it is not in the tail cache. A load brings cold batches into memory. Batches loaded from the disk
//! stay in the read-ahead cache until they are fetched. A batched read is planned from the index, and may take several
//! disk requests.

use std::ops::Range;

use corelog_base::io::disk::DiskDone;
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::Monotonic;
use corelog_protocol::batch::BatchFlags;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_protocol::message::AbortedRange;
use corelog_remote_log::entries;

use crate::Log;
use crate::compact::Compactor;
use crate::read::{
    BucketReads, ColdFetch, ReadContext, ReadOutcome, Reads, TimestampFilter, is_only_on_disk,
};
use crate::step::{ColdSource, Io, LaneRead, LoadId, LogEvent, Lookup, Read, ReadId, Requester};

impl Log {
    /// Borrows what a read needs: the read state, the compactor (which issues reads too), and a context with the other
    /// parts of the log.
    pub(crate) fn reading<'a, 'i>(
        &'a mut self,
        io: &'a mut Io<'i>,
    ) -> (&'a mut Reads, &'a mut Compactor, ReadContext<'a, 'i>) {
        let Self { common, tail, writer, segments, partitions, .. } = self;
        let is_closing = self.lifecycle.is_closing();
        let cx = ReadContext { io, common, tail, writer, segments, partitions, is_closing };
        (&mut self.reads, &mut self.compactor, cx)
    }

    fn reading_bucket<'a, 'i>(
        &'a mut self,
        io: &'a mut Io<'i>,
    ) -> (&'a mut BucketReads, ReadContext<'a, 'i>) {
        let Self { common, tail, writer, segments, partitions, .. } = self;
        let is_closing = self.lifecycle.is_closing();
        let cx = ReadContext { io, common, tail, writer, segments, partitions, is_closing };
        (&mut self.bucket_reads, cx)
    }

    /// Attributes the reads, loads and searches that start from now on to `requester`.
    pub fn set_requester(&mut self, requester: Requester) {
        self.common.requester = requester;
    }

    /// Reads whole batches from a partition, starting with the one that contains `offset`: about `bytes_max` bytes, and
    /// at least one batch. Pieces are added to `pieces` only with [`Read::Ready`]. For `partition_at`, see
    /// [`Self::partition_at`].
    pub fn read(
        &mut self,
        io: &mut Io<'_>,
        (partition, partition_at): (PartitionId, u32),
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        if !self.lifecycle.is_recovered() {
            return Read::Failed;
        }
        let Some(at) = self.partitions.find_existing(partition, partition_at) else {
            return Read::UnknownPartition;
        };
        if self.partitions.list[at as usize].is_read_from_bucket(offset, &self.tail) {
            let (bucket_reads, mut cx) = self.reading_bucket(io);
            return bucket_reads.read(&mut cx, partition, offset, bytes_max, pieces);
        }
        let (reads, _, mut cx) = self.reading(io);
        let answer = reads.read_partition(&mut cx, at, offset, bytes_max, pieces);
        // A disk read ends at once if its client has already left.
        if matches!(answer, Read::Waiting(_)) {
            self.deliver_reads(io);
        }
        answer
    }

    /// The file position at which a batch's entry begins in its segment. The batch must have been read in this step.
    /// Returns `None` if the batch came from the bucket, or was found without the index.
    pub fn position_of(&self, partition: PartitionId, base: Offset) -> Option<u32> {
        self.reads.position_of(&self.writer, self.partitions.get(partition)?, base)
    }

    /// Reads the bytes at these file positions in the segment that contains the given offset. The bytes are not
    /// validated. The result has one piece, or is [`Read::Failed`]. Returns `None` if that offset is not read from the
    /// disk.
    pub fn read_extent(
        &mut self,
        io: &mut Io<'_>,
        partition: PartitionId,
        offset: Offset,
        positions: Range<u32>,
    ) -> Option<Read> {
        if self.cold_source((partition, 0), offset) != Some(ColdSource::Disk) {
            return None;
        }
        let (reads, _, mut cx) = self.reading(io);
        let answer = reads.read_extent(&mut cx, partition, offset, positions);
        self.deliver_reads(io);
        Some(answer)
    }

    /// Returns the source from which a fetch must [load](Self::load) the batch with this offset. Returns `None` if
    /// [`Self::read`] can serve the fetch directly.
    #[inline]
    pub fn cold_source(
        &self,
        (partition, partition_at): (PartitionId, u32),
        offset: Offset,
    ) -> Option<ColdSource> {
        let at = self.partitions.find_existing(partition, partition_at)?;
        let partition = &self.partitions.list[at as usize];
        if partition.is_read_from_bucket(offset, &self.tail) {
            return self.lifecycle.is_recovered().then_some(ColdSource::Bucket);
        }

        // Use loads only while the log is running. A log that is not running has no ticks, so nothing would remove
        // fetched batches from the read-ahead cache.
        let is_running = self.lifecycle.is_running() && self.common.failure.is_none();
        (is_running && is_only_on_disk(partition, offset)).then_some(ColdSource::Disk)
    }

    /// Like [`Self::read`], but reads only from batches that are already loaded. Returns `None` if this batch is not
    /// among them. Never waits.
    pub fn read_loaded(
        &mut self,
        io: &mut Io<'_>,
        source: ColdSource,
        partition: PartitionId,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Option<Read> {
        match source {
            ColdSource::Disk => {
                let bytes = self
                    .reads
                    .read_ahead_mut()
                    .serve(io.memory, partition, offset, bytes_max, pieces);
                self.common.counters.reads_ahead_served += u64::from(bytes > 0);
                (bytes > 0).then_some(Read::Ready { bytes })
            }
            ColdSource::Bucket => {
                let (bucket_reads, mut cx) = self.reading_bucket(io);
                bucket_reads.read_loaded(&mut cx, partition, offset, bytes_max, pieces)
            }
        }
    }

    /// Records which batches a fetch has consumed, and loads the next ones. [`LogEvent::Loaded`] follows for each
    /// returned load.
    pub fn load(
        &mut self,
        io: &mut Io<'_>,
        source: ColdSource,
        fetch: &ColdFetch<'_>,
    ) -> Vec<LoadId> {
        match source {
            ColdSource::Disk => {
                let (reads, _, mut cx) = self.reading(io);
                Vec::from_iter(reads.load(&mut cx, fetch))
            }
            ColdSource::Bucket => {
                let (bucket_reads, cx) = self.reading_bucket(io);
                bucket_reads.load(&cx, fetch)
            }
        }
    }

    /// Whether a disk load failed to deliver this batch, in which case the fetch falls back to [`Self::read`]. The call
    /// clears the miss, so each miss is reported only once.
    pub fn take_miss(&mut self, partition: PartitionId, offset: Offset) -> bool {
        self.reads.read_ahead_mut().take_miss(partition, offset)
    }

    /// Memory used by batches that were loaded from the disk and not fetched yet, in bytes. Batches loaded from the
    /// bucket are counted separately.
    pub fn unread_bytes(&self) -> usize {
        self.reads.read_ahead().unread_bytes()
    }

    /// Bytes that the running loads may add to [`Self::unread_bytes`].
    pub fn loading_bytes(&self) -> usize {
        self.reads.loading_bytes()
    }

    /// When the oldest unread batches from this source began waiting for a reader.
    pub fn unread_since(&self, source: ColdSource) -> Option<Monotonic> {
        match source {
            ColdSource::Disk => self.reads.read_ahead().unread_since(),
            ColdSource::Bucket => self.bucket_reads.unread_since(),
        }
    }

    /// Drops the oldest unread batches, because the shard needs their memory. Returns the bytes freed.
    pub fn drop_unread(&mut self, memory: &mut dyn Memory, source: ColdSource) -> usize {
        match source {
            ColdSource::Disk => self.reads.read_ahead_mut().drop_unread(memory),
            ColdSource::Bucket => self.bucket_reads.drop_unread(),
        }
    }

    /// Drops the batches that were loaded from the disk and have already been fetched. They were kept in case a second
    /// reader wanted them.
    pub fn drop_fetched_batches(&mut self, memory: &mut dyn Memory) {
        self.reads.read_ahead_mut().drop_fetched(memory, 0);
    }

    /// Finds the first offset, at or after `start`, whose append time is at least `time` (in ms since the Unix epoch).
    pub fn offset_at_time(
        &mut self,
        io: &mut Io<'_>,
        partition: PartitionId,
        start: Offset,
        time: i64,
    ) -> Lookup {
        if !self.lifecycle.is_recovered() || self.lifecycle.is_closing() {
            return Lookup::Failed;
        }
        let Some(at) = self.partitions.find_existing(partition, 0) else {
            return Lookup::UnknownPartition;
        };
        let (bucket_reads, cx) = self.reading_bucket(io);
        let in_bucket = bucket_reads.find_time(&cx, at, start, time);
        // The bucket has the older records, so it is searched first. The search continues on the disk only if the
        // bucket has no match.
        if in_bucket != Lookup::Found(None) {
            return in_bucket;
        }

        let (reads, _, mut cx) = self.reading(io);
        reads.find_time(&mut cx, at, start, time)
    }

    /// Finds an offset such that no record below it passes the filter. Only the index is used, so the caller must read
    /// from that offset and check the records. `Found(None)` means that no record passes.
    pub fn skip_by_timestamp(&mut self, io: &mut Io<'_>, mut filter: TimestampFilter) -> Lookup {
        if !self.lifecycle.is_recovered() || self.lifecycle.is_closing() {
            return Lookup::Failed;
        }
        let Some(at) = self.partitions.find_existing(filter.partition, 0) else {
            return Lookup::UnknownPartition;
        };
        let (bucket_reads, cx) = self.reading_bucket(io);
        let in_bucket = bucket_reads.skip_by_timestamp(&cx, at, &filter);
        if in_bucket != Lookup::Found(None) {
            return in_bucket;
        }

        // Records below the local start are evicted from the disk, and the bucket had no match among them.
        let local_start = self.partitions.list[at as usize].local_start_announced;
        filter.offsets.start = filter.offsets.start.max(local_start);
        let (reads, _, mut cx) = self.reading(io);
        reads.skip_by_timestamp(&mut cx, at, filter)
    }

    /// Reads entries from LSN `from` on, for a follower: about `bytes_max` bytes, and at least one entry. Includes
    /// write groups that are not durable yet. Pieces are added to `pieces` only with [`LaneRead::Ready`].
    pub fn read_lane(
        &mut self,
        io: &mut Io<'_>,
        from: Lsn,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> LaneRead {
        if !self.lifecycle.is_recovered() || self.lifecycle.is_closing() {
            return LaneRead::Failed;
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_lane(&mut cx, from, bytes_max, pieces)
    }

    /// Reads the checkpoint at the beginning of the log. If a follower needs entries that this log has already dropped,
    /// this checkpoint serves as its snapshot. The result is like that of [`Self::read_lane`], with a single entry, and
    /// both `from` and `end` are the log's first LSN.
    pub fn read_snapshot(&mut self, io: &mut Io<'_>) -> LaneRead {
        if !self.lifecycle.is_recovered() || self.lifecycle.is_closing() {
            return LaneRead::Failed;
        }
        let (reads, _, mut cx) = self.reading(io);
        reads.read_snapshot(&mut cx)
    }

    /// Cancels a waiting read. No event is sent for it.
    pub fn cancel_read(&mut self, read: ReadId) {
        self.reads.cancel(read);
    }

    /// Called when one of a read's disk requests completes. If the read is a batched read, `batched_read_request` is
    /// the number of the request within that read.
    pub(crate) fn on_read_done(
        &mut self,
        io: &mut Io<'_>,
        read: ReadId,
        batched_read_request: Option<usize>,
        done: &DiskDone,
    ) {
        let (reads, _, mut cx) = self.reading(io);
        match batched_read_request {
            Some(number) => reads.on_batched_read_done(&mut cx, read, number, done),
            None => reads.on_done(&mut cx, read, done),
        }
        self.deliver_reads(io);
    }

    /// Passes the results of the finished disk reads to the components that are waiting for them.
    fn deliver_reads(&mut self, io: &mut Io<'_>) {
        while let Some(outcome) = self.reads.take_outcome() {
            match outcome {
                ReadOutcome::Partition { read, answer, pieces } => {
                    self.on_partition_read(io, read, answer, pieces);
                }
                ReadOutcome::Damage { sequence } => {
                    self.damage.locate(&self.common, &self.segments, &self.tail, sequence);
                }
                ReadOutcome::Lane { read, from, answer, pieces } => {
                    self.on_lane_read(io, read, from, answer, pieces);
                }
            }
        }
    }

    /// Passes the result of a partition read to its reader: the compactor or the shard.
    fn on_partition_read(
        &mut self,
        io: &mut Io<'_>,
        read: ReadId,
        mut answer: Read,
        mut pieces: Vec<Piece>,
    ) {
        let (_, compactor, mut cx) = self.reading(io);
        if let Some(scan) = compactor.reader(read) {
            return scan.on_read(&mut cx, answer, pieces);
        }
        if cx.tail.housekeeping.tier.is_some() && has_evicted_transaction(&cx, &pieces) {
            answer = Read::Failed;
            cx.io.memory.release_all(pieces.drain(..));
        }
        cx.common.events.push_back(LogEvent::ReadDone { read, answer, pieces });
    }

    pub(crate) fn advance_bucket_reads(&mut self, now: Monotonic) {
        self.bucket_reads.advance(&mut self.common, now, self.lifecycle.is_closing());
    }

    /// The first offset of a partition that is read from the disk.
    pub fn disk_start(&self, partition: PartitionId) -> Option<Offset> {
        self.partitions.get(partition).map(|partition| partition.disk_start())
    }

    /// Whether only the bucket has the record at this offset. For `partition_at`, see [`Self::partition_at`].
    #[inline]
    pub fn is_in_bucket(
        &self,
        (partition, partition_at): (PartitionId, u32),
        offset: Offset,
    ) -> bool {
        self.tail.housekeeping.tier.is_some() && {
            let at = self.partitions.find_existing(partition, partition_at);
            at.is_some_and(|at| {
                self.partitions.list[at as usize].is_read_from_bucket(offset, &self.tail)
            })
        }
    }

    /// The aborted transaction that a batch belongs to. The batch must have been read in this step, and `head` is its
    /// beginning.
    pub fn aborted_range(
        &self,
        partition: PartitionId,
        offset: Offset,
        head: &[u8],
    ) -> Option<AbortedRange> {
        if !BatchFlags::of(head).is_transactional() {
            return None;
        }
        let in_lane = self.tail.transactions.aborted_range(partition, offset, head);
        in_lane.or_else(|| self.bucket_reads.aborted_range(partition, offset, head))
    }

    /// A quick check: if this returns false, [`Self::aborted_range`] finds nothing in this partition.
    pub fn has_aborted(&self, partition: PartitionId) -> bool {
        self.tail.transactions.has_aborted(partition) || self.bucket_reads.has_aborted(partition)
    }
}

/// Whether a read contains transactional batches that were evicted while the read was waiting for the disk. The lane
/// may have dropped the aborted ranges for those batches by now, so the reader has to read them again from the bucket,
/// which still has the ranges.
fn has_evicted_transaction(cx: &ReadContext<'_, '_>, pieces: &[Piece]) -> bool {
    // A batch below the announced local start counts as evicted, because the latest lane checkpoint says that it is
    // served from the bucket.
    let is_evicted = |(header, entry): (EntryHeader, &[u8])| {
        let partition = cx.partitions.get(header.partition);
        BatchFlags::of(&entry[ENTRY_HEADER_BYTES..]).is_transactional()
            && partition
                .is_some_and(|partition| header.base_offset < partition.local_start_announced)
    };
    pieces.iter().flat_map(|piece| entries(cx.io.memory.piece(*piece))).any(is_evicted)
}
