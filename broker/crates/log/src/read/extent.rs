//! Reads an extent: a few bytes at a known position in a segment, such as one record of a large batch. None of the
//! log's checksums covers just these bytes, so the caller must verify them with a checksum of its own.

use std::ops::Range;

use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};

use super::locate::locate_want;
use super::{ReadContext, Reads};
use crate::state::partitions::Partition;
use crate::step::Read;
use crate::write::writer::Writer;

/// Where a batch's entry starts in its segment.
#[derive(Clone, Copy, Debug)]
pub struct BatchPosition {
    partition: PartitionId,
    base: Offset,
    position: u32,
}

impl BatchPosition {
    pub fn new(header: &EntryHeader, position: u64) -> Self {
        Self { partition: header.partition, base: header.base_offset, position: position as u32 }
    }
}

impl Reads {
    /// See [`crate::Log::position_of`].
    pub fn position_of(&self, writer: &Writer, partition: &Partition, base: Offset) -> Option<u32> {
        let cached = partition.cached.after(|entry| entry.base < base).next();
        if let Some(entry) = cached.filter(|entry| entry.base == base) {
            let (_, write_group_start) = writer.find(entry.write_group)?;
            return Some(write_group_start as u32 + entry.start);
        }

        // The batch is not in the tail cache, so its position is known only if the latest single-partition disk read
        // returned this batch.
        let key_of = |batch: &BatchPosition| (batch.partition, batch.base);
        let at = self.latest_positions.binary_search_by_key(&(partition.id, base), key_of).ok()?;
        Some(self.latest_positions[at].position)
    }

    /// See [`crate::Log::read_extent`].
    pub fn read_extent(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        partition: PartitionId,
        offset: Offset,
        positions: Range<u32>,
    ) -> Read {
        let Some(partition) = cx.partitions.get(partition) else { return Read::UnknownPartition };
        let Ok((segment, _)) = locate_want(cx, partition, offset, 0) else { return Read::Failed };

        // The cleaner may have shortened the segment since the reader learned the positions.
        if positions.is_empty() || u64::from(positions.end) > segment.end_position {
            return Read::Failed;
        }
        let Some(id) = self.admit(cx, segment) else { return Read::Busy };
        self.start_extent(cx, id, segment, positions);
        Read::Waiting(id)
    }
}
