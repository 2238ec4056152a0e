//! Reads below the local start. A *load* brings some extents of a partition from the bucket, and leaves them on the shelf
//! as a *chunk*. The reader is told `Busy` meanwhile, and asks again after [`LogEvent::ReadRoom`].
//!
//! So a load outlives the fetch that has begun it, and even fetches that never wait make progress. While a reader goes on
//! from chunk to chunk, each load is twice as large as the one before, and runs ahead of the reader.
//!
//! Every failure of the bucket is [`Read::Failed`], which readers repeat. Only an intact catalog, or an operator, says that offsets are lost.

use std::collections::BTreeMap;

use bytes::Bytes;
use corelog_base::io::bucket::BucketError;
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_history::{Bucket, Extent, Index, Job, Permit, entries, try_join_all};
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::ENTRY_HEADER_BYTES;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::AbortedRange;

use super::{BucketReads, ReadFailure};
use crate::read::ReadContext;
use crate::step::{LogEvent, Read};

/// Size of a reader's first load, and of its largest one.
const LOAD_BYTES_MIN: usize = 256 << 10;
const LOAD_BYTES_MAX: usize = 8 << 20;
/// Packs that one load reads from. Each needs a request.
const LOAD_PACKS_MAX: usize = 16;
/// Loads of a lane at once. Those of neighboring partitions share their requests.
const LOADS_MAX: usize = 256;
/// How long a chunk waits for its reader, and how long if other readers wait for its memory.
const CHUNK_LIFETIME: Nanos = Nanos::from_secs(10);
const CONTENDED_CHUNK_LIFETIME: Nanos = Nanos::from_secs(1);
/// The same for a chunk that was read to its end. A queue, or a fetch that also waits for the disk, may read it again.
const FINISHED_CHUNK_LIFETIME: Nanos = Nanos::from_millis(100);
/// How long, and for how many chunks, the shelf remembers that their reader came too late.
const MISSED_LIFETIME: Nanos = Nanos::from_secs(900);
const MISSED_MAX: usize = 4_096;
/// How long readers get the error of a load, before it is tried again.
pub(super) const FAILURE_LIFETIME: Nanos = Nanos::from_secs(1);

/// The loads and chunks of a lane, each under its partition and the offset that was asked for.
#[derive(Debug, Default)]
pub struct Shelf {
    loads: BTreeMap<(PartitionId, Offset), Job<Result<Chunk, BucketError>>>,
    chunks: BTreeMap<(PartitionId, Offset), Chunk>,
    /// Each failed load with the time of its failure.
    failures: BTreeMap<(PartitionId, Offset), Monotonic>,
    /// Each chunk that was dropped before its reader came back, with that time.
    missed: BTreeMap<(PartitionId, Offset), Monotonic>,
    /// When the next chunk gives its memory to a waiting load.
    next_release: Option<Monotonic>,
}

/// Verified batches of one partition. It has all that exist from its key up to `end`.
#[derive(Debug)]
struct Chunk {
    extents: Vec<(Extent, Bytes)>,
    end: Offset,
    /// All aborted transactions with batches here. The lane may have dropped their ranges since.
    aborted: Vec<AbortedRange>,
    /// The size that was asked for.
    load_bytes: usize,
    used_at: Monotonic,
    progress: Progress,
    memory: Permit,
}

/// How far the latest read of a chunk has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Unread,
    Begun,
    Finished,
}

/// The request for a chunk.
struct Load {
    partition: PartitionId,
    from: Offset,
    /// Every transaction with a batch below this offset has ended.
    limit: Offset,
    bytes: usize,
    /// The lane's aborted ranges that the root may lack.
    aborted: Vec<AbortedRange>,
}

impl BucketReads {
    pub fn has_missed_load(&self, partition: PartitionId, offset: Offset) -> bool {
        self.shelf.missed.contains_key(&(partition, offset))
    }

    /// The aborted transaction to which a batch on the shelf belongs. `head`: the batch's beginning.
    pub fn aborted_range(
        &self,
        partition: PartitionId,
        offset: Offset,
        head: &[u8],
    ) -> Option<AbortedRange> {
        let producer = BatchHeader::decode(head).ok()?.producer_id;
        // A chunk that was loaded for an offset inside a batch has its key above the batch's offset.
        let chunks = self.shelf.chunks_of(partition, Offset(u64::MAX));
        chunks.filter(|chunk| offset < chunk.end).find_map(|chunk| {
            let key = |range: &AbortedRange| (range.producer, range.last);
            let at = chunk.aborted.partition_point(|range| key(range) < (producer, offset));
            chunk.aborted.get(at).filter(|range| range.contains(producer, offset)).copied()
        })
    }

