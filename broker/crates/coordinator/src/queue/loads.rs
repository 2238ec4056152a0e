//! The records for which the window has reserved room, and whose contents are still in the log.
//!
//! They are read in the order of the log, not by their due times. So one read serves all of them
//! that share a batch, and neighbors share the pages of the log's index. Only a read from the
//! bucket takes so long that it begins with the most urgent record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::ids::Offset;

use super::due::Rank;
use super::due_index::Indexed;
use super::{READ_BYTES_MAX, WantedRead};

/// A read goes on to the next wanted record if no more than this lies between them. A read of its
/// own would begin about as far in front of that record, at a point of the log's index.
const GAP_BYTES_MAX: usize = 32 << 10;

/// The same for records whose places are known. A read of its own would waste about one block.
const EXTENT_GAP_BYTES_MAX: usize = 4 << 10;

/// A queue makes one read at a time. More records than this would take seconds if each had its own
/// read, and would come late. So their reads bridge the wider gaps too.
const EXACT_READS_MAX: usize = 8_192;

#[derive(Debug, Default)]
pub struct Loads {
    wanted: BTreeMap<Offset, Indexed>,
    ranks: BTreeSet<Rank>,
    /// The offset of the latest read. The records below it wait until those above it are loaded.
    position: Offset,
}

impl Loads {
    pub fn insert(&mut self, record: Indexed) {
        self.wanted.insert(record.rank.offset, record);
        self.ranks.insert(record.rank);
    }

    pub fn get(&self, offset: Offset) -> Option<Indexed> {
        self.wanted.get(&offset).copied()
    }

    pub fn first_in(&self, offsets: Range<Offset>) -> Option<Offset> {
        self.wanted.range(offsets).next().map(|(offset, _)| *offset)
    }

    /// `disk_start`: only the bucket has the offsets below it.
    pub fn next_read(&mut self, disk_start: Offset) -> Option<WantedRead> {
        let ahead = self.first_from(self.position.max(disk_start));
        let on_disk = ahead.or_else(|| self.first_from(disk_start)).map(|record| record.rank);
        let from = on_disk.or(self.ranks.first().copied())?.offset;
        self.position = from;

        let mut end = from;
        let mut bytes = 0;
        for (offset, record) in self.wanted.range(from..) {
            // The records in a gap are taken to be as large as the one behind it.
            let gap_bytes = record.bytes.saturating_mul((offset.0 - end.0) as usize);
            if gap_bytes > GAP_BYTES_MAX || bytes >= READ_BYTES_MAX {
                break;
            }
            bytes += gap_bytes + record.bytes;
            end = offset.next();
        }
        Some(WantedRead { from, bytes, extent: self.extent_from(from) })
    }

    /// The positions in a segment of this record, and of the wanted ones that follow closely.
    fn extent_from(&self, from: Offset) -> Option<Range<u32>> {
        let is_crowded = self.wanted.len() > EXACT_READS_MAX;
        let gap_bytes_max = if is_crowded { GAP_BYTES_MAX } else { EXTENT_GAP_BYTES_MAX };

        let mut places = self.wanted.range(from..).map_while(|(_, record)| record.place);
        let mut extent = places.next()?.positions();
        for next in places.map(|place| place.positions()) {
            let gap_bytes = next.start.checked_sub(extent.end);
            let is_near = gap_bytes.is_some_and(|bytes| bytes as usize <= gap_bytes_max);
            if !is_near || extent.len() >= READ_BYTES_MAX {
                break;
            }
            extent.end = next.end;
        }
        Some(extent)
    }

    pub fn first_from(&self, offset: Offset) -> Option<Indexed> {
        self.wanted.range(offset..).next().map(|(_, record)| *record)
    }

    /// Lets the next read of this record take its whole batch.
    pub fn forget_place(&mut self, offset: Offset) {
        if let Some(record) = self.wanted.get_mut(&offset) {
            record.place = None;
        }
    }

    pub fn remove(&mut self, offset: Offset) -> Option<Indexed> {
        let record = self.wanted.remove(&offset)?;
        self.ranks.remove(&record.rank);
        if self.wanted.is_empty() {
            self.position = Offset(0);
        }
        Some(record)
    }
}
