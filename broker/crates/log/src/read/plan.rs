//! The planner: turns the index entries of some partitions into the parts of one segment that a read needs (I23). This
//! is pure computation.
//!
//! ```text
//! file      │ a . . │ . . . │ . b a │ b . . │ . . . │ . a . │       a and b are wanted
//! runs        ─                 ───────                 ─
//! blocks    ─────────       ─────────────────       ─────────
//! ```
//! Index entries are taken in file order, so that a reader's partitions advance together and its next read does not
//! need the same blocks again.
//!
//! A partition is full when its next index entry would exceed the `bytes_max` of its requested range. If the batches
//! are small and one partition is full, the plan also stops the partitions whose next batches are nearby in the file.
//! This too keeps the partitions together. A partition counts as nearby if its next batch is before a file position
//! called the barrier.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::block_start;
use crate::format::blocks;
use crate::format::pages::IndexEntries;

/// A plan takes no more index entries once it covers this many bytes of the file. This bounds the duration of one read.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The least average length of a dense plan's reads. Shorter ones would leave much of their buffers unused.
const DENSE_BYTES_MIN: u64 = 128 << 10;
/// Distance from a full partition's next batch to the barrier. Partitions that are further ahead keep reading, so that
/// one lagging partition does not stall a whole fetch.
pub const TOGETHER_BYTES: u64 = 32 << 20;

/// A requested range: the batches that a read wants from one partition in one segment.
#[derive(Clone, Debug)]
pub struct Want {
    pub partition: PartitionId,
    /// The offset that the reader asked for. If it is below `offsets.start`, compaction has removed the offsets in
    /// between.
    pub asked: Offset,
    pub offsets: Range<Offset>,
    /// Compaction may have removed offsets below this one.
    pub compacted_end: Offset,
    pub bytes_max: u32,
    /// The partition's stored bytes in the segment, in total and on average per offset.
    pub part_bytes: u64,
    pub offset_bytes: u64,
    /// Number of the partition's index entries in the segment.
    pub index_entry_count: u32,
}

/// The limits of a whole plan.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Limit on the wanted bytes, as estimated by the plan.
    pub bytes_max: u32,
    /// Whether a full partition sets a barrier, which stops the nearby partitions too.
    pub keeps_together: bool,
    /// Position of a barrier from an earlier segment, or 0.
    pub barrier: u64,
}

/// Why a plan stopped taking index entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Stop {
    /// The plan has reached its limit on wanted bytes or on file bytes.
    #[default]
    Full,
    /// Each partition has ended, is full, or is waiting at a barrier. `barrier` is the position of the last barrier, or
    /// 0.
    Exhausted { barrier: u64 },
}

/// Consecutive entries in the file, some of which are wanted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    pub bytes: Range<u64>,
    pub first_lsn: Lsn,
    /// Partition of the last entry, if the index knows it.
    pub last: Option<PartitionId>,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// The runs to read, in file order and without overlaps.
    pub runs: VecDeque<Run>,
    /// For each requested range, the end of the offsets that the runs cover. `None` if the plan stopped before it got
    /// to that range.
    pub ends: Vec<Option<Offset>>,
    /// Estimated wanted bytes in the runs, per requested range and in total.
    pub bytes_by_want: Vec<u64>,
    pub wanted_bytes: u64,
    pub stop: Stop,
}

/// The next index entry of a requested range.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Next {
    position: u32,
    want: usize,
    entry: usize,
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
    /// Plans a read. `entries` has one index page per requested range, and the file is readable below `file_end`.
    pub fn new(
        wants: &[Want],
        entries: &[IndexEntries<'_>],
        limits: Limits,
        file_end: u64,
    ) -> Self {
        let Limits { bytes_max, keeps_together, mut barrier } = limits;
        let mut plan = Self { bytes_by_want: vec![0; wants.len()], ..Self::default() };
        let mut queue = BinaryHeap::with_capacity(wants.len());
        for (at, (want, entries)) in wants.iter().zip(entries).enumerate() {
            let first = entries.last_reached(|entry| entry.offset <= want.offsets.start.0);
            let next = first.and_then(|entry| {
                Some(Next { position: entries.get(entry)?.position, want: at, entry })
            });
            // If a requested range has no index entry, mark the range as planned but empty. The range then shows up in
            // the result without batches, whereas a range that is left at `None` is omitted.
            plan.ends.push(next.is_none().then_some(want.offsets.start));
            queue.extend(next.map(Reverse));
        }

        let mut file_bytes = 0;
        while let Some(Reverse(next)) = queue.pop() {
            // The partition's next batch is before the barrier. Do not queue the partition's following index entry, so
            // that this plan reads nothing more for the partition.
            if u64::from(next.position) < barrier {
                continue;
            }
            let want = &wants[next.want];
            let Some(entry) = entries[next.want].get(next.entry) else {
                continue;
            };
            let following = entries[next.want].get(next.entry + 1);
            let end_offset = following.map_or(want.offsets.end, |following| {
                want.offsets.end.min(Offset(following.offset))
            });

            let start = u64::from(entry.position);
            let end = entry.end();
            // The batch filter checks that the run ends with an entry of this partition. If the index entry extends
            // beyond the readable part of the file, the run is cut short, and its last partition is unknown.
            let last = (end <= file_end).then_some(want.partition);

            let offsets = want.offsets.start.max(Offset(entry.offset))..end_offset;
            // Estimate the wanted bytes for this index entry. If it covers a single offset, its length is exact.
            // Otherwise use the partition's average size per offset.
            let bytes = if entry.offset < offsets.start.0 && offsets.start < want.compacted_end {
                // The read starts in the middle of this index entry, and compaction may have removed the batches
                // that remain in it. Count the index entry as empty, so that the next index entry is planned too.
                0
            } else if end_offset.0.saturating_sub(entry.offset) == 1 {
                entry.length.into()
            } else {
                want.bytes_of(&offsets).min(end.saturating_sub(start))
            };

            // An index entry that does not fit is left for the next read, so that no block is read needlessly.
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
                plan.add(Run { bytes: start..end.min(file_end), first_lsn: Lsn(entry.lsn), last });

            if let Some(following) = following
                && end_offset < want.offsets.end
                && following.position > entry.position
            {
                let position = following.position;
                queue.push(Reverse(Next { position, entry: next.entry + 1, ..next }));
            }
        }
        Self { stop: Stop::Exhausted { barrier }, ..plan }
    }

    /// Adds a run, or merges it with the previous one. Returns the size of the additional blocks that it needs.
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

    /// The blocks covered by the runs. Adjacent blocks are merged, and no block is listed twice.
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

    /// Whether the plan reads long stretches of the file, and wants at least seven eighths of their bytes.
    pub fn is_dense(&self) -> bool {
        let blocks = self.blocks();
        let file_bytes: u64 = blocks.iter().map(|range| range.end - range.start).sum();
        8 * self.wanted_bytes >= 7 * file_bytes
            && file_bytes >= blocks.len() as u64 * DENSE_BYTES_MIN
    }
}
