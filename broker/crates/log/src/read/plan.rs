//! The planner: turns the index points of some partitions into the parts of one segment that a read needs (I23).
//! Pure arithmetic.
//!
//! ```text
//! file      │ a . . │ . . . │ . b a │ b . . │ . . . │ . a . │       a and b are wanted
//! runs        ─                 ───────                 ─
//! blocks    ─────────       ─────────────────       ─────────
//! ```
//! Points are taken in the order of the file. So the partitions of a reader advance together, and its next read does not
//! need the same blocks again. If their batches are small, a partition that is full therefore raises a *barrier*: the other
//! partitions near it wait too.
//!
//! An index *point* locates some batches of one partition that lie close together. A partition is
//! *full* when its next point would exceed the `bytes_max` of its want.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::block_start;
use crate::format::blocks;
use crate::format::pages::Points;

/// A plan takes no further point once it has this many bytes of the file. That bounds the time of one read.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// A full partition stops only the partitions within this distance. So a lagging partition does not
/// stop a whole fetch.
pub const TOGETHER_BYTES: u64 = 32 << 20;

/// The batches that a read wants of one partition, in one segment.
#[derive(Clone, Debug)]
pub struct Want {
    pub partition: PartitionId,
    /// The offset that the reader has named. Compaction has removed those from here up to `offsets`.
    pub asked: Offset,
    pub offsets: Range<Offset>,
    /// Offsets below this one may have been removed.
    pub compacted_end: Offset,
    pub bytes_max: u32,
    /// Stored bytes of the partition in the segment, and their average per offset.
    pub part_bytes: u64,
    pub offset_bytes: u64,
    /// Index points of the partition in the segment.
    pub point_count: u32,
}

/// The limits of a whole plan.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Wanted bytes, by the plan's estimate.
    pub bytes_max: u32,
    /// Whether a full partition raises a barrier.
    pub keeps_together: bool,
    /// Position of a barrier from an earlier segment, or 0.
    pub barrier: u64,
}

/// Why a plan takes no further point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Stop {
    /// The plan has reached its limit of wanted bytes, or of file bytes.
    #[default]
    Full,
    /// Each partition has ended, is full, or waits at a barrier. `barrier` is the position of the last one, or 0.
    Exhausted { barrier: u64 },
}

/// Consecutive entries of the file, among which are wanted ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    pub bytes: Range<u64>,
    pub first_lsn: Lsn,
    /// Partition of the last entry, if the index knows it.
    pub last: Option<PartitionId>,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// In the order of the file, without overlaps.
    pub runs: VecDeque<Run>,
    /// For each want: the runs have all its batches below this offset. `None`: its turn has not come.
    pub ends: Vec<Option<Offset>>,
    /// Estimate of the wanted bytes in the runs: of each want, and of all.
    pub bytes_by_want: Vec<u64>,
    pub wanted_bytes: u64,
    pub stop: Stop,
}

/// The next point of a want.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Next {
    position: u32,
    want: usize,
    point: usize,
}

impl Limits {
    /// Returns the limits for a read of a single partition.
    pub fn of(bytes_max: u32) -> Self {
        Self { bytes_max, keeps_together: false, barrier: 0 }
    }
}

impl Want {
    /// Estimates the stored bytes of these offsets.
    pub fn bytes_of(&self, offsets: &Range<Offset>) -> u64 {
        let count = offsets.end.0.saturating_sub(offsets.start.0);
        count.saturating_mul(self.offset_bytes).min(self.part_bytes)
    }
}