    pub fn has_aborted(&self, partition: PartitionId) -> bool {
        self.shelf.chunks_of(partition, Offset(u64::MAX)).any(|chunk| !chunk.aborted.is_empty())
    }

    /// As [`crate::Log::read`], for an offset in the bucket. `at`: index of the partition.
    pub fn read(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        offset: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> Read {
        let now = cx.io.now.monotonic;
        let id = cx.partitions.list[at as usize].id;
        let compacted_end = Offset(cx.tail.upkeep.compacted_end(id));

        let shelf = &mut self.shelf;
        let Some(chunk) = shelf.take_up(id, offset, now) else {
            if shelf.failures.contains_key(&(id, offset)) {
                return Read::Failed;
            }
            let has_begun = self.begin_load(cx, at, offset, LOAD_BYTES_MIN);
            return if has_begun { Read::Busy } else { Read::Failed };
        };

        let was_begun = chunk.progress == Progress::Begun;
        let read = chunk.serve(cx.io.memory, offset, bytes_max as usize, compacted_end, pieces);
        let (end, load_bytes) = (chunk.end, chunk.load_bytes);
        cx.common.counters.reads_bucket += 1;

        // Only a reader that takes a good part of its chunk is likely to want the next one.
        let has_read_through = was_begun && chunk.progress == Progress::Finished;
        let is_reading_on =
            has_read_through || load_bytes > LOAD_BYTES_MIN || bytes_max as usize >= LOAD_BYTES_MIN;
        if is_reading_on && !self.shelf.has(id, end) && !Self::is_read_memory_awaited(cx) {
            self.begin_load(cx, at, end, 2 * load_bytes);
        }
        read
    }

    fn is_read_memory_awaited(cx: &ReadContext<'_, '_>) -> bool {
        let access = cx.common.config.bucket.as_ref();
        access.is_some_and(|access| access.bucket.is_read_memory_awaited())
    }

    /// Begins a load, unless it runs already or has to wait for other loads. Returns false if the offset cannot be loaded now.
    fn begin_load(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        from: Offset,
        bytes: usize,
    ) -> bool {
        let now = cx.io.now.monotonic;
        let Some(index) = self.index_for_read(cx) else { return false };
        let (partition, transactions) = (&cx.partitions.list[at as usize], &cx.tail.transactions);
        let (shelf, local_start) = (&mut self.shelf, partition.local_start_announced);

        // Only a restore leaves an open transaction below the local start, and that ends within moments.
        let limit = local_start.min(transactions.stable_end(partition));
        if from >= limit {
            return false;
        }
        if shelf.loads.contains_key(&(partition.id, from)) || shelf.loads.len() >= LOADS_MAX {
            return true;
        }

        // A reader has up to two chunks, and leaves half of the shard's memory to the other lanes.
        let share = index.bucket().read_bytes_max() / (2 * shelf.reader_count().max(1) + 2);
        let bytes = bytes.min(share).clamp(LOAD_BYTES_MIN, LOAD_BYTES_MAX);
        let aborted = transactions
            .aborted_in(partition.id)
            .filter(|range| range.first < limit && range.last >= limit)
            .map(|range| range.range());

        let load = Load { partition: partition.id, from, limit, bytes, aborted: aborted.collect() };
        let mut job = Job::new(load.run(index));
        match job.poll() {
            None => _ = shelf.loads.insert((partition.id, from), job),
            // A load needs at least one answer of the bucket, unless its offset is in no catalog.
            Some(Ok(chunk)) => {
                shelf.chunks.insert((partition.id, from), Chunk { used_at: now, ..chunk });
                cx.common.events.push_back(LogEvent::ReadRoom);
            }
            Some(Err(_)) => return false,
        }
        true
    }
}

impl Shelf {
    pub fn is_loading(&self) -> bool {
        !self.loads.is_empty()
    }

    pub fn deadline(&self) -> Option<Monotonic> {
        self.next_release
    }

    /// Continues the loads, and drops old chunks. Returns whether a load has ended.
    pub fn advance(&mut self, now: Monotonic, on_failure: &mut impl FnMut(ReadFailure)) -> bool {
        self.failures.retain(|_, failed_at| now < *failed_at + FAILURE_LIFETIME);
        self.missed.retain(|_, dropped_at| now < *dropped_at + MISSED_LIFETIME);
        self.chunks.retain(|key, chunk| {
            let is_kept = now < chunk.used_at + chunk.lifetime();
            if !is_kept && chunk.progress == Progress::Unread && self.missed.len() < MISSED_MAX {
                self.missed.insert(*key, now);
            }
            is_kept
        });

        let count_before = self.loads.len();
        self.loads.retain(|&(partition, offset), load| {
            match load.poll() {
                None => return true,
                Some(Ok(chunk)) => {
                    self.chunks.insert((partition, offset), Chunk { used_at: now, ..chunk });
                }
                Some(Err(error)) => {
                    self.missed.remove(&(partition, offset));
                    self.failures.insert((partition, offset), now);
                    on_failure(ReadFailure { partition, offset, error });
                }
            }
            false
        });

        let awaited = self.chunks.values().filter(|chunk| chunk.memory.is_awaited());
        self.next_release = awaited.map(|chunk| chunk.used_at + chunk.lifetime()).min();
        self.loads.len() < count_before
    }

