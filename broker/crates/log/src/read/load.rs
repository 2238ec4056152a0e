//! A *load* brings the next batches of one consumer from the disk to the shelf. It makes one gather after another, in the
//! order of the lane, and goes on after its fetch is answered. `loads.rs` decides on its size, and gives it turns.
//!
//! A *gather* reads one segment, with a *want* (a range of offsets) for each partition. The *shelf*
//! caches the batches, and a partition's *stock* is those from the consumer's next offset on. A
//! partition is *full* when its stock is at its limit. A *miss* is an offset that the fetch must
//! read by itself.

use corelog_protocol::ids::{Offset, PartitionId};

use super::gather::Gathered;
use super::place::{ReadableSegment, locate_want};
use super::plan::{Limits, Stop, TOGETHER_BYTES, Want};
use super::shelf::{Shelf, Stock};
use super::{ReadContext, is_only_on_disk};
use crate::step::{LoadId, Requester};
use crate::store::segments::Segments;

/// A point that is read alone wastes about one block. From this average size on, that is less than a tenth.
const LARGE_POINT_BYTES: u64 = 40 << 10;
/// Disk orders after which a load wakes its readers, although it has not brought much.
const ORDERS_PER_WAKE: usize = 32;

#[derive(Debug)]
pub struct Load {
    id: LoadId,
    requester: Requester,
    /// The partitions that need further batches. Sorted, each partition once.
    partitions: Vec<PartitionProgress>,
    /// Includes the bytes of the gather in flight.
    bytes_left: usize,
    /// The load goes from this segment to the newest one, and then turns to the older ones.
    first_sequence: u64,
    barrier: Option<Barrier>,
    running: Option<Running>,
    /// Disk orders since the readers were last woken.
    order_count: usize,
}

/// How far a partition is loaded.
#[derive(Debug)]
pub struct PartitionProgress {
    partition: PartitionId,
    stock: Stock,
    stock_bytes_max: usize,
    /// The segment with the batch behind the stock, when that was last looked up.
    sequence: u64,
}

/// The place in the lane in front of which partitions wait for a full one. It may lie beyond its segment.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    sequence: u64,
    position: u64,
}

/// The gather in flight.
#[derive(Clone, Copy, Debug)]
struct Running {
    sequence: u64,
    bytes_max: usize,
    /// A later fetch has replaced the partitions for which it was planned.
    is_outdated: bool,
}

pub struct NextGather {
    pub segment: ReadableSegment,
    pub wants: Vec<Want>,
    pub limits: Limits,
}

impl PartitionProgress {
    pub fn new(partition: PartitionId, stock: Stock, stock_bytes_max: usize) -> Self {
        Self { partition, stock, stock_bytes_max, sequence: 0 }
    }

