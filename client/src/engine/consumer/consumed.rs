//! Owned records. Each holds a reference to its batch's buffer, so it can be kept and sent to another thread. Nothing
//! is copied; keys and values are decoded on access.

use std::fmt;
use std::sync::Arc;

use corelog_protocol::batch::{BatchView, Headers, RecordCursor};
use corelog_protocol::ids::Offset;

use super::accept::{FetchedBatch, FetchedRecord};

/// A record that was read. Cheap to clone. The record keeps its whole batch in memory, and a batch can be a few hundred
/// KiB. Copy the key and value if you need them for a long time.
#[derive(Clone)]
pub struct ConsumedRecord {
    batch: Arc<FetchedBatch>,
    /// Start of the record in its batch.
    cursor: RecordCursor,
    offset: Offset,
}

/// Iterator over the records of a batch.
#[derive(Clone, Debug)]
pub struct BatchRecords {
    batch: Arc<FetchedBatch>,
    next: RecordCursor,
    offset: Offset,
    remaining: usize,
}

impl ConsumedRecord {
    /// Topic that the record was read from.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.batch.topic
    }

    /// Partition that the record was read from.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.batch.partition
    }

    /// Offset in the partition. To continue after this record, seek to the next offset.
    #[must_use]
    pub const fn offset(&self) -> Offset {
        self.offset
    }

    /// Timestamp set by the producer, ms since the Unix epoch.
    #[must_use]
    pub fn timestamp_ms(&self) -> i64 {
        self.get().timestamp_ms
    }

    /// Append time at the leader, in ms since the Unix epoch.
    #[must_use]
    pub fn append_time_ms(&self) -> i64 {
        self.batch.append_time_ms
    }

    /// The key. `None` if the record has no key, which differs from an empty key.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.get().key
    }

    /// The value. `None` is a tombstone, which differs from an empty value.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        self.get().value
    }

    /// Headers in the order in which the producer set them.
    #[must_use]
    pub fn headers(&self) -> Headers<'_> {
        self.get().headers
    }

    /// Value of the last header with this name, if it is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.headers().filter(|header| header.name == name).last()?.value?).ok()
    }

    /// All fields, borrowed.
    #[must_use]
    pub fn get(&self) -> FetchedRecord<'_> {
        // The batch was validated when it was fetched or decompressed, so the record exists.
        let view = BatchView::check_header(self.batch.as_bytes());
        let record = view.and_then(|view| view.next_record(&mut self.cursor.clone()));
        record.ok().flatten().map_or_else(
            || FetchedRecord { offset: self.offset, ..FetchedRecord::default() },
            |record| FetchedRecord::new(self.offset, &record),
        )
    }
}

impl BatchRecords {
    /// Offset at which reading continues. After compaction the next record may have a higher offset.
    #[must_use]
    pub const fn offset(&self) -> Offset {
        self.offset
    }

    /// The batch, reduced to the records that the iterator has not returned yet.
    #[must_use]
    pub fn into_batch(self) -> FetchedBatch {
        let mut batch = Arc::unwrap_or_clone(self.batch);
        batch.first_offset = self.offset;
        batch
    }

    /// The batch that the records belong to.
    #[must_use]
    pub fn batch(&self) -> &FetchedBatch {
        &self.batch
    }
}

impl IntoIterator for FetchedBatch {
    type Item = ConsumedRecord;
    type IntoIter = BatchRecords;

    fn into_iter(self) -> BatchRecords {
        let remaining = self.record_count() as usize;
        let offset = if remaining == 0 { self.end_offset } else { self.first_offset };
        BatchRecords { batch: Arc::new(self), next: RecordCursor::default(), offset, remaining }
    }
}

impl Iterator for BatchRecords {
    type Item = ConsumedRecord;

    fn next(&mut self) -> Option<ConsumedRecord> {
        let view = BatchView::check_header(self.batch.as_bytes()).ok()?;
        loop {
            let cursor = self.next;
            let record = view.next_record(&mut self.next).ok().flatten()?;
            let offset = self.batch.base_offset.advance(record.offset_delta.into());
            if offset >= self.offset {
                self.remaining -= 1;
                self.offset =
                    if self.remaining == 0 { self.batch.end_offset } else { offset.next() };
                return Some(ConsumedRecord { batch: Arc::clone(&self.batch), cursor, offset });
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for BatchRecords {}

impl fmt::Debug for ConsumedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumedRecord")
            .field("topic", &self.topic())
            .field("partition", &self.partition())
            .field("offset", &self.offset)
            .finish_non_exhaustive()
    }
}