    /// The chunks of a partition that begin up to this offset, the last one first.
    fn chunks_of(&self, partition: PartitionId, offset: Offset) -> impl Iterator<Item = &Chunk> {
        let chunks = self.chunks.range((partition, Offset(0))..=(partition, offset));
        chunks.rev().map(|(_, chunk)| chunk)
    }

    /// Whether this offset is on the shelf, or on its way, or has just failed.
    fn has(&self, partition: PartitionId, offset: Offset) -> bool {
        self.loads.contains_key(&(partition, offset))
            || self.failures.contains_key(&(partition, offset))
            || self.chunks_of(partition, offset).any(|chunk| offset < chunk.end)
    }

    /// Estimate of the number of readers.
    fn reader_count(&self) -> usize {
        self.chunks.len() + self.loads.len()
    }

    /// Returns the chunk with this offset, and drops the one that its reader has finished.
    fn take_up(
        &mut self,
        partition: PartitionId,
        offset: Offset,
        now: Monotonic,
    ) -> Option<&mut Chunk> {
        let keys = (partition, Offset(0))..=(partition, offset);
        self.chunks.extract_if(keys.clone(), |_, chunk| chunk.end == offset).for_each(drop);

        let mut chunks = self.chunks.range_mut(keys).rev().map(|(_, chunk)| chunk);
        let chunk = chunks.find(|chunk| offset < chunk.end)?;
        chunk.used_at = now;
        Some(chunk)
    }
}

impl Load {
    async fn run(self, index: Index) -> Result<Chunk, BucketError> {
        let found = index.find(self.partition, self.from, |_| true).await?;
        let bucket: &Bucket = index.bucket();
        let Some(found) = found else {
            let (memory, used_at) = (bucket.reserve_for_read(0).await, Monotonic(0));
            let lost = Chunk {
                extents: Vec::new(),
                end: self.limit,
                aborted: Vec::new(),
                load_bytes: 0,
                used_at,
                progress: Progress::Unread,
                memory,
            };
            return if bucket.has_lost_objects() { Ok(lost) } else { Err(index.unlisted()) };
        };

        let mut wanted = vec![found.first()];
        let mut bytes = found.first().0.bytes as usize;
        let mut pack_count = 1;
        for ((previous, _), (extent, pack)) in found.extents().zip(found.extents().skip(1)) {
            pack_count += usize::from(extent.pack != previous.pack);
            let is_enough =
                bytes + extent.bytes as usize > self.bytes || pack_count > LOAD_PACKS_MAX;
            if is_enough || extent.first >= self.limit {
                break;
            }
            bytes += extent.bytes as usize;
            wanted.push((extent, pack));
        }

        let memory = bucket.reserve_for_read(bytes).await;
        let reads = wanted.iter().map(async |(extent, pack)| {
            match pack.read(bucket, index.folder(), self.partition, extent).await {
                Err(error) if bucket.is_accepted(pack.object, &error) => Ok(None),
                read => read.map(|bytes| Some((**extent, bytes))),
            }
        });
        let extents = try_join_all(reads).await?.into_iter().flatten().collect();

        let end = wanted.last().map_or(self.from, |(last, _)| last.next).min(self.limit);
        let mut aborted = self.aborted;
        aborted.extend(
            found.page.aborted.iter().filter(|range| range.first < end && range.last >= self.from),
        );
        aborted.sort_by_key(|range| (range.producer, range.last));

        Ok(Chunk {
            extents,
            end,
            aborted,
            load_bytes: self.bytes,
            used_at: Monotonic(0),
            progress: Progress::Unread,
            memory,
        })
    }
}

impl Chunk {
    /// How long the chunk stays after its load, or after its latest read.
    fn lifetime(&self) -> Nanos {
        match self.progress {
            _ if !self.memory.is_awaited() => CHUNK_LIFETIME,
            Progress::Unread | Progress::Begun => CONTENDED_CHUNK_LIFETIME,
            Progress::Finished => FINISHED_CHUNK_LIFETIME,
        }
    }

    /// Copies about `bytes_max` of batches into the pool, from the one with this offset on.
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
            // Offsets that are missing below the compaction point were compacted. Above it they are lost.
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

        if next >= self.end {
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
