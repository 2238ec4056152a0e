//! Finds a record by timestamp: either the first one at or after a given time, or the one with the highest timestamp.
//!
//! The search moves forward through the partition, alternating between two steps: the log's index skips records that
//! cannot match, and then a read fetches the next batches. A batch is unpacked only if its header indicates a match.
//! That match may be below the log start offset, so the search may take several iterations. `offsets.rs` runs the
//! steps.

use corelog_base::io::memory::Piece;
use corelog_base::limits::SLICE_WORK;
use corelog_log::{Lookup, Read, TimestampFilter};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchHeader, BatchView, Effort};
use corelog_protocol::compression::{Codec, PackFault};
use corelog_protocol::entry::{Entries, EntryHeader};
use corelog_protocol::ids::Offset;
use corelog_step::Cx;
use corelog_step::work::cost;

/// Size of one read in bytes, equal to the distance between two entries of the log's index.
pub(super) const READ_BYTES: u32 = 64 << 10;

/// The next step of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SearchStep {
    Skip,
    Read,
    /// This replica cannot read the record at this offset. The shard checks whether another replica can.
    Corrupt(Offset),
    Done(Result<Option<FoundRecord>, ErrorCode>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FoundRecord {
    pub offset: Offset,
    /// The record's timestamp. `None` if the record is unreadable, in which case the search cannot rule the record out.
    pub timestamp: Option<i64>,
}

/// A batch that is too costly to unpack within a step. The search continues on the helper thread with
/// [`TimestampSearch::search_batch`].
pub(super) struct CostlyBatch {
    pub entry: EntryHeader,
    pub body: Vec<u8>,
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

    /// Handles the result of an index lookup. The step does not change while the log is waiting or busy.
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

    /// Handles the result of a read. As in [`Self::on_skipped`], the step does not change while the log is waiting or
    /// busy.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        codec: &mut Codec,
        read: Read,
        pieces: &[Piece],
    ) -> Option<CostlyBatch> {
        let start = self.filter.offsets.start;
        self.step = match read {
            Read::Ready { .. } => return self.search_entries(cx, codec, pieces),
            Read::Waiting(_) | Read::Loading(_) | Read::Busy => self.step,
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
        None
    }

    /// Ends a search that hit a corrupt record. `is_retriable` means that a repair or another leader will soon make the
    /// record available.
    pub fn end_at_corruption(&mut self, is_retriable: bool) {
        if let SearchStep::Corrupt(offset) = self.step {
            self.step = match is_retriable {
                true => SearchStep::Done(Err(ErrorCode::NotLeader)),
                false => self.unreadable_at(offset),
            };
        }
    }

    /// Searches the batches that a read returned, for at most one time slice. The next iteration rereads the remaining
    /// batches.
    fn search_entries(
        &mut self,
        cx: &mut Cx<'_>,
        codec: &mut Codec,
        pieces: &[Piece],
    ) -> Option<CostlyBatch> {
        self.step = SearchStep::Skip;
        let stop_at = cx.work.total() + SLICE_WORK;
        for entry in pieces.iter().flat_map(|piece| Entries::new(cx.memory.piece(*piece))) {
            let Ok((entry, body)) = entry else {
                self.step = self.unreadable_at(self.filter.offsets.start);
                break;
            };

            let mut effort = cx.batch_effort();
            self.search_batch(codec, &entry, body, &mut effort);
            cx.work.add(cost::copy(body.len() as u64) + effort.spent());
            if effort.is_exhausted() {
                return Some(CostlyBatch { entry, body: body.to_vec() });
            }
            if self.step() != SearchStep::Skip || cx.work.total() >= stop_at {
                break;
            }
        }
        None
    }

    /// Searches a batch and advances past it. Changes nothing if the search exhausts the effort budget.
    pub fn search_batch(
        &mut self,
        codec: &mut Codec,
        entry: &EntryHeader,
        body: &[u8],
        effort: &mut Effort,
    ) {
        let first = entry.base_offset.max(self.filter.offsets.start);
        let is_older = |header: BatchHeader| header.max_timestamp < self.filter.timestamp_min;
        if first >= self.filter.offsets.end || BatchHeader::decode(body).is_ok_and(is_older) {
            return self.advance_to(entry.next_offset());
        }

        let searched = codec.open(body, effort).and_then(|plain| {
            let batch = BatchView::check_header(&plain).map_err(PackFault::Records)?;
            for record in batch.records().map_while(Result::ok) {
                let offset = entry.base_offset.advance(record.offset_delta.into());
                self.on_record(offset, record.timestamp);
            }
            Ok(())
        });
        if effort.is_exhausted() {
            return;
        }

        if searched.is_err() {
            self.step = self.unreadable_at(first);
        }
        self.advance_to(entry.next_offset());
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

    /// Ends the search at an unreadable record, because the unreadable records may contain the match. A consumer that
    /// starts at this offset skips nothing, and finds out about the damage.
    fn unreadable_at(&self, offset: Offset) -> SearchStep {
        SearchStep::Done(match self.filter.wants_highest {
            true => Err(ErrorCode::RangeCorrupt),
            false => Ok(Some(FoundRecord { offset, timestamp: None })),
        })
    }
}
