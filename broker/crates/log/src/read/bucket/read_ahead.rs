//! Reads records below the local start offset from the bucket. A load fetches some of a partition's extents and stores
//! them in the lane's read-ahead cache as one chunk. Meanwhile the reader gets `Loading`, and retries after
//! [`LogEvent::Loaded`].
//!
//! A load keeps running after the fetch that started it has returned, unless the client has disconnected. So even a
//! consumer whose fetches never wait makes progress. For a sequential reader, the next chunk is loaded in advance, and
//! each load is twice as large as the previous one.
//!
//! A chunk is kept until it has been read or its memory is needed. A load may evict other chunks only if its reader has
//! no batches at all. All other loads are optional, and are abandoned if memory is short.
//!
//! Every bucket failure is reported as [`Read::Failed`], which readers retry. Offsets are reported as lost only if an
//! intact catalog or an operator says so.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::ENTRY_HEADER_BYTES;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::AbortedRange;
use corelog_remote_log::{Bucket, Extent, Index, Job, Permit, entries, try_join_all};

use super::{BucketReads, ReadFailure, RecentFailure, charged_job};
use crate::read::{ColdFetch, ReadContext};
use crate::step::{ColdSource, LoadId, LogEvent, Read, Requester};

/// Size of a reader's first load, and of its largest one.
const LOAD_BYTES_MIN: usize = 256 << 10;
const LOAD_BYTES_MAX: usize = 8 << 20;
/// Maximum number of packs that one load reads from. Each needs a request.
const LOAD_PACKS_MAX: usize = 16;
/// Maximum number of extents that are reported as lost at once. Each one needs a bucket request, to check whether its
/// pack has reappeared.
const LOST_EXTENTS_MAX: usize = 1_024;
/// Maximum number of concurrent loads per lane. Loads for adjacent partitions share their requests.
const LOADS_MAX: usize = 256;
/// The number of partitions, per fetch and lane, whose loads count as required. The loads for the remaining partitions
/// are optional.
const REQUIRED_PARTITIONS: usize = 2;
/// How long a chunk is kept after it has been fully read, since a queue or a second consumer may read it again.
const FINISHED_LIFETIME: Nanos = Nanos::from_secs(1);
/// How long a chunk stays protected after its last use. Until then, a load that is waiting for memory cannot evict it.
/// The shorter time applies to a chunk that has been read to the end.
const UNFINISHED_GRACE: Nanos = Nanos::from_secs(1);
const FINISHED_GRACE: Nanos = Nanos::from_millis(100);
/// If a chunk was evicted unread and has been loaded again, it may be protected from eviction for this long.
const SPARED_TIME: Nanos = Nanos::from_secs(60);
const SPARED_BYTES_MAX: usize = 2 << 20;
/// Maximum size of `ReadAheadCache::misses`. Dropping an element is harmless: at worst, that reader's chunk has to be
/// loaded once more.
const MISSES_MAX: usize = 1_024;
/// How long a failed load's error is returned to readers before the load is retried.
pub(super) const FAILURE_LIFETIME: Nanos = Nanos::from_secs(1);

/// A lane's loads and chunks, keyed by partition and requested offset.
#[derive(Debug, Default)]
pub struct ReadAheadCache {
    loads: BTreeMap<(PartitionId, Offset), RunningLoad>,
    issued: u64,
    chunks: BTreeMap<(PartitionId, Offset), Chunk>,
    /// Each failed load with the time of its failure.
    failures: BTreeMap<(PartitionId, Offset), Monotonic>,
    /// Keys of the chunks that were evicted before they were read.
    misses: BTreeSet<(PartitionId, Offset)>,
    /// When the next chunk will be evicted for a waiting load.
    next_release: Option<Monotonic>,
}

#[derive(Debug)]
struct RunningLoad {
    id: LoadId,
    requester: Requester,
    need: Need,
    /// The job that loads the chunk. It yields no chunk if the load is optional and was abandoned.
    job: Job<Result<Option<Chunk>, BucketError>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    Required,
    Optional,
}

