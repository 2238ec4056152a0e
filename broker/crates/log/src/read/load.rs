//! A load reads one consumer's next batches from disk into the read-ahead cache. It issues one batched read after
//! another, in log order, and keeps running after the fetch that started it has returned. `loads.rs` decides each
//! load's size and schedules the loads.
//!
//! Each batched read covers one segment, with one requested offset range per partition. A partition is full once the
//! size of its cached but unfetched batches reaches the partition's byte limit. If a load cannot provide a batch, it
//! records the offset as a miss, and the fetch then reads that batch directly.

use corelog_protocol::ids::{Offset, PartitionId};

use super::batched_read::BatchedReadResult;
use super::locate::{ReadableSegment, locate_want};
use super::plan::{Limits, Stop, TOGETHER_BYTES, Want};
use super::read_ahead::{ReadAheadCache, Stock};
use super::{ReadContext, is_only_on_disk};
use crate::step::{LoadId, Requester};
use crate::store::segments::Segments;

/// Reads are block-aligned, so reading the batches of one index entry wastes about one block. If an index entry covers
/// at least this many bytes on average, the waste is less than a tenth.
const LARGE_INDEX_ENTRY_BYTES: u64 = 40 << 10;
/// Number of disk requests after which a load wakes its readers, even if it has not loaded much.
const REQUESTS_PER_WAKE: usize = 32;

#[derive(Debug)]
pub struct Load {
    id: LoadId,
    requester: Requester,
    /// The partitions that need more batches, sorted and without duplicates.
    partitions: Vec<PartitionProgress>,
    /// Bytes that remain to be loaded, including those of the batched read in flight.
    bytes_left: usize,
    /// The load proceeds from this segment to the newest one, and then wraps around to the older ones.
    first_sequence: u64,
    barrier: Option<Barrier>,
    running: Option<Running>,
    /// Disk requests since the readers were last woken.
    request_count: usize,
}

/// How far a partition is loaded.
#[derive(Debug)]
pub struct PartitionProgress {
    partition: PartitionId,
    stock: Stock,
    stock_bytes_max: usize,
    /// The segment that contains the first batch after the cached batches, as of the last lookup.
    sequence: u64,
}

/// A position in the log that keeps a load's partitions together. When one partition is full, the load also stops
/// reading every other partition whose next batch is before this position. The position may be past the end of its
/// segment.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    sequence: u64,
    position: u64,
}

/// The batched read in flight.
#[derive(Clone, Copy, Debug)]
struct Running {
    sequence: u64,
    bytes_max: usize,
    /// Whether a later fetch has replaced the load's partitions since this read was planned.
    is_outdated: bool,
}

pub struct NextBatchedRead {
    pub segment: ReadableSegment,
    pub wants: Vec<Want>,
    pub limits: Limits,
}

impl PartitionProgress {
    pub fn new(partition: PartitionId, stock: Stock, stock_bytes_max: usize) -> Self {
        Self { partition, stock, stock_bytes_max, sequence: 0 }
    }

    /// Advances past the batches in the read-ahead cache and locates the next one. Returns `None` if a load cannot
    /// provide that batch.
    fn advance(
        &mut self,
        cx: &ReadContext<'_, '_>,
        read_ahead: &mut ReadAheadCache,
    ) -> Option<(ReadableSegment, Want)> {
        let Stock { end, bytes } = read_ahead.stock(self.partition, self.stock.end);
        self.stock = Stock { end, bytes: self.stock.bytes + bytes };

        let partition = cx.partitions.get(self.partition)?;
        if !is_only_on_disk(partition, end) || read_ahead.has_miss(self.partition, end) {
            return None;
        }
        let Ok((segment, mut want)) = locate_want(cx, partition, end, 0) else {
            read_ahead.add_miss(self.partition, end);
            return None;
        };

        // Stop where the tail cache begins, because a fetch takes those batches from the tail cache and would never use
        // the loaded copies.
        if let Some(oldest) =
            partition.cached.front().filter(|oldest| oldest.base > want.offsets.start)
        {
            want.offsets.end = want.offsets.end.min(oldest.base);
        }
        self.sequence = segment.sequence;
        Some((segment, want))
    }
}

