//! Uses a segment's index to find the live batches, so that a rewrite can skip the rest of the segment.
//!
//! A `Stretch` is the range of a partition's offsets that one index entry covers. The index gives the LSN of its first
//! batch, but not of its last. So a stretch counts as open from its first LSN until the reader has seen its last
//! offset, and nothing can be skipped while any stretch is open.

use std::collections::BTreeMap;

use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, PartitionId};

use crate::format::footer::SegmentIndex;
use crate::state::partitions::Partitions;

#[derive(Debug)]
pub struct LiveMap {
    /// Stretches that the reader has not reached yet, in reverse order.
    ahead: Vec<Stretch>,
    /// The end offset of each open stretch.
    open: BTreeMap<PartitionId, u64>,
}

/// A partition's offsets from one index entry up to the next.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    first_lsn: Lsn,
    partition: PartitionId,
    end_offset: u64,
}

impl LiveMap {
    /// Collects the stretches that contain an unexpired offset.
    pub fn new(index: &SegmentIndex, partitions: &Partitions) -> Self {
        let mut ahead = Vec::new();
        for part in &index.partitions {
            let partition = PartitionId(part.partition);
            let index_entries = index.index_entries_of(part);
            let expired_end = partitions.get(partition).map_or(0, |known| known.expired_end());
            let ends =
                index_entries.iter().skip(1).map(|next| next.offset).chain([part.next_offset]);
            let live = index_entries.iter().zip(ends).filter(|(_, end)| *end > expired_end);
            ahead.extend(live.map(|(index_entry, end_offset)| Stretch {
                first_lsn: Lsn(index_entry.lsn),
                partition,
                end_offset,
            }));
        }
        ahead.sort_unstable_by_key(|stretch| std::cmp::Reverse(stretch.first_lsn));
        Self { ahead, open: BTreeMap::new() }
    }

    /// Called after the reader has processed the entry with this header.
    pub fn on_entry(&mut self, header: &EntryHeader) {
        // Open the stretches that begin at or before this entry. Then, if this batch contains the last offset of its
        // partition's open stretch, close that stretch.
        while let Some(stretch) = self.ahead.pop_if(|stretch| stretch.first_lsn < header.next_lsn())
        {
            self.open.insert(stretch.partition, stretch.end_offset);
        }
        let is_last = |end: &u64| header.next_offset().0 >= *end;
        if header.kind == EntryKind::Batch && self.open.get(&header.partition).is_some_and(is_last)
        {
            self.open.remove(&header.partition);
        }
    }

    /// Returns the LSN up to which the reader can skip without missing a live batch, or `None` while a stretch is open.
    pub fn next_live_lsn(&self) -> Option<Lsn> {
        let next = self.ahead.last().map_or(Lsn(u64::MAX), |stretch| stretch.first_lsn);
        self.open.is_empty().then_some(next)
    }
}
