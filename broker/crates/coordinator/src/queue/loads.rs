//! The records for which the window has reserved space but whose contents are still in the log.
//!
//! These records are read in log order instead of by due time, so that one read serves all the records in a batch, and
//! nearby records share pages of the log's index. Reads from the bucket are an exception: because they are slow, they
//! start with the most urgent record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::ids::Offset;

use super::due::Rank;
use super::due_index::Indexed;
use super::{READ_BYTES_MAX, WantedRead};

/// A read is extended to the next requested record if that record is at most this far away. This wastes little, because
/// a separate read would have to start at an index entry, and that entry precedes the record by about the same
/// distance.
const SKIP_BYTES_MAX: usize = 32 << 10;

/// The same limit as `SKIP_BYTES_MAX`, but for records whose exact position in the segment is known. It is smaller
/// because a separate read would waste only about one block.
const EXTENT_SKIP_BYTES_MAX: usize = 4 << 10;

/// With more than this many requested records, reads of exact positions also use the larger `SKIP_BYTES_MAX`. A queue
/// issues one read at a time, so reading so many records individually would take seconds and delay their delivery.
const EXACT_READS_MAX: usize = 8_192;

#[derive(Debug, Default)]
pub struct Loads {
    wanted: BTreeMap<Offset, Indexed>,
    ranks: BTreeSet<Rank>,
    /// The offset of the latest read. Reads sweep upward through the log, so requested records below this offset wait
    /// until the records above it are loaded.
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

    /// Returns the next read that is needed to load records. Offsets below `disk_start` exist only in the bucket.
    pub fn next_read(&mut self, disk_start: Offset) -> Option<WantedRead> {
        let ahead = self.first_from(self.position.max(disk_start));
        let on_disk = ahead.or_else(|| self.first_from(disk_start)).map(|record| record.rank);
        let from = on_disk.or(self.ranks.first().copied())?.offset;
        self.position = from;

        let mut end = from;
        let mut bytes = 0;
        for (offset, record) in self.wanted.range(from..) {
            // Assume that each skipped record is the same size as the next requested record.
            let skip_bytes = record.bytes.saturating_mul((offset.0 - end.0) as usize);
            if skip_bytes > SKIP_BYTES_MAX || bytes >= READ_BYTES_MAX {
                break;
            }
            bytes += skip_bytes + record.bytes;
            end = offset.next();
        }
        Some(WantedRead { from, bytes, extent: self.extent_from(from) })
    }

    /// The byte range in the segment that covers this record and any requested records that come shortly after it.
    fn extent_from(&self, from: Offset) -> Option<Range<u32>> {
        let is_crowded = self.wanted.len() > EXACT_READS_MAX;
        let skip_bytes_max = if is_crowded { SKIP_BYTES_MAX } else { EXTENT_SKIP_BYTES_MAX };

        let mut places = self.wanted.range(from..).map_while(|(_, record)| record.place);
        let mut extent = places.next()?.positions();
        for next in places.map(|place| place.positions()) {
            let skip_bytes = next.start.checked_sub(extent.end);
            let is_near = skip_bytes.is_some_and(|bytes| bytes as usize <= skip_bytes_max);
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

    /// Makes the next read of this record fetch its whole batch.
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