impl Load {
    /// Creates a load. `partitions` must be in the order in which the consumer needs them.
    pub fn new(
        cx: &ReadContext<'_, '_>,
        read_ahead: &mut ReadAheadCache,
        id: LoadId,
        mut partitions: Vec<PartitionProgress>,
        bytes: usize,
    ) -> Self {
        partitions.retain_mut(|progress| progress.advance(cx, read_ahead).is_some());
        let first_sequence = first_sequence(cx.segments, &partitions);
        partitions.sort_by_key(|progress| progress.partition);
        partitions.dedup_by_key(|progress| progress.partition);
        Self {
            id,
            requester: cx.common.requester.clone(),
            partitions,
            bytes_left: bytes,
            first_sequence,
            barrier: None,
            running: None,
            request_count: 0,
        }
    }

    pub fn id(&self) -> LoadId {
        self.id
    }

    pub fn requester(&self) -> &Requester {
        &self.requester
    }

    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_complete(&self) -> bool {
        self.bytes_left == 0 || self.partitions.is_empty() || self.requester.has_left()
    }

    /// Whether both loads need the same batch next. If so, they are probably for the same consumer.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.partitions.iter().any(|other| self.end_of(other.partition) == Some(other.stock.end))
    }

    fn end_of(&self, partition: PartitionId) -> Option<Offset> {
        let at = self.partitions.binary_search_by_key(&partition, |progress| progress.partition);
        Some(self.partitions[at.ok()?].stock.end)
    }

    /// Switches this load to the partitions of the consumer's latest fetch. Running a second load for that fetch would
    /// read the same blocks twice.
    pub fn take_over(&mut self, later: Self) {
        self.requester = later.requester;
        self.partitions = later.partitions;
        self.first_sequence = later.first_sequence;
        self.bytes_left = self.bytes_left.max(later.bytes_left);
        self.barrier = None;
        if let Some(running) = &mut self.running {
            running.is_outdated = true;
        }
    }

    /// Stops issuing batched reads.
    pub fn stop(&mut self) {
        self.bytes_left = 0;
    }

    /// Returns a batched read of at most `bytes_max`, which the caller must start, or `None` if the load is complete.
    pub fn next_batched_read(
        &mut self,
        cx: &ReadContext<'_, '_>,
        read_ahead: &mut ReadAheadCache,
        bytes_max: usize,
    ) -> Option<NextBatchedRead> {
        if self.is_complete() {
            return None;
        }
        let (segment, mut wants) = self.next_wants(cx, read_ahead)?;

        let stored_bytes: u64 = wants.iter().map(|want| want.part_bytes).sum();
        let index_entry_count: u64 =
            wants.iter().map(|want| u64::from(want.index_entry_count)).sum();
        // If the index entries cover only a few bytes each, the batches of different partitions share disk blocks. In
        // that case, advance all partitions together, so that no block has to be read twice.
        let keeps_together = stored_bytes < index_entry_count * LARGE_INDEX_ENTRY_BYTES;

        // When partitions advance together, the first partition to reach its limit stops the others too. Double the
        // limits, so that most partitions have loaded enough for a whole fetch by then.
        let slack = if keeps_together { 2 } else { 1 };
        let partitions =
            self.partitions.iter().filter(|progress| progress.sequence == segment.sequence);
        for (want, progress) in wants.iter_mut().zip(partitions) {
            let room = (slack * progress.stock_bytes_max).saturating_sub(progress.stock.bytes);
            want.bytes_max = u32::try_from(room).unwrap_or(u32::MAX);
        }

        // Split the remaining bytes into reads of equal size. That avoids a tiny last read. Such a read would be
        // wasteful, because the block at the boundary between two reads has to be read twice.
        let bytes_max = self.bytes_left.div_ceil(self.bytes_left.div_ceil(bytes_max));
        self.running = Some(Running { sequence: segment.sequence, bytes_max, is_outdated: false });

        let barrier =
            self.barrier.map_or(0, |barrier| barrier.position_in(cx.segments, segment.sequence));
        let limits = Limits { bytes_max: bytes_max as u32, keeps_together, barrier };
        Some(NextBatchedRead { segment, wants, limits })
    }

    /// Returns the next segment, and the requested range for each partition in it.
    fn next_wants(
        &mut self,
        cx: &ReadContext<'_, '_>,
        read_ahead: &mut ReadAheadCache,
    ) -> Option<(ReadableSegment, Vec<Want>)> {
        // The loop repeats only if the cleaner or another load has moved all partitions out of the segment that was
        // just chosen.
        loop {
            // Take the lowest segment from `first_sequence` on. The subtraction wraps for older
            // segments, so they come last.
            let sequences = self.partitions.iter().map(|progress| progress.sequence);
            let sequence =
                sequences.min_by_key(|sequence| sequence.wrapping_sub(self.first_sequence))?;

            let mut found_segment = None;
            let mut wants = Vec::new();
            self.partitions.retain_mut(|progress| {
                if progress.sequence != sequence {
                    return true;
                }
                let Some((segment, want)) = progress.advance(cx, read_ahead) else { return false };
                if segment.sequence == sequence {
                    found_segment = Some(segment);
                    wants.push(want);
                }
                true
            });
            if let Some(segment) = found_segment {
                return Some((segment, wants));
            }
        }
    }

    /// Stores the batched read's results in the read-ahead cache. Returns whether the load's readers should check the
    /// cache now.
    pub fn on_batched_read(
        &mut self,
        cx: &ReadContext<'_, '_>,
        read_ahead: &mut ReadAheadCache,
        read_result: BatchedReadResult,
    ) -> bool {
        let Running { sequence, bytes_max, is_outdated } =
            self.running.take().expect("a load has one batched read at a time");
        let BatchedReadResult { found, output, stop, request_count } = read_result;
        let bytes: usize = found.iter().map(|batches| batches.bytes as usize).sum();
        read_ahead.put(cx.io.now.monotonic, sequence, found, output);

        // If the batched read stopped at one of its limits, charge at least `bytes_max`, even if it found less. This
        // bounds the work of a load when its partitions have little data in the segment.
        let counted_bytes = if stop == Stop::Full { bytes.max(bytes_max) } else { bytes };
        self.bytes_left = self.bytes_left.saturating_sub(counted_bytes);

        // `Exhausted` means that the batched read stopped before reaching its own limit. So each partition that still
        // has data in this segment is either full or blocked by a full partition, and is removed from the load. This
        // reasoning does not apply if a later fetch has replaced the partitions in the meantime (`is_outdated`).
        let mut is_segment_done = false;
        if let Stop::Exhausted { barrier } = stop
            && !is_outdated
        {
            is_segment_done = true;
            self.barrier = Some(Barrier { sequence, position: barrier });
        }
        self.partitions.retain_mut(|progress| {
            if progress.sequence != sequence {
                return true;
            }
            let has_more = progress.advance(cx, read_ahead).is_some();
            has_more && !(is_segment_done && progress.sequence == sequence)
        });

        self.request_count += request_count;
        let wakes = stop == Stop::Full || self.request_count >= REQUESTS_PER_WAKE;
        if wakes {
            self.request_count = 0;
        }
        wakes
    }
}