/// A partition's verified batches from the bucket. The chunk holds every batch from the offset in its key up to `end`.
#[derive(Debug)]
struct Chunk {
    extents: Vec<(Extent, Bytes)>,
    end: Offset,
    /// All aborted transactions that have batches in this chunk. They are stored here because the lane may no longer
    /// have their ranges.
    aborted: Vec<AbortedRange>,
    /// The size that was requested when the chunk was loaded, in bytes.
    load_bytes: usize,
    /// Time of the last use. It is set to a future time to protect the chunk from eviction.
    used_at: Monotonic,
    progress: Progress,
    /// All batches below this offset have been read.
    read_end: Offset,
    /// Whether the reader has consumed much of this chunk, and so is likely to want the next one.
    is_read_on: bool,
    memory: Permit,
}

/// How far the latest read of a chunk has progressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Unread,
    Begun,
    /// A queue has read a few batches from the chunk. A queue either continues reading immediately or never returns to
    /// the chunk, so the chunk can be evicted early.
    Probed,
    Finished,
}

/// The request for a chunk.
struct Load {
    /// Whether the offsets are corrupt on disk, and are read from the backup instead of the remote log.
    is_in_backup: bool,
    partition: PartitionId,
    from: Offset,
    /// Every transaction with a batch below this offset has ended.
    limit: Offset,
    /// The offset at which the partition's next chunk starts, if such a chunk was already loaded for another reader.
    /// This load stops at that offset, because both readers can use the existing chunk.
    next_chunk: Option<Offset>,
    bytes: usize,
    need: Need,
    /// Aborted ranges from the lane's state that may not be in the bucket's catalogs yet.
    aborted: Vec<AbortedRange>,
}

impl BucketReads {
    /// The aborted transaction that a cached batch belongs to. `head` holds the start of the batch.
    pub fn aborted_range(
        &self,
        partition: PartitionId,
        offset: Offset,
        head: &[u8],
    ) -> Option<AbortedRange> {
        let producer = BatchHeader::decode(head).ok()?.producer_id;
        // Search all of the partition's chunks. A lookup by the batch's base offset is not enough: if a chunk was
        // loaded for an offset in the middle of the batch, the chunk's key is higher than the base offset.
        let chunks = self.read_ahead.chunks_of(partition, Offset(u64::MAX));
        chunks.filter(|chunk| offset < chunk.end).find_map(|chunk| {
            let key = |range: &AbortedRange| (range.producer, range.last);
            let at = chunk.aborted.partition_point(|range| key(range) < (producer, offset));
            chunk.aborted.get(at).filter(|range| range.contains(producer, offset)).copied()
        })
    }

    pub fn has_aborted(&self, partition: PartitionId) -> bool {
        self.read_ahead
            .chunks_of(partition, Offset(u64::MAX))
            .any(|chunk| !chunk.aborted.is_empty())
    }

    /// Like [`crate::Log::read`], for an offset in the bucket.
    pub fn read(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        partition: PartitionId,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        // A reader of a single batch gets only the extent with that batch.
        let is_single = bytes_max <= 1;
        let bytes = if is_single { 0 } else { LOAD_BYTES_MIN };
        if let Some(load) = self.begin_load(cx, partition, offset, bytes, Need::Required) {
            return Read::Loading(load);
        }

        let read = self.read_loaded(cx, partition, offset, bytes_max, pieces);
        if let Some(chunk) = self.read_ahead.take_up(partition, offset, cx.io.now.monotonic)
            && chunk.progress == Progress::Begun
            && !chunk.is_read_on
        {
            chunk.progress = Progress::Probed;
        }
        if !is_single {
            self.read_ahead(cx, partition, offset);
        }
        read.unwrap_or(Read::Failed)
    }

