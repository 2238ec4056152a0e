//! Finds a record by its timestamp: the first at or after a time, or the one with the highest timestamp.
//!
//! The search moves forward through the partition. It takes turns at two steps: the log's index skips records that
//! cannot match, then a read brings the next batches. Only a batch whose header promises a match is unpacked. Its match
//! may lie below the log start, so the search may take several rounds. `offsets.rs` runs the steps.

use corelog_base::io::memory::{Memory, Piece};
use corelog_log::{Lookup, Read, TimestampFilter};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchHeader, Compression};
use corelog_protocol::compression::{Codec, UNPACKED_BYTES_MAX};
use corelog_protocol::entry::{Entries, EntryHeader};
use corelog_protocol::ids::Offset;

/// Bytes of one read: the distance between two points of the log's index.
pub(super) const READ_BYTES: u32 = 64 << 10;

/// The next step of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SearchStep {
    Skip,
    Read,
    /// This replica cannot read the record at the offset. The shard finds out whether another one can.
    Corrupt(Offset),
    Done(Result<Option<FoundRecord>, ErrorCode>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FoundRecord {
    pub offset: Offset,
    /// `None`: the record is unreadable, and may match.
    pub timestamp: Option<i64>,
}

#[derive(Debug)]
pub(super) struct TimestampSearch {
    /// The records that are still to be searched.
    filter: TimestampFilter,
    /// The record with the highest timestamp so far.
    best: Option<FoundRecord>,
    step: SearchStep,
}

impl TimestampSearch {
    pub fn new(filter: TimestampFilter) -> Self {
        Self { filter, best: None, step: SearchStep::Skip }
    }

    pub fn filter(&self) -> &TimestampFilter {
        &self.filter
    }

    pub fn step(&self) -> SearchStep {
        match self.step {
            SearchStep::Skip | SearchStep::Read if self.filter.offsets.is_empty() => {
                SearchStep::Done(Ok(self.best))
            }
            step => step,
        }
    }

    /// Takes the answer of the index. While the log waits or is busy, the step stays the same.
    pub fn on_skipped(&mut self, lookup: Lookup) {
        self.step = match lookup {
            Lookup::Found(Some(located)) => {
                self.advance_to(located.offset);
                SearchStep::Read
            }
            Lookup::Found(None) => SearchStep::Done(Ok(self.best)),
            Lookup::Waiting(_) | Lookup::Busy => self.step,
            Lookup::UnknownPartition => SearchStep::Done(Err(ErrorCode::UnknownPartition)),
            Lookup::Failed => SearchStep::Done(Err(ErrorCode::StorageUnavailable)),
        };
    }

    /// Takes the answer to a read, like [`Self::on_skipped`]. Returns the bytes that it has looked at.
    pub fn on_read(
        &mut self,
        memory: &dyn Memory,
        codec: &mut Codec,
        read: Read,
        pieces: &[Piece],
    ) -> usize {
        let start = self.filter.offsets.start;
        self.step = match read {
            Read::Ready { .. } => return self.search_entries(memory, codec, pieces),
            Read::Waiting(_) | Read::Busy => self.step,
            Read::AtEnd => SearchStep::Done(Ok(self.best)),
            // Records were deleted during the search.
            Read::OutOfRange { log_start, .. } if log_start > start => {
                self.advance_to(log_start);
                SearchStep::Skip
            }
            Read::Corrupt { from, .. } => SearchStep::Corrupt(from),
            Read::MarkedLost { from, .. } => self.unreadable_at(from),
            Read::UnknownPartition => SearchStep::Done(Err(ErrorCode::UnknownPartition)),
            Read::OutOfRange { .. } | Read::Failed => {
                SearchStep::Done(Err(ErrorCode::StorageUnavailable))
            }
        };
        0
    }

    /// Ends a search that has met a corrupt record. `is_retriable`: a repair or another leader will soon serve the record.
    pub fn end_at_corruption(&mut self, is_retriable: bool) {
        if let SearchStep::Corrupt(offset) = self.step {
            self.step = match is_retriable {
                true => SearchStep::Done(Err(ErrorCode::NotLeader)),
                false => self.unreadable_at(offset),
            };
        }
    }

    /// Stops early after much decompression. The next round reads the remaining batches again.
    fn search_entries(
        &mut self,
        memory: &dyn Memory,
        codec: &mut Codec,
        pieces: &[Piece],
    ) -> usize {
        self.step = SearchStep::Skip;
        let mut bytes = 0;
        for entry in pieces.iter().flat_map(|piece| Entries::new(memory.piece(*piece))) {
            let Ok((header, body)) = entry else {
                self.step = self.unreadable_at(self.filter.offsets.start);
                break;
            };
            bytes += body.len() + self.search_batch(codec, &header, body);
            self.advance_to(header.next_offset());
            if self.step() != SearchStep::Skip || bytes > 2 * READ_BYTES as usize {
                break;
            }
        }
        bytes
    }

    /// Returns the bytes that it has decompressed.
    fn search_batch(&mut self, codec: &mut Codec, entry: &EntryHeader, body: &[u8]) -> usize {
        let first = entry.base_offset.max(self.filter.offsets.start);
        let header = BatchHeader::decode(body);
        let is_older = |header: BatchHeader| header.max_timestamp < self.filter.timestamp_min;
        if first >= self.filter.offsets.end || header.is_ok_and(is_older) {
            return 0;
        }
        let is_plain = header.is_ok_and(|header| header.compression == Compression::None);
        let unpacked = if is_plain { Ok(None) } else { codec.unpack(body).map(Some) };
        let searched = unpacked.and_then(|unpacked| {
            codec.visit(unpacked.as_deref().unwrap_or(body), |record| {
                let offset = Offset(entry.base_offset.0 + u64::from(record.offset_delta));
                self.on_record(offset, record.timestamp);
            })?;
            Ok(unpacked.map_or(0, |unpacked| unpacked.len()))
        });
        searched.unwrap_or_else(|_| {
            self.step = self.unreadable_at(first);
            // The fault may have shown only in the last byte.
            UNPACKED_BYTES_MAX
        })
    }

    fn on_record(&mut self, offset: Offset, timestamp: i64) {
        let is_match =
            self.filter.offsets.contains(&offset) && timestamp >= self.filter.timestamp_min;
        if !is_match || self.step != SearchStep::Skip {
            return;
        }
        self.best = Some(FoundRecord { offset, timestamp: Some(timestamp) });
        match timestamp.checked_add(1).filter(|_| self.filter.wants_highest) {
            Some(higher) => self.filter.timestamp_min = higher,
            None => self.step = SearchStep::Done(Ok(self.best)),
        }
    }

    fn advance_to(&mut self, offset: Offset) {
        self.filter.offsets.start = self.filter.offsets.start.max(offset);
    }

    /// The unreadable records may have the answer. A consumer that starts there skips nothing, and learns of the damage.
    fn unreadable_at(&self, offset: Offset) -> SearchStep {
        SearchStep::Done(match self.filter.wants_highest {
            true => Err(ErrorCode::RangeCorrupt),
            false => Ok(Some(FoundRecord { offset, timestamp: None })),
        })
    }
}