impl Plan {
    /// `points` has a page for each want. The file is readable below `file_end`.
    pub fn new(wants: &[Want], points: &[Points<'_>], limits: Limits, file_end: u64) -> Self {
        let Limits { bytes_max, keeps_together, mut barrier } = limits;
        let mut plan = Self { bytes_by_want: vec![0; wants.len()], ..Self::default() };
        let mut queue = BinaryHeap::with_capacity(wants.len());
        for (at, (want, points)) in wants.iter().zip(points).enumerate() {
            let first = points.last_reached(|point| point.offset <= want.offsets.start.0);
            let next = first.and_then(|point| {
                Some(Next { position: points.get(point)?.position, want: at, point })
            });
            // A want without a point has had its turn, and gets nothing.
            plan.ends.push(next.is_none().then_some(want.offsets.start));
            queue.extend(next.map(Reverse));
        }

        let mut file_bytes = 0;
        while let Some(Reverse(next)) = queue.pop() {
            // The partition waits at the barrier. Its next point is not queued, so it gets nothing
            // more in this plan.
            if u64::from(next.position) < barrier {
                continue;
            }
            let want = &wants[next.want];
            let Some(point) = points[next.want].get(next.point) else { continue };
            let following = points[next.want].get(next.point + 1);
            let end_offset = following.map_or(want.offsets.end, |following| {
                want.offsets.end.min(Offset(following.offset))
            });

            let start = u64::from(point.position);
            let end = point.end();
            // The sieve checks that a run ends with an entry of this partition. That is unknown if
            // the point reaches beyond the readable part of the file.
            let last = (end <= file_end).then_some(want.partition);

            let offsets = want.offsets.start.max(Offset(point.offset))..end_offset;
            // Estimate the wanted bytes of this point. The length of a point with a single offset
            // is exact, and other points count with the partition's average per offset.
            let bytes = if point.offset < offsets.start.0 && offsets.start < want.compacted_end {
                // Compaction may have removed the rest of this point, so the next one is needed too.
                0
            } else if end_offset.0.saturating_sub(point.offset) == 1 {
                point.length.into()
            } else {
                want.bytes_of(&offsets).min(end.saturating_sub(start))
            };

            // A point that does not fit is left to the next read, so that no block is read in vain.
            if plan.wanted_bytes > 0 && plan.wanted_bytes + bytes > bytes_max.into()
                || file_bytes >= FILE_BYTES_MAX
            {
                return Self { stop: Stop::Full, ..plan };
            }
            let planned_bytes = &mut plan.bytes_by_want[next.want];
            let overflows = *planned_bytes > 0 && *planned_bytes + bytes > want.bytes_max.into();
            if overflows || want.bytes_max == 0 {
                if keeps_together {
                    barrier = start + TOGETHER_BYTES;
                }
                continue;
            }

            *planned_bytes += bytes;
            plan.wanted_bytes += bytes;
            plan.ends[next.want] = Some(end_offset);
            file_bytes +=
                plan.add(Run { bytes: start..end.min(file_end), first_lsn: Lsn(point.lsn), last });

            if let Some(following) = following
                && end_offset < want.offsets.end
                && following.position > point.position
            {
                let position = following.position;
                queue.push(Reverse(Next { position, point: next.point + 1, ..next }));
            }
        }
        Self { stop: Stop::Exhausted { barrier }, ..plan }
    }

    /// Adds a run, or joins it to the previous one. Returns the bytes of the further blocks that it needs.
    fn add(&mut self, run: Run) -> u64 {
        let end = self.runs.back().map_or(0, |previous| previous.bytes.end);
        if run.bytes.is_empty() || run.bytes.end <= end {
            return 0;
        }

        let further_bytes = blocks(run.bytes.end) - blocks(end).max(block_start(run.bytes.start));
        match self.runs.back_mut() {
            Some(previous) if run.bytes.start <= end => {
                previous.bytes.end = run.bytes.end;
                previous.last = run.last;
            }
            _ => self.runs.push_back(run),
        }
        further_bytes
    }

    /// The blocks of the runs. Neighbors are merged, and no block is listed twice.
    pub fn blocks(&self) -> VecDeque<Range<u64>> {
        let mut merged = VecDeque::<Range<u64>>::new();
        for run in &self.runs {
            let next = block_start(run.bytes.start)..blocks(run.bytes.end);
            match merged.back_mut() {
                Some(previous) if next.start <= previous.end => previous.end = next.end,
                _ => merged.push_back(next),
            }
        }
        merged
    }
}