    /// See [`crate::Log::read_loaded`].
    pub fn read_loaded(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        partition: PartitionId,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Option<Read> {
        let Some(chunk) = self.read_ahead.take_up(partition, offset, cx.io.now.monotonic) else {
            return self
                .read_ahead
                .failures
                .contains_key(&(partition, offset))
                .then_some(Read::Failed);
        };
        cx.common.counters.reads_bucket += 1;

        let was_begun = matches!(chunk.progress, Progress::Begun | Progress::Probed);
        let compacted_end = Offset(cx.tail.housekeeping.compacted_end(partition));
        let read = chunk.serve(cx.io.memory, offset, bytes_max as usize, compacted_end, pieces);
        let has_read_through = was_begun && chunk.progress == Progress::Finished;
        chunk.is_read_on |= has_read_through
            || chunk.load_bytes > LOAD_BYTES_MIN
            || bytes_max as usize >= LOAD_BYTES_MIN;

        // Mark two kinds of chunk as finished, so that they are dropped soon. A chunk loaded for a single batch is no
        // longer needed. A chunk that reports a loss would become wrong if the bucket were repaired.
        if chunk.load_bytes == 0 || !matches!(read, Read::Ready { .. }) {
            chunk.progress = Progress::Finished;
        }
        Some(read)
    }

    /// See [`crate::Log::load`].
    pub fn load(&mut self, cx: &ReadContext<'_, '_>, fetch: &ColdFetch<'_>) -> Vec<LoadId> {
        // Count the partitions that already have a chunk or a required load. A fetch needs batches from only a few
        // partitions to make progress.
        let mut supplied_count = 0;
        for cold in fetch.partitions {
            let load = self.read_ahead.loads.get(&(cold.partition, cold.offset));
            supplied_count += usize::from(load.is_some_and(|load| load.need == Need::Required));
            if let Some(chunk) =
                self.read_ahead.take_up(cold.partition, cold.offset, cx.io.now.monotonic)
            {
                supplied_count += 1;
                // The chunk was read to its end, but the reply had no space for the last batch. So the reader still
                // needs the chunk.
                if cold.found_bytes == 0 && chunk.progress == Progress::Finished {
                    chunk.progress = Progress::Begun;
                }
            }
        }
        if fetch.room == 0 && !fetch.is_sequential {
            return Vec::new();
        }

        // Start the loads for partitions without batches before any read-ahead, so that they get the free memory first
        // and none starves.
        let mut loads = Vec::new();
        let share = fetch.bytes_max / fetch.partitions.len().max(1);
        for cold in fetch.partitions.iter().filter(|cold| cold.found_bytes == 0) {
            let is_required = fetch.room > 0 && supplied_count + loads.len() < REQUIRED_PARTITIONS;
            let need = if is_required { Need::Required } else { Need::Optional };
            let ahead_bytes =
                if fetch.is_sequential { share.min(cold.bytes_max as usize) } else { 0 };
            let bytes = ahead_bytes.max(LOAD_BYTES_MIN);
            loads.extend(self.begin_load(cx, cold.partition, cold.offset, bytes, need));
        }
        loads.dedup();

        for cold in fetch.partitions {
            self.read_ahead(cx, cold.partition, cold.offset);
        }
        loads
    }

    /// Loads the chunk after the one containing this offset, if its reader is likely to want it.
    fn read_ahead(&mut self, cx: &ReadContext<'_, '_>, partition: PartitionId, offset: Offset) {
        let chunk = self.read_ahead.chunk_with(partition, offset);
        if let Some(&Chunk { end, load_bytes, .. }) = chunk.filter(|chunk| chunk.is_read_on)
            && cx.partitions.get(partition).is_some_and(|partition| partition.is_in_bucket(end))
        {
            self.begin_load(cx, partition, end, LOAD_BYTES_MIN.max(2 * load_bytes), Need::Optional);
        }
    }

    /// Starts a load unless it is already running. Returns the id of the load that the reader should wait for before
    /// retrying.
    ///
    /// Returns `None` if the chunk or its failure is already cached, or if the load is optional and memory is short.
    fn begin_load(
        &mut self,
        cx: &ReadContext<'_, '_>,
        partition: PartitionId,
        from: Offset,
        bytes: usize,
        need: Need,
    ) -> Option<LoadId> {
        let key = (partition, from);
        let now = cx.io.now.monotonic;
        if self.read_ahead.chunk_with(partition, from).is_some()
            || self.read_ahead.failures.contains_key(&key)
        {
            return None;
        }
        if let Some(running) = self.read_ahead.loads.get(&key) {
            return Some(running.id);
        }
        if self.read_ahead.loads.len() >= LOADS_MAX {
            // Too many loads are running. Have the reader wait for any one of them to finish, and then retry.
            return self.read_ahead.loads.first_key_value().map(|(_, running)| running.id);
        }

        let Some((index, mut load)) = self.index_for_read(cx).zip(Load::new(cx, key, bytes, need))
        else {
            self.read_ahead.failures.insert(key, now);
            return None;
        };
        if need == Need::Optional && !index.bucket().can_spare(0) {
            return None;
        }

        // Divide the shard's read memory among the readers. Each reader can hold two chunks, and half of the memory is
        // left for the other lanes.
        let read_ahead = &mut self.read_ahead;
        let share = index.bucket().read_bytes_max() / (2 * read_ahead.reader_count().max(1) + 2);
        load.bytes = bytes.min(share.clamp(LOAD_BYTES_MIN, LOAD_BYTES_MAX));
        if read_ahead.misses.contains(&key) {
            load.bytes = bytes.min(LOAD_BYTES_MIN);
        }
        load.next_chunk = read_ahead.next_start(partition, from);

        let requester = cx.common.requester.clone();
        let mut job = charged_job(index.bucket().clone(), requester.clone(), load.run(index));
        if let Some(result) = job.poll() {
            read_ahead.on_load_ended(key, now, result, &mut self.recent);
            return None;
        }
        read_ahead.issued += 1;
        let id = LoadId { source: ColdSource::Bucket, number: read_ahead.issued };
        read_ahead.loads.insert(key, RunningLoad { id, requester, need, job });
        Some(id)
    }

    /// When the least recently used chunk was last used.
    pub fn unread_since(&self) -> Option<Monotonic> {
        self.read_ahead.chunks.values().map(|chunk| chunk.used_at).min()
    }

    /// Evicts the least recently used chunk and returns its size.
    pub fn drop_unread(&mut self) -> usize {
        let oldest = self.read_ahead.chunks.iter().min_by_key(|(_, chunk)| chunk.used_at);
        let Some((&key, chunk)) = oldest else { return 0 };
        let bytes = chunk.bytes();
        self.read_ahead.displace(key);
        bytes
    }
}

impl ReadAheadCache {
    pub fn deadline(&self) -> Option<Monotonic> {
        self.next_release
    }

