//! Markers: the control batches that end a transaction in a partition. They have Kafka's format, and take one offset.

use super::builder::BatchBuilder;
use super::header::{BATCH_HEADER_BYTES, BatchFlags, BatchHeader, Compression};
use super::record::NewRecord;
use crate::ids::ProducerId;

/// Length of every marker.
pub const MARKER_BYTES: usize = BATCH_HEADER_BYTES + 17;

/// Position of the outcome. The outcome is the last of the key's four bytes, and the key starts five bytes into the
/// record.
const OUTCOME_AT: usize = BATCH_HEADER_BYTES + 8;

/// How a transaction has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TransactionOutcome {
    /// None of the transaction takes effect.
    Abort = 0,
    /// The whole transaction takes effect.
    Commit = 1,
}

impl TransactionOutcome {
    /// Returns the marker that ends a transaction of this producer. `timestamp` is in ms since 1970.
    ///
    /// # Panics
    /// If the id or epoch exceeds its maximum.
    #[must_use]
    pub fn marker(self, producer: ProducerId, epoch: u16, timestamp: i64) -> Vec<u8> {
        // The key has a version and the outcome. The value has a version and the coordinator's epoch, which no client reads.
        let (key, value) = ([0, 0, 0, self as u8], [0; 6]);
        let mut builder = BatchBuilder::new(MARKER_BYTES, 1);
        builder.set_producer(producer, epoch, 0);
        let record = NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] };
        builder.push(&record).expect("the record fills the marker exactly");
        let mut batch = builder.take(Vec::new());
        let header = BatchHeader::decode(&batch).expect("the builder has written it");
        let header = BatchHeader { flags: BatchFlags::MARKER, base_sequence: u32::MAX, ..header };
        header.seal(Compression::None, &mut batch);
        batch
    }

    /// Reads the outcome of a marker. Returns `None` for any other batch.
    #[must_use]
    pub fn of_marker(batch: &[u8]) -> Option<Self> {
        match batch.get(OUTCOME_AT).filter(|_| BatchFlags::of(batch).is_control())? {
            0 => Some(Self::Abort),
            1 => Some(Self::Commit),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchView;

    #[test]
    fn marker_is_readable_and_no_producer_may_send_it() {
        for outcome in [TransactionOutcome::Abort, TransactionOutcome::Commit] {
            let marker = outcome.marker(ProducerId(7), 3, 1_000);
            assert_eq!(marker.len(), MARKER_BYTES);
            assert_eq!(TransactionOutcome::of_marker(&marker), Some(outcome));
            let batch = BatchView::check_header(&marker).unwrap();
            let record = batch.records().next().unwrap().unwrap();
            assert_eq!(record.key, Some(&[0, 0, 0, outcome as u8][..]));
            assert!(batch.check_produced().is_err());
        }
    }
}
