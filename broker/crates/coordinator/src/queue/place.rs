//! The location of a delayed record in its segment. With this location, a queue can read the record alone instead of
//! its whole batch, which may be a thousand times as large.
//!
//! The location is only a hint, because batches move during cleaning and repairs. It includes a checksum that was
//! computed from a verified batch, so a reader can tell whether the record is still there.
//!
//! A compressed record has no such location. Reading it alone would need a second copy of the records, sorted by due time.

use std::num::NonZeroU32;
use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::batch::Record;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::message::{QueueHeader, QueueRecord};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// The record's position in its segment. It is never 0, because a segment begins with its header.
    position: NonZeroU32,
    len: u32,
    checksum: u32,
    /// The record's due time minus its timestamp. This is needed because the encoded timestamp is relative to the
    /// batch.
    age_when_due_ms: u32,
}

/// Unverified bytes of a segment.
#[derive(Debug)]
pub struct Extent {
    pub position: u32,
    pub bytes: Vec<u8>,
}

impl Place {
    /// Returns `None` unless the record's timestamp is within the 49 days before its due time.
    pub fn new(position: u32, encoded: &[u8], timestamp: i64, due: Wall) -> Option<Self> {
        Some(Self {
            position: NonZeroU32::new(position)?,
            len: encoded.len().try_into().ok()?,
            age_when_due_ms: due.0.checked_sub(timestamp)?.try_into().ok()?,
            checksum: crc32c(encoded),
        })
    }

    pub fn positions(&self) -> Range<u32> {
        self.position.get()..self.position.get().saturating_add(self.len)
    }

    /// Estimated heap bytes of the record. Most delayed records have one header.
    pub fn heap_bytes(&self) -> usize {
        QueueRecord::default().heap_bytes() + size_of::<QueueHeader>() + self.len as usize
    }

    /// Returns the record if the extent contains it unchanged.
    pub fn find<'a>(&self, extent: &'a Extent, due: Wall) -> Option<Record<'a>> {
        let start = self.position.get().checked_sub(extent.position)? as usize;
        let encoded = extent.bytes.get(start..start + self.len as usize)?;
        if crc32c(encoded) != self.checksum {
            return None;
        }
        Record::decode(encoded, due.0 - i64::from(self.age_when_due_ms)).ok()
    }
}