    /// Drives the loads, and drops the chunks that are no longer useful or whose memory is needed.
    pub(super) fn advance(
        &mut self,
        now: Monotonic,
        events: &mut VecDeque<LogEvent>,
        recent: &mut RecentFailure,
    ) {
        self.failures.retain(|_, failed_at| now < *failed_at + FAILURE_LIFETIME);
        self.chunks.retain(|_, chunk| {
            matches!(chunk.progress, Progress::Unread | Progress::Begun)
                || now < chunk.used_at + FINISHED_LIFETIME
        });

        // Cancel the loads whose client has disconnected. Send `Loaded` anyway, so that any other client waiting for
        // the same load retries and starts its own.
        let abandoned = self.loads.extract_if(.., |_, load| load.requester.has_left());
        events.extend(abandoned.map(|(_, load)| LogEvent::Loaded(load.id)));

        let loads = self.loads.iter_mut();
        let ended: Vec<_> =
            loads.filter_map(|(key, load)| Some((*key, load.job.poll()?))).collect();
        for (key, result) in ended {
            events.extend(self.loads.remove(&key).map(|load| LogEvent::Loaded(load.id)));
            self.on_load_ended(key, now, result, recent);
        }

        // Evict one chunk at a time. Releasing its memory wakes the waiting loads, which brings us back here if they
        // need more.
        let awaited = self.chunks.iter().take_while(|(_, chunk)| chunk.memory.is_awaited());
        self.next_release = None;
        match awaited.map(|(key, chunk)| (chunk.grace_end(), *key)).min() {
            Some((grace_end, key)) if grace_end <= now => self.displace(key),
            Some((grace_end, _)) => self.next_release = Some(grace_end),
            None => {}
        }
    }

