//! Checks the records of a producer's batch incrementally, since one step of a shard processes 64 KiB at most.

use super::error::{BatchError, RecordFault};
use super::header::Compression;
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
        batch.header().check_dense()?;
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
            let record = Record::take(&mut rest, header, self.index)
                .map_err(|fault| BatchError::Record { index: self.index, fault })?;
            if record.offset_delta != self.index {
                return Err(BatchError::Record {
                    index: self.index,
                    fault: RecordFault::OffsetDelta,
                });
            }
            // The base must be the first record's timestamp, so that each batch has only one encoding.
            if self.index == 0 && record.timestamp != header.base_timestamp {
                return Err(BatchError::Timestamps);
            }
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
        // Retention relies on this value.
        if self.max_timestamp != header.max_timestamp {
            return Err(BatchError::Timestamps);
        }
        Ok(true)
    }
}
