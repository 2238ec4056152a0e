//! Validates fetched data. Entries must be complete, have correct checksums and structure, belong to the requested
//! partition, be in offset order, and be committed. Anything else is a typed error.
//!
//! Compressed batches stay compressed until they are taken, so prefetched batches use exactly the budgeted memory.
//!
//! Transaction markers are hidden, which means that only their offsets are passed on. In read-committed mode, aborted
//! batches are hidden too.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use corelog_protocol::batch::{BatchHeader, BatchView, Compression, Headers, Record};
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind, entry_bytes};
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::FetchedPartition;

use crate::Error;
use crate::engine::Isolation;
use crate::engine::connection::request_table::FetchItem;
use crate::engine::step::ids::AssignmentId;

/// A validated batch. Cheap to clone, because all batches of a fetch share one buffer, which is freed when the last of
/// those batches is dropped.
///
/// After compaction, some or all offsets of a batch may have no record. Reading still continues at `end_offset`. The
/// offsets of transaction markers and aborted records have no record either. Those offsets extend the preceding batch,
/// or form a batch without records.
#[derive(Clone)]
pub struct FetchedBatch {
    /// The assignment that fetched the batch.
    pub assignment: AssignmentId,
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Zero-based partition number within the topic.
    pub partition: u32,
    /// The first requested offset. Earlier records in the batch are skipped.
    pub first_offset: Offset,
    /// The first offset that the batch covers.
    pub base_offset: Offset,
    /// Offset after the last one that the batch covers.
    pub end_offset: Offset,
    /// Leader epoch in which the batch was appended.
    pub epoch: Epoch,
    /// Append time at the leader, in ms since the Unix epoch.
    pub append_time_ms: i64,
    /// Compression in which the batch is stored.
    pub compression: Compression,
    /// Distinguishes this partition from the same-numbered partition of a recreated topic.
    pub(super) partition_id: PartitionId,
    buffer: Arc<Vec<u8>>,
    range: Range<usize>,
    is_packed: bool,
}

/// A fetched record, borrowed from its batch.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct FetchedRecord<'a> {
    /// Position of the record in its partition.
    pub offset: Offset,
    /// Timestamp set by the producer, ms since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, or None if the record has no key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` stands for null, which differs from an empty value.
    pub value: Option<&'a [u8]>,
    /// Headers, in the order in which the producer gave them.
    pub headers: Headers<'a>,
}

impl FetchedBatch {
    pub(crate) fn empty(
        item: &FetchItem,
        topic: &Arc<str>,
        partition: u32,
        buffer: &Arc<Vec<u8>>,
    ) -> Self {
        Self {
            assignment: item.assignment,
            partition_id: item.id,
            topic: Arc::clone(topic),
            partition,
            first_offset: Offset(0),
            base_offset: Offset(0),
            end_offset: Offset(0),
            epoch: Epoch(0),
            append_time_ms: 0,
            compression: Compression::None,
            buffer: Arc::clone(buffer),
            range: 0..0,
            is_packed: false,
        }
    }

    /// The uncompressed batch, as the producer built it. Empty if the batch covers only markers and aborted records.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.buffer.get(self.range.clone()).unwrap_or_default()
    }

    /// Whether the batch covers only markers and aborted records.
    pub(crate) fn is_hidden(&self) -> bool {
        self.range.is_empty()
    }

    /// Drops the records and the reference to the buffer, and keeps the offsets.
    fn hide(self) -> Self {
        Self { buffer: Arc::default(), range: 0..0, is_packed: false, ..self }
    }

    /// Bytes counted in the consumer's fetch budget.
    pub(crate) fn bytes(&self) -> usize {
        self.range.len()
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.is_packed
    }

    /// Whether both batches are the same part of the same fetch. One of the batches may have been extended by markers
    /// since it was cloned.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.buffer, &other.buffer)
            && self.range == other.range
            && self.end_offset == other.end_offset
    }

    /// Decompresses the batch into its own buffer, if it is compressed.
    pub(crate) fn unpack(mut self, codec: &mut Codec) -> Result<Self, Error> {
        if self.is_packed {
            let (first, end) = (self.first_offset, self.end_offset);
            let plain = codec.unpack(self.as_bytes());
            let plain = plain.map_err(|fault| Error::Unpack { first, end, fault })?;
            self.range = 0..plain.len();
            self.buffer = Arc::new(plain);
            self.is_packed = false;
        }
        Ok(self)
    }

    /// Number of records from [`first_offset`](Self::first_offset) on.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        let Ok(view) = BatchView::check_header(self.as_bytes()) else { return 0 };
        let header = view.header();
        let is_dense = header.record_count == header.offsets;
        // Only the engine's counters see a batch that is still compressed. An upper bound is enough for those counters.
        if is_dense || self.first_offset == self.base_offset || self.is_packed {
            let skipped = self.first_offset.0.saturating_sub(self.base_offset.0);
            let offsets = u64::from(header.offsets).saturating_sub(skipped);
            return u64::from(header.record_count).min(offsets);
        }
        self.records().count() as u64
    }

    /// Records from [`first_offset`](Self::first_offset) on, without copying.
    pub fn records(&self) -> impl Iterator<Item = FetchedRecord<'_>> {
        // The batch was validated when it was fetched or decompressed, so neither creating the view nor decoding a
        // record can fail here.
        let records = BatchView::check_header(self.as_bytes()).ok().map(|view| view.records());
        let (base, first) = (self.base_offset, self.first_offset);
        records
            .into_iter()
            .flatten()
            .map_while(Result::ok)
            .map(move |record| {
                FetchedRecord::new(base.advance(u64::from(record.offset_delta)), &record)
            })
            .skip_while(move |record| record.offset < first)
    }
}