    /// Evicts a chunk to free its memory.
    fn displace(&mut self, key: (PartitionId, Offset)) {
        if self.chunks.remove(&key).is_some_and(|chunk| chunk.progress == Progress::Unread) {
            if self.misses.len() >= MISSES_MAX {
                self.misses.clear();
            }
            self.misses.insert(key);
        }
    }

    /// Stores the result of a finished load, so that its readers find it when they retry.
    fn on_load_ended(
        &mut self,
        key: (PartitionId, Offset),
        now: Monotonic,
        result: Result<Option<Chunk>, BucketError>,
        recent: &mut RecentFailure,
    ) {
        match result {
            Ok(None) => {}
            Ok(Some(chunk)) => {
                // A fetch that has found recent records in another partition does not wait for loads. Under memory
                // pressure, a slow consumer's chunks could then all be evicted before its next fetch. So protect this
                // chunk if it was once evicted without being read. Only one small chunk per lane is protected at a
                // time.
                let is_spared = self.misses.remove(&key)
                    && chunk.bytes() <= SPARED_BYTES_MAX
                    && self.chunks.values().all(|other| other.used_at <= now);
                let used_at = if is_spared { now + SPARED_TIME } else { now };
                self.chunks.insert(key, Chunk { used_at, ..chunk });
            }
            Err(error) => {
                self.failures.insert(key, now);
                let (partition, offset) = key;
                recent.record(ReadFailure { partition, offset, error }, now);
            }
        }
    }

    /// Cancels all loads and drops all chunks when the log closes.
    pub fn clear(&mut self, events: &mut VecDeque<LogEvent>) {
        events.extend(self.loads.values().map(|load| LogEvent::Loaded(load.id)));
        self.loads.clear();
        self.chunks.clear();
        self.next_release = None;
    }

    /// A partition's chunks that start at or before this offset, last one first.
    fn chunks_of(&self, partition: PartitionId, offset: Offset) -> impl Iterator<Item = &Chunk> {
        let chunks = self.chunks.range((partition, Offset(0))..=(partition, offset));
        chunks.rev().map(|(_, chunk)| chunk)
    }

    fn chunk_with(&self, partition: PartitionId, offset: Offset) -> Option<&Chunk> {
        self.chunks_of(partition, offset).find(|chunk| offset < chunk.end)
    }

    /// The first offset at or after this one at which a chunk or a load starts.
    fn next_start(&self, partition: PartitionId, offset: Offset) -> Option<Offset> {
        let later = (partition, offset)..=(partition, Offset(u64::MAX));
        let of_chunk = self.chunks.range(later.clone()).next().map(|((_, start), _)| *start);
        let of_load = self.loads.range(later).next().map(|((_, start), _)| *start);
        of_chunk.into_iter().chain(of_load).min()
    }

    /// Estimated number of readers.
    fn reader_count(&self) -> usize {
        self.chunks.len() + self.loads.len()
    }

    /// Returns the chunk containing this offset. Also drops the chunk that ends at this offset, if that chunk has been
    /// fully read.
    fn take_up(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        now: Monotonic,
    ) -> Option<&mut Chunk> {
        let keys = (partition, Offset(0))..=(partition, offset);
        // Keep an unfinished chunk that ends at this offset, because another reader that is further behind still needs
        // that chunk.
        let is_passed = |chunk: &Chunk| chunk.end == offset && chunk.progress == Progress::Finished;
        self.chunks.extract_if(keys.clone(), |_, chunk| is_passed(chunk)).for_each(drop);

        let mut chunks = self.chunks.range_mut(keys).rev().map(|(_, chunk)| chunk);
        let chunk = chunks.find(|chunk| offset < chunk.end)?;
        chunk.used_at = now;
        Some(chunk)
    }
}

impl Load {
    /// Builds the request for a chunk. Returns `None` if the offset cannot be loaded now.
    fn new(
        cx: &ReadContext<'_, '_>,
        (partition, from): (PartitionId, Offset),
        bytes: usize,
        need: Need,
    ) -> Option<Self> {
        let state = cx.partitions.get(partition)?;
        let transactions = &cx.tail.transactions;

        // The load normally ends at the local start offset. If the offsets are read from the bucket because they are
        // corrupt on disk, the load ends at the end of the corrupt range.
        let end = state.corrupt_end(from, cx.tail).unwrap_or(state.local_start_announced);
        // Never load past the last stable offset. This matters only after a restore, which can leave an open
        // transaction below the local start offset. Such a transaction ends within moments.
        let limit = end.min(transactions.stable_end(state));
        let aborted = transactions
            .aborted_in(partition)
            .filter(|range| range.first < limit && range.last >= limit)
            .map(|range| range.range());
        let listed = cx.tail.housekeeping.tier.as_ref()?.partition(partition);
        (from < limit).then(|| Self {
            is_in_backup: from >= listed.remote_log_end,
            partition,
            from,
            limit,
            next_chunk: None,
            bytes,
            need,
            aborted: aborted.collect(),
        })
    }

