//! Builds a batch record by record, in a buffer that is reused.

use super::header::{
    BATCH_HEADER_BYTES, BatchFlags, BatchHeader, Compression, RECORDS_PER_BATCH_MAX,
    is_producer_in_range,
};
use super::record::NewRecord;
use crate::ids::ProducerId;

/// A batch under construction.
///
/// ```
/// use corelog_protocol::batch::{BatchBuilder, BatchView, NewRecord};
///
/// let mut builder = BatchBuilder::new(64 << 10, 1000);
/// builder.push(&NewRecord { timestamp: 7, value: Some(b"hello"), ..NewRecord::default() })?;
/// let bytes = builder.finish();
/// let record = BatchView::parse(bytes)?.records().next().unwrap()?;
/// assert_eq!(record.value, Some(&b"hello"[..]));
/// builder.clear();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    /// Space for the header, followed by the records.
    buffer: Vec<u8>,
    bytes_max: usize,
    records_max: u32,
    /// The field `offsets` is set when the batch is finished.
    header: BatchHeader,
}

/// Why a record was not added. The batch is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum PushError {
    /// The batch is full: send it, then push the record again.
    #[error("the batch is full")]
    Full,
    /// The record does not fit into any batch of this size.
    #[error("a batch with this record has {bytes} bytes, above {bytes_max}")]
    TooLarge { bytes: usize, bytes_max: usize },
    /// The record's delta from the batch's first timestamp overflows 64 bits. Send the batch, then push the record
    /// again.
    #[error("timestamps too far apart for one batch")]
    TimestampSpread,
}

impl BatchBuilder {
    /// Creates a builder for batches of at most `bytes_max` bytes, header included, and at most `records_max` records.
    /// The buffer grows as needed and never shrinks.
    ///
    /// # Panics
    /// If `bytes_max` is too small for a record or is above 1 GiB, or `records_max` is 0 or above
    /// [`RECORDS_PER_BATCH_MAX`].
    #[must_use]
    pub fn new(bytes_max: usize, records_max: u32) -> Self {
        assert!(bytes_max > BATCH_HEADER_BYTES);
        assert!(bytes_max <= 1 << 30);
        assert!(records_max > 0);
        assert!(records_max <= RECORDS_PER_BATCH_MAX);
        Self {
            buffer: vec![0; BATCH_HEADER_BYTES],
            bytes_max,
            records_max,
            header: BatchHeader::BLANK,
        }
    }

    /// Sets the batch's producer, and the sequence number of the batch's first record. [`clear`](Self::clear) removes
    /// the producer.
    ///
    /// # Panics
    /// If the id, epoch or sequence exceeds its maximum: see [`BatchHeader`].
    pub fn set_producer(&mut self, id: ProducerId, epoch: u16, base_sequence: u32) {
        assert!(is_producer_in_range(id, epoch, base_sequence));
        self.header.producer_id = id;
        self.header.producer_epoch = epoch;
        self.header.base_sequence = base_sequence;
    }

    /// Marks the batch as part of its producer's transaction. [`Self::clear`] undoes that.
    pub fn set_transactional(&mut self) {
        self.header.flags = BatchFlags::TRANSACTIONAL;
    }

    /// Adds a record. After an error the batch is unchanged.
    pub fn push(&mut self, record: &NewRecord<'_>) -> Result<(), PushError> {
        let first = self.header.record_count == 0;
        let base_timestamp = if first { record.timestamp } else { self.header.base_timestamp };
        let Some(delta) = record.timestamp.checked_sub(base_timestamp) else {
            return Err(PushError::TimestampSpread);
        };
        let offset_delta = self.header.record_count;
        let (inner, bytes) = record.encoded_bytes(delta, offset_delta);
        if offset_delta == self.records_max || self.buffer.len() + bytes > self.bytes_max {
            // Check whether the record would fit into an empty batch, where its timestamp and offset deltas are 0 and
            // take the least space.
            let alone = BATCH_HEADER_BYTES + record.encoded_bytes(0, 0).1;
            if alone > self.bytes_max {
                return Err(PushError::TooLarge { bytes: alone, bytes_max: self.bytes_max });
            }
            return Err(PushError::Full);
        }
        let before = self.buffer.len();
        record.put(&mut self.buffer, inner, delta, offset_delta);
        assert!(self.buffer.len() == before + bytes);
        self.header.base_timestamp = base_timestamp;
        self.header.max_timestamp =
            if first { record.timestamp } else { self.header.max_timestamp.max(record.timestamp) };
        self.header.record_count += 1;
        Ok(())
    }

    /// Number of records so far.
    #[must_use]
    pub const fn record_count(&self) -> u32 {
        self.header.record_count
    }

    /// Whether the batch has no record yet.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.header.record_count == 0
    }

    /// Current length of the batch, header included.
    #[must_use]
    pub const fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Writes the header and returns the batch. More records may be added afterwards, and the batch finished again.
    /// [`clear`](Self::clear) starts a new one.
    ///
    /// # Panics
    /// If there is no record: a batch cannot be empty.
    pub fn finish(&mut self) -> &[u8] {
        assert!(self.header.record_count > 0, "an empty batch does not exist");
        self.header.offsets = self.header.record_count;
        self.header.seal(Compression::None, &mut self.buffer);
        &self.buffer
    }

    /// Finishes the batch and returns its buffer, so that the caller can queue it for sending. The builder is reset and
    /// uses `spare` as its new buffer, discarding the contents of `spare`.
    pub fn take(&mut self, spare: Vec<u8>) -> Vec<u8> {
        self.finish();
        let batch = std::mem::replace(&mut self.buffer, spare);
        self.clear();
        batch
    }

    /// Starts a new batch in the same buffer, without a producer.
    pub fn clear(&mut self) {
        self.buffer.clear();
        self.buffer.resize(BATCH_HEADER_BYTES, 0);
        self.header = BatchHeader::BLANK;
    }
}