impl Barrier {
    /// Returns the barrier's position relative to the start of the segment `sequence`, or 0 if the barrier is before
    /// that segment.
    fn position_in(self, segments: &Segments, sequence: u64) -> u64 {
        if sequence < self.sequence {
            return 0;
        }
        self.position.saturating_sub(bytes_between(segments, self.sequence, sequence))
    }
}

/// Chooses the segment at which a load begins. The choice is based on the first partition's segment, so that no
/// partition starves. The load begins up to `TOGETHER_BYTES` before that segment, which lets slightly lagging
/// partitions catch up. Those partitions would otherwise need the same blocks again shortly afterward.
fn first_sequence(segments: &Segments, partitions: &[PartitionProgress]) -> u64 {
    let Some(chosen) = partitions.first().map(|progress| progress.sequence) else { return 0 };
    let mut first = chosen;
    let mut distance = 0;
    for sealed in segments.sealed().iter().rev().skip_while(|sealed| sealed.sequence >= chosen) {
        if distance >= TOGETHER_BYTES {
            break;
        }
        first = sealed.sequence;
        distance += sealed.write_groups_end;
    }
    first
}

/// Bytes of the lane from the start of one segment to the start of a later one.
fn bytes_between(segments: &Segments, first: u64, later: u64) -> u64 {
    let between =
        segments.sealed().iter().filter(|sealed| (first..later).contains(&sealed.sequence));
    between.map(|sealed| sealed.write_groups_end).sum()
}