    async fn run(self, index: Index) -> Result<Option<Chunk>, BucketError> {
        match self.read(&index).await {
            // The backup is a second chance for offsets that the disks have lost, so a reader must not wait for its repair.
            Err(error) if self.is_in_backup && error.kind != BucketErrorKind::Unavailable => {
                Ok(Some(self.lost(index.bucket()).await))
            }
            read => read,
        }
    }

    /// An empty chunk, whose range `serve` reports as `MarkedLost`.
    async fn lost(&self, bucket: &Bucket) -> Chunk {
        Chunk {
            extents: Vec::new(),
            end: self.limit,
            aborted: Vec::new(),
            load_bytes: 0,
            used_at: Monotonic(0),
            progress: Progress::Unread,
            read_end: self.from,
            is_read_on: false,
            memory: bucket.reserve_for_read(0).await,
        }
    }

    async fn read(&self, index: &Index) -> Result<Option<Chunk>, BucketError> {
        // In the backup, an entry that was corrupt before its upload leaves a hole, just as compaction does. So only the
        // extent with the very offset is used, and anything else counts as lost.
        let index = if self.is_in_backup { index.of_backup() } else { index.clone() };
        let found = index.find(self.partition, self.from, |_| true).await?;
        let found = found.filter(|found| !self.is_in_backup || found.first().0.first <= self.from);
        let bucket: &Bucket = index.bucket();
        let Some(found) = found else {
            // The root does not list this offset. That is a loss only if an operator has accepted some.
            let is_lost = bucket.has_lost_objects();
            return if is_lost { Ok(Some(self.lost(bucket).await)) } else { Err(index.unlisted()) };
        };

        let mut wanted = vec![found.first()];
        let mut bytes = found.first().0.bytes as usize;
        let mut pack_count = 1;
        for ((previous, _), (extent, pack)) in found.extents().zip(found.extents().skip(1)) {
            pack_count += usize::from(extent.pack != previous.pack);
            let is_enough =
                bytes + extent.bytes as usize > self.bytes || pack_count > LOAD_PACKS_MAX;
            let is_loaded = self.next_chunk.is_some_and(|start| extent.first >= start);
            if is_enough || is_loaded || self.is_in_backup || extent.first >= self.limit {
                break;
            }
            bytes += extent.bytes as usize;
            wanted.push((extent, pack));
        }

        if self.need == Need::Optional && !bucket.can_spare(bytes) {
            return Ok(None);
        }
        let memory = bucket.reserve_for_read(bytes).await;
        // If a pack cannot be read and an operator has accepted its loss, the result is `None` instead of an error.
        // This does not apply if the bucket is merely unavailable.
        let reads = wanted.iter().map(async |(extent, pack)| {
            match pack.read(bucket, index.folder(), self.partition, extent).await {
                Err(error) if bucket.is_accepted(pack.object, &error) => Ok(None),
                read => read.map(|bytes| Some((**extent, bytes))),
            }
        });
        // The chunk ends before the first lost extent, since a hole within it would be mistaken for compaction. If the
        // very first extent is lost, the chunk is empty and spans the loss. `serve` then reports that range as
        // `MarkedLost`.
        let extents: Vec<_> =
            try_join_all(reads).await?.into_iter().map_while(|read| read).collect();
        let end = match extents.last() {
            Some((last, _)) => last.next,
            None => self.end_of_loss(&index, found.first().0.next).await?,
        };

        let end = end.min(self.limit);
        let mut aborted = self.aborted.clone();
        aborted.extend(
            found.page.aborted.iter().filter(|range| range.first < end && range.last >= self.from),
        );
        aborted.sort_by_key(|range| (range.producer, range.last));

        Ok(Some(Chunk {
            extents,
            end,
            aborted,
            load_bytes: self.bytes,
            used_at: Monotonic(0),
            progress: Progress::Unread,
            read_end: self.from,
            is_read_on: false,
            memory,
        }))
    }