impl<'a> FetchedRecord<'a> {
    pub(crate) fn new(offset: Offset, record: &Record<'a>) -> Self {
        Self {
            offset,
            timestamp_ms: record.timestamp,
            key: record.key,
            value: record.value,
            headers: record.headers(),
        }
    }
}

impl fmt::Debug for FetchedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FetchedBatch")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("offsets", &(self.first_offset..self.end_offset))
            .field("bytes", &self.range.len())
            .finish_non_exhaustive()
    }
}

/// Whether a consumer must not see the records of the batch at `base`.
fn must_hide(
    header: &BatchHeader,
    base: Offset,
    fetched: &FetchedPartition,
    isolation: Isolation,
) -> bool {
    let may_be_aborted = isolation == Isolation::ReadCommitted && header.flags.is_transactional();
    header.flags.is_control()
        || may_be_aborted
            && fetched.aborted.iter().any(|range| range.contains(header.producer_id, base))
}

/// Validates the entries in `range` of the template's buffer. Starting at offset `next`, passes each batch to `keep`
/// and advances `next`. If a batch is invalid, `keep` has already received the valid batches before it.
pub(crate) fn accept_entries(
    template: &mut FetchedBatch,
    isolation: Isolation,
    next: &mut Offset,
    fetched: &FetchedPartition,
    range: Range<usize>,
    mut keep: impl FnMut(FetchedBatch),
) -> Result<(), Error> {
    let buffer = Arc::clone(&template.buffer);
    let mut at = range.start;
    let mut is_first = true;
    while at < range.end {
        let expected = *next;
        let corrupt = |reason| Error::CorruptEntry { expected, reason };
        let bytes = buffer.get(at..range.end).ok_or(corrupt("cut short"))?;
        let header = EntryHeader::decode(bytes).map_err(|_| corrupt("header"))?;
        if header.kind != EntryKind::Batch {
            return Err(corrupt("not a batch"));
        }
        if header.partition != fetched.partition {
            return Err(corrupt("of another partition"));
        }
        let body = at + ENTRY_HEADER_BYTES..at + ENTRY_HEADER_BYTES + header.body_len as usize;
        let end = at + entry_bytes(header.body_len as usize);
        if end > range.end {
            return Err(corrupt("cut short"));
        }
        let view = buffer
            .get(body.clone())
            .and_then(|batch| BatchView::parse_stored(batch).ok())
            .ok_or(corrupt("batch"))?;
        if view.stored_crc() != header.body_crc {
            return Err(corrupt("body of another header"));
        }
        if view.header().offsets != header.offsets {
            return Err(corrupt("number of offsets"));
        }
        let base = header.base_offset;
        let count = u64::from(header.offsets);
        let Some(after) = base.0.checked_add(count).map(Offset) else {
            return Err(corrupt("offset overflow"));
        };
        // The first entry may begin before the requested offset. Compaction may also leave a hole in the offsets before
        // any entry.
        let follows = *next < after && (is_first || *next <= base);
        if !follows {
            return Err(Error::NotDense { expected: *next, found: base });
        }
        if after > isolation.end(fetched.stable_end, fetched.committed_end) {
            return Err(corrupt("not committed"));
        }
        let batch = FetchedBatch {
            first_offset: base.max(*next),
            base_offset: base,
            end_offset: after,
            epoch: header.epoch,
            append_time_ms: header.append_time,
            compression: view.header().compression,
            is_packed: view.header().compression != Compression::None,
            range: body,
            ..template.clone()
        };
        let is_hidden = must_hide(view.header(), base, fetched, isolation);
        keep(if is_hidden { batch.hide() } else { batch });
        *next = after;
        at = end;
        is_first = false;
    }
    Ok(())
}
