//! Checks the records of a producer's batch incrementally, because a shard processes at most 64 KiB per step.

use super::effort::Effort;
use super::error::{BatchError, RecordFault};
use super::header::{BatchHeader, Compression};
use super::record::{Header, Record};
use super::view::BatchView;
use crate::message::queue_headers::{DELAY_MS, NOT_BEFORE_MS, millis};

/// Progress of a check. Borrows nothing, so it can be kept between two steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordCheck {
    /// Position of the next record in the record bytes.
    position: usize,
    index: u32,
    max_timestamp: i64,
}

impl RecordCheck {
    /// Starts at the first record. A compressed batch cannot be checked.
    pub fn new(batch: &BatchView<'_>) -> Result<Self, BatchError> {
        batch.header().check_produced()?;
        match batch.header().compression {
            Compression::None => Ok(Self { position: 0, index: 0, max_timestamp: i64::MIN }),
            compression => Err(BatchError::Compressed { compression }),
        }
    }

    /// Continues checking the same batch. Checks at least one record, and stops once `bytes_max` bytes have been
    /// checked. Returns true when all records have been checked and are valid.
    pub fn advance(&mut self, batch: &BatchView<'_>, bytes_max: usize) -> Result<bool, BatchError> {
        let header = batch.header();
        let all = batch.record_bytes();
        let stop = self.position.saturating_add(bytes_max);
        let mut rest = all.get(self.position..).unwrap_or_default();
        while self.index < header.record_count {
            let record = take_produced(&mut rest, header, self.index, |_| true)?;
            self.max_timestamp = self.max_timestamp.max(record.timestamp);
            self.index += 1;
            self.position = all.len() - rest.len();
            if self.position >= stop {
                break;
            }
        }
        if self.index < header.record_count {
            return Ok(false);
        }
        if !rest.is_empty() {
            return Err(BatchError::TrailingBytes { bytes: rest.len() as u64 });
        }
        // Verify the header's maximum timestamp, because timestamp lookups rely on it.
        if self.max_timestamp != header.max_timestamp {
            return Err(BatchError::Timestamps);
        }
        Ok(true)
    }
}

/// Summary of the validated records in a producer's batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordSummary {
    /// The maximum record timestamp. Some Kafka clients write a different value into the header.
    pub max_timestamp: i64,
    /// The minimum record timestamp, ignoring -1, which means "no timestamp". `i64::MAX` if no record has a timestamp.
    pub min_timestamp: i64,
    /// Uncompressed size of the largest record, including its length field.
    pub record_bytes_max: usize,
    /// Whether every record has a key.
    pub has_keys: bool,
    /// The delivery delays that the records request from work queues.
    pub delays: Delays,
}

/// The latest due times found in the headers of a set of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Delays {
    /// The longest `corelog-delay-ms`.
    pub delay_ms_max: Option<i64>,
    /// The latest `corelog-not-before-ms`.
    pub not_before_ms_max: Option<i64>,
    /// Whether any delay header has a value that is not an integer.
    pub has_invalid: bool,
}

impl Delays {
    /// Adds the headers of one record.
    pub fn add<'a>(&mut self, headers: impl IntoIterator<Item = Header<'a>>) {
        for header in headers {
            let max = match header.name {
                DELAY_MS => &mut self.delay_ms_max,
                NOT_BEFORE_MS => &mut self.not_before_ms_max,
                _ => continue,
            };
            let number = millis(header.value);
            self.has_invalid |= number.is_none();
            *max = number.max(*max);
        }
    }

    /// The longest delay in ms of any record if the batch is appended at `now_ms`. Returns `None` if no record is
    /// delayed.
    #[must_use]
    pub fn wait_ms_max(&self, now_ms: i64) -> Option<u64> {
        let until_due = self.not_before_ms_max.map(|due| due.saturating_sub(now_ms));
        self.delay_ms_max.max(until_due).and_then(|ms| ms.try_into().ok())
    }
}

/// The value that means "this record has no timestamp".
const NO_TIMESTAMP: i64 = -1;

impl RecordSummary {
    /// Whether any record is larger than `bytes`, not counting its length field.
    #[must_use]
    pub fn has_record_above(&self, bytes: u32) -> bool {
        // A length is stored in zigzag form, which doubles it.
        self.record_bytes_max > bytes as usize + super::varint::varint_bytes(2 * u64::from(bytes))
    }

    /// Checks all records, which must already be decompressed. Ignores the maximum timestamp in the header.
    pub(crate) fn of(
        header: &BatchHeader,
        mut records: &[u8],
        effort: &mut Effort,
    ) -> Result<Self, BatchError> {
        header.check_produced()?;
        let mut summary = Self {
            max_timestamp: i64::MIN,
            min_timestamp: i64::MAX,
            record_bytes_max: 0,
            has_keys: true,
            delays: Delays::default(),
        };
        // The records are paid for together, because each takes only a few nanoseconds. The caller ignores the
        // error if the effort is exhausted.
        if !effort.spend_on_items(u64::from(header.record_count).min(records.len() as u64)) {
            return Err(BatchError::Record { index: 0, fault: RecordFault::HeaderCount });
        }
        let mut delays = Delays::default();
        for index in 0..header.record_count {
            let may_read = |headers| headers == 0 || effort.spend_on_items(headers);
            let bytes_before = records.len();
            let record = take_produced(&mut records, header, index, may_read)?;
            summary.record_bytes_max = summary.record_bytes_max.max(bytes_before - records.len());
            if record.timestamp != NO_TIMESTAMP {
                summary.min_timestamp = summary.min_timestamp.min(record.timestamp);
            }
            summary.max_timestamp = summary.max_timestamp.max(record.timestamp);
            summary.has_keys &= record.key.is_some();
            if record.headers().len() > 0 {
                delays.add(record.headers());
            }
        }
        match records.len() {
            0 => Ok(Self { delays, ..summary }),
            bytes => Err(BatchError::TrailingBytes { bytes: bytes as u64 }),
        }
    }
}

/// Reads the next record of a producer's batch, whose offset delta must equal its index.
#[inline(always)]
fn take_produced<'a>(
    records: &mut &'a [u8],
    header: &BatchHeader,
    index: u32,
    may_read: impl FnOnce(u64) -> bool,
) -> Result<Record<'a>, BatchError> {
    match Record::take_if(records, header, index, may_read) {
        Ok(record) if record.offset_delta == index => Ok(record),
        Ok(_) => Err(BatchError::Record { index, fault: RecordFault::OffsetDelta }),
        Err(fault) => Err(BatchError::Record { index, fault }),
    }
}
