//! Checks the records of a producer's batch incrementally, since one step of a shard processes 64 KiB at most.

use super::error::{BatchError, RecordFault};
use super::header::{BatchHeader, Compression};
use super::record::Record;
use super::view::BatchView;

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

    /// Checks the next records of the same batch: at least one, and then until `bytes_max` bytes are checked. Returns
    /// true when all records are valid.
    pub fn advance(&mut self, batch: &BatchView<'_>, bytes_max: usize) -> Result<bool, BatchError> {
        let header = batch.header();
        let all = batch.record_bytes();
        let stop = self.position.saturating_add(bytes_max);
        let mut rest = all.get(self.position..).unwrap_or_default();
        while self.index < header.record_count {
            let record = take_produced(&mut rest, header, self.index)?;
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
        // Lookups by time rely on this value.
        if self.max_timestamp != header.max_timestamp {
            return Err(BatchError::Timestamps);
        }
        Ok(true)
    }
}

/// Facts about the valid records of a producer's batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordSummary {
    /// The greatest timestamp of the records. Some Kafka clients write another value into the header.
    pub max_timestamp: i64,
    /// Every record has a key.
    pub has_keys: bool,
}

impl RecordSummary {
    /// Checks all records, given uncompressed. Ignores the maximum timestamp of the header.
    pub(crate) fn of(header: &BatchHeader, mut records: &[u8]) -> Result<Self, BatchError> {
        header.check_produced()?;
        let mut summary = Self { max_timestamp: i64::MIN, has_keys: true };
        for index in 0..header.record_count {
            let record = take_produced(&mut records, header, index)?;
            summary.max_timestamp = summary.max_timestamp.max(record.timestamp);
            summary.has_keys &= record.key.is_some();
        }
        match records.len() {
            0 => Ok(summary),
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
) -> Result<Record<'a>, BatchError> {
    match Record::take(records, header, index) {
        Ok(record) if record.offset_delta == index => Ok(record),
        Ok(_) => Err(BatchError::Record { index, fault: RecordFault::OffsetDelta }),
        Err(fault) => Err(BatchError::Record { index, fault }),
    }
}