    /// Moves behind the batches that the shelf has got, and finds the next one. `None` if no load can bring that.
    fn advance(
        &mut self,
        cx: &ReadContext<'_, '_>,
        shelf: &mut Shelf,
    ) -> Option<(ReadableSegment, Want)> {
        let Stock { end, bytes } = shelf.stock(self.partition, self.stock.end);
        self.stock = Stock { end, bytes: self.stock.bytes + bytes };

        let partition = cx.partitions.get(self.partition)?;
        if !is_only_on_disk(partition, end) || shelf.has_miss(self.partition, end) {
            return None;
        }
        let Ok((segment, mut want)) = locate_want(cx, partition, end, 0) else {
            shelf.add_miss(self.partition, end);
            return None;
        };

        // No fetch would look on the shelf for the batches of the tail cache.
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
    /// `partitions`: in the order in which the consumer needs them.
    pub fn new(
        cx: &ReadContext<'_, '_>,
        shelf: &mut Shelf,
        id: LoadId,
        mut partitions: Vec<PartitionProgress>,
        bytes: usize,
    ) -> Self {
        partitions.retain_mut(|progress| progress.advance(cx, shelf).is_some());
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
            order_count: 0,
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

    /// Whether both loads need the same batch next, and so are probably for the same consumer.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.partitions.iter().any(|other| self.end_of(other.partition) == Some(other.stock.end))
    }

    fn end_of(&self, partition: PartitionId) -> Option<Offset> {
        let at = self.partitions.binary_search_by_key(&partition, |progress| progress.partition);
        Some(self.partitions[at.ok()?].stock.end)
    }

    /// Goes on with the partitions of the consumer's latest fetch. Two loads would read the same blocks.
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

    /// Starts no further gather.
    pub fn stop(&mut self) {
        self.bytes_left = 0;
    }

    /// Returns a gather of at most `bytes_max`, which the caller must start. `None` if the load is complete.
    pub fn next_gather(
        &mut self,
        cx: &ReadContext<'_, '_>,
        shelf: &mut Shelf,
        bytes_max: usize,
    ) -> Option<NextGather> {
        if self.is_complete() {
            return None;
        }
        let (segment, mut wants) = self.next_wants(cx, shelf)?;

        let stored_bytes: u64 = wants.iter().map(|want| want.part_bytes).sum();
        let point_count: u64 = wants.iter().map(|want| u64::from(want.point_count)).sum();
        // An index *point* locates some neighboring batches of one partition. Small points share
        // their disk blocks with other partitions. The partitions then advance together, so that
        // those blocks are not read twice.
        let keeps_together = stored_bytes < point_count * LARGE_POINT_BYTES;

        // The first partition that reaches its limit stops its neighbors too. Doubling the limits
        // lets most of them load a whole fetch before that.
        let slack = if keeps_together { 2 } else { 1 };
        let partitions =
            self.partitions.iter().filter(|progress| progress.sequence == segment.sequence);
        for (want, progress) in wants.iter_mut().zip(partitions) {
            let room = (slack * progress.stock_bytes_max).saturating_sub(progress.stock.bytes);
            want.bytes_max = u32::try_from(room).unwrap_or(u32::MAX);
        }

        // Two gathers read the blocks between them twice. Equal sizes avoid a tiny last one.
        let bytes_max = self.bytes_left.div_ceil(self.bytes_left.div_ceil(bytes_max));
        self.running = Some(Running { sequence: segment.sequence, bytes_max, is_outdated: false });

        let barrier =
            self.barrier.map_or(0, |barrier| barrier.position_in(cx.segments, segment.sequence));
        let limits = Limits { bytes_max: bytes_max as u32, keeps_together, barrier };
        Some(NextGather { segment, wants, limits })
    }

    /// Returns the next segment, and a want for each partition in it.
    fn next_wants(
        &mut self,
        cx: &ReadContext<'_, '_>,
        shelf: &mut Shelf,
    ) -> Option<(ReadableSegment, Vec<Want>)> {
        // The loop repeats only if the cleaner or another load has moved all partitions out of that segment.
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
                let Some((segment, want)) = progress.advance(cx, shelf) else { return false };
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

    /// Puts the batches of the gather on the shelf. Returns whether the load's readers should look there now.
    pub fn on_gathered(
        &mut self,
        cx: &ReadContext<'_, '_>,
        shelf: &mut Shelf,
        gathered: Gathered,
    ) -> bool {
        let Running { sequence, bytes_max, is_outdated } =
            self.running.take().expect("a load has one gather at a time");
        let Gathered { found, output, stop, order_count } = gathered;
        let bytes: usize = found.iter().map(|batches| batches.bytes as usize).sum();
        shelf.put(cx.io.now.monotonic, sequence, found, output);

        // A full gather counts with its limit. That also bounds the work of a load for sparse partitions.
        let counted_bytes = if stop == Stop::Full { bytes.max(bytes_max) } else { bytes };
        self.bytes_left = self.bytes_left.saturating_sub(counted_bytes);

        // `Exhausted` means that the gather had room left. So the partitions that remain in its
        // segment are full, or wait for a full one, and leave the load. That does not hold if a
        // later fetch has replaced the partitions meanwhile (`is_outdated`).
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
            let has_more = progress.advance(cx, shelf).is_some();
            has_more && !(is_segment_done && progress.sequence == sequence)
        });

        self.order_count += order_count;
        let wakes = stop == Stop::Full || self.order_count >= ORDERS_PER_WAKE;
        if wakes {
            self.order_count = 0;
        }
        wakes
    }
}

impl Barrier {
    /// The same place, counted from the start of another segment. 0 if it does not reach into that segment.
    fn position_in(self, segments: &Segments, sequence: u64) -> u64 {
        if sequence < self.sequence {
            return 0;
        }
        self.position.saturating_sub(bytes_between(segments, self.sequence, sequence))
    }
}

/// The first partition chooses the segment, so none starves. But the partitions that are a little further behind catch up
/// first. Otherwise they would need the same blocks again, a little later.
fn first_sequence(segments: &Segments, partitions: &[PartitionProgress]) -> u64 {
    let Some(chosen) = partitions.first().map(|progress| progress.sequence) else { return 0 };
    let mut first = chosen;
    let mut distance = 0;
    for sealed in segments.sealed().iter().rev().skip_while(|sealed| sealed.sequence >= chosen) {
        if distance >= TOGETHER_BYTES {
            break;
        }
        first = sealed.sequence;
        distance += sealed.commits_end;
    }
    first
}

/// Bytes of the lane from the start of one segment to the start of a later one.
fn bytes_between(segments: &Segments, first: u64, later: u64) -> u64 {
    let between =
        segments.sealed().iter().filter(|sealed| (first..later).contains(&sealed.sequence));
    between.map(|sealed| sealed.commits_end).sum()
}
