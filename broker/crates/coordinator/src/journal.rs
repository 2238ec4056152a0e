//! The records that a state machine has applied but not yet appended to the partition that stores its state.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_base::codec::DecodeError;
use corelog_base::invariant;
use corelog_base::io::time::Wall;
use corelog_protocol::batch::{BatchBuilder, BatchView, NewRecord};
use corelog_protocol::ids::Offset;

const RECORDS_PER_BATCH: u32 = 1024;

/// A change of state. The record's key in the log is the name of the changed object.
pub trait JournalRecord: Sized {
    /// Encodes the record as the value to store in the log, which must be less than 14 KiB.
    fn encode(&self) -> Vec<u8>;

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError>;

    /// Heap bytes that the record does not share with the state. Only records that may be large need to report these
    /// bytes.
    fn own_bytes(&self) -> usize {
        0
    }
}

/// Decodes a batch that a journal has written. Yields each record together with the name of the object that it changes.
pub fn decode_batch<'a, R: JournalRecord>(
    batch: &BatchView<'a>,
) -> impl Iterator<Item = Result<(&'a str, R), DecodeError>> {
    batch.records().map(|stored| {
        let stored = stored.map_err(|_| DecodeError)?;
        let name = stored.key.and_then(|key| str::from_utf8(key).ok()).ok_or(DecodeError)?;
        Ok((name, R::decode(stored.value.ok_or(DecodeError)?)?))
    })
}

/// A journal is its partition's only writer, so it knows each record's offset before the record is appended.
#[derive(Debug)]
pub struct Journal<R> {
    /// Offset of the first queued record.
    start: Offset,
    queue: VecDeque<(Arc<str>, R)>,
    /// Sum of [`JournalRecord::own_bytes`] over the queue.
    own_bytes: usize,
}

impl<R> Default for Journal<R> {
    fn default() -> Self {
        Self { start: Offset(0), queue: VecDeque::new(), own_bytes: 0 }
    }
}

impl<R: JournalRecord> Journal<R> {
    /// Sets the offset at which the journal continues. Called when the partition's replay has ended at that offset.
    pub fn start_at(&mut self, offset: Offset) {
        self.start = offset;
    }

    /// Queues a record that the state machine has applied to the object with this name.
    pub fn push(&mut self, name: &Arc<str>, record: R) {
        self.own_bytes += record.own_bytes();
        self.queue.push_back((Arc::clone(name), record));
    }

    /// The offset after the last record. The state is durable once the high watermark reaches it.
    pub fn end(&self) -> Offset {
        self.start.advance(self.queue.len() as u64)
    }

    /// Number of queued records.
    pub fn backlog(&self) -> usize {
        self.queue.len()
    }

    /// Heap bytes of the large queued records.
    pub fn own_bytes(&self) -> usize {
        self.own_bytes
    }

    /// Builds a batch from the oldest records. At least one record must be queued.
    pub fn next_batch(&self, now: Wall, bytes_max: usize) -> BatchBuilder {
        let mut batch = BatchBuilder::new(bytes_max, RECORDS_PER_BATCH);
        for (name, record) in &self.queue {
            let key = Some(name.as_bytes());
            let value = record.encode();
            let record = NewRecord { timestamp: now.0, key, value: Some(&value), headers: &[] };
            if batch.push(&record).is_err() {
                break;
            }
        }
        batch
    }

    /// Called when the log has appended the batch at this offset.
    pub fn on_appended(&mut self, batch: &BatchBuilder, base_offset: Offset) {
        assert_eq!(base_offset, self.start, "only the journal writes to its partition");
        self.start = base_offset.advance(batch.record_count().into());
        for (_, record) in self.queue.drain(..batch.record_count() as usize) {
            self.own_bytes -= record.own_bytes();
        }
        if self.queue.is_empty() {
            invariant!(self.own_bytes == 0);
            self.queue.shrink_to(64);
        }
    }
}
