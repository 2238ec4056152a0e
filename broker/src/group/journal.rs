//! The records that a coordinator has applied and not yet appended to its home partition.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::Offset;

use super::record::Record;
use crate::io::time::Wall;

const RECORDS_PER_BATCH: u32 = 1024;

/// Only the coordinator writes to a home. So the journal knows the offset of each record before it is appended.
#[derive(Debug, Default)]
pub struct Journal {
    /// Offset of the first queued record.
    start: Offset,
    queue: VecDeque<(Arc<str>, Record)>,
    /// Bytes appended or replayed since the last snapshot.
    pub(super) log_bytes: usize,
}

impl Journal {
    pub(super) fn start_at(&mut self, offset: Offset) {
        self.start = offset;
    }

    pub(super) fn push(&mut self, group: &Arc<str>, record: Record) {
        self.queue.push_back((Arc::clone(group), record));
    }

    /// Offset after the last record. The coordinator's state is durable once the high watermark is there.
    pub fn end(&self) -> Offset {
        self.start.advance(self.queue.len() as u64)
    }

    /// Number of queued records.
    pub fn backlog(&self) -> usize {
        self.queue.len()
    }

    /// Builds a batch of the oldest records. There must be one, and the largest takes less than 14 KiB.
    pub fn next_batch(&self, now: Wall, bytes_max: usize) -> BatchBuilder {
        let mut batch = BatchBuilder::new(bytes_max, RECORDS_PER_BATCH);
        for (group, record) in &self.queue {
            let (key, value) = (Some(group.as_bytes()), record.encode());
            let record = NewRecord { timestamp: now.0, key, value: Some(&value), headers: &[] };
            if batch.push(&record).is_err() {
                break;
            }
        }
        batch
    }

    /// The log has taken the batch at this offset.
    pub fn on_appended(&mut self, batch: &BatchBuilder, base_offset: Offset) {
        assert_eq!(base_offset, self.start, "only the coordinator writes to its home");
        self.start = base_offset.advance(batch.record_count().into());
        self.queue.drain(..batch.record_count() as usize);
        self.log_bytes += batch.len_bytes();
        if self.queue.is_empty() {
            self.queue.shrink_to(64);
        }
    }
}