    /// The first offset at or after `end` that is not lost. Consumers are told to resume there.
    async fn end_of_loss(&self, index: &Index, mut end: Offset) -> Result<Offset, BucketError> {
        let bucket = index.bucket();
        for _ in 0..LOST_EXTENTS_MAX {
            let Some(found) = index.find(self.partition, end, |_| true).await? else { break };
            let (extent, pack) = found.first();
            let read = pack.read(bucket, index.folder(), self.partition, extent);
            // Stop at the first pack that is not confirmed as lost. A loss is unconfirmed if no operator has accepted
            // it, if the read shows that the pack has reappeared, or if the bucket is unavailable.
            if !bucket.is_given_up(pack.object)
                || !read.await.is_err_and(|error| bucket.is_accepted(pack.object, &error))
            {
                break;
            }
            end = extent.next;
        }
        Ok(end)
    }
}

impl Chunk {
    fn bytes(&self) -> usize {
        self.extents.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// The time from which a waiting load may take the chunk's memory.
    fn grace_end(&self) -> Monotonic {
        match self.progress {
            Progress::Unread | Progress::Begun => self.used_at + UNFINISHED_GRACE,
            Progress::Probed | Progress::Finished => self.used_at + FINISHED_GRACE,
        }
    }

    /// Copies about `bytes_max` of batches into the buffer pool, starting with the batch that contains this offset.
    fn serve(
        &mut self,
        memory: &mut dyn Memory,
        offset: Offset,
        bytes_max: usize,
        compacted_end: Offset,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        self.progress = Progress::Begun;

        let first = self.extents.partition_point(|(extent, _)| extent.next <= offset);
        let batches = self.extents[first..].iter().flat_map(|(_, bytes)| entries(bytes));

        let mut served = Vec::new();
        let mut bytes = 0;
        let mut next = offset;
        for (header, entry) in batches.skip_while(|(header, _)| header.next_offset() <= offset) {
            // Missing offsets below the compaction offset were compacted. Missing offsets above the compaction offset
            // are lost.
            let lost_end = if header.base_offset > next.max(compacted_end) {
                Some(header.base_offset)
            } else {
                let body = &entry[ENTRY_HEADER_BYTES..][..header.body_len as usize];
                header.is_lost(body).then(|| header.next_offset())
            };
            if let Some(to) = lost_end.filter(|_| served.is_empty()) {
                return Read::MarkedLost { from: offset, to };
            }

            let is_enough = header.base_offset >= self.end || bytes + entry.len() > bytes_max;
            if lost_end.is_some() || is_enough && !served.is_empty() {
                break;
            }
            served.push(entry);
            bytes += entry.len();
            next = header.next_offset();
        }

        if served.is_empty() {
            return Read::MarkedLost { from: offset, to: self.end };
        }

        // Advance `read_end` only for a read that starts at or before `read_end`. A reader that starts at a later
        // offset must not mark the chunk as finished, because the reader for which the chunk was loaded still needs the
        // earlier batches.
        if offset <= self.read_end {
            self.read_end = self.read_end.max(next);
        }
        if next.min(self.read_end) >= self.end {
            self.progress = Progress::Finished;
            self.memory.on_dispensable();
        }

        let slot = memory.allocate(bytes);
        let mut rest = &mut memory.bytes_mut(slot)[..bytes];
        for entry in served {
            rest.split_off_mut(..entry.len()).expect("counted above").copy_from_slice(entry);
        }
        pieces.push(Piece::new(slot, 0, bytes));
        Read::Ready { bytes: bytes as u32 }
    }
}
