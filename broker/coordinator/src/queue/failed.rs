//! The records whose last delivery has failed. Each waits for a retry or for its dead letter, and is read again for that.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Wall;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::due::Rank;

#[derive(Debug, Default)]
pub struct Failed {
    pub retries: BTreeSet<Rank>,
    pub rejecting: BTreeSet<Offset>,
    /// The contents of some of these records.
    loaded: BTreeMap<Offset, QueueRecord>,
    bytes: usize,
}

impl Failed {
    /// The retries that are due, in order.
    pub fn due(&self, now: Wall) -> impl Iterator<Item = Offset> {
        self.retries.iter().take_while(move |retry| retry.due <= now).map(|retry| retry.offset)
    }

    /// Keeps a record that a read has passed. The next retry and the next dead letter displace other records.
    pub fn offer(&mut self, offset: Offset, bytes_max: usize, copy: impl FnOnce() -> QueueRecord) {
        let next =
            [self.retries.first().map(|retry| retry.offset), self.rejecting.first().copied()];
        let is_full = self.bytes >= bytes_max;
        if self.loaded.contains_key(&offset) || is_full && !next.contains(&Some(offset)) {
            return;
        }
        if is_full {
            self.unload(|other| !next.contains(&Some(other)));
        }
        self.bytes += self.loaded.entry(offset).or_insert_with(copy).heap_bytes();
    }

    pub fn get(&self, offset: Offset) -> Option<&QueueRecord> {
        self.loaded.get(&offset)
    }

    pub fn take(&mut self, offset: Offset) -> Option<QueueRecord> {
        self.loaded.remove(&offset).inspect(|record| self.bytes -= record.heap_bytes())
    }

    pub fn unload(&mut self, is_unwanted: impl Fn(Offset) -> bool) {
        for (_, record) in self.loaded.extract_if(.., |offset, _| is_unwanted(*offset)) {
            self.bytes -= record.heap_bytes();
        }
    }

    pub fn remove(&mut self, is_gone: impl Fn(Offset) -> bool) {
        self.retries.retain(|retry| !is_gone(retry.offset));
        self.rejecting.retain(|offset| !is_gone(*offset));
        self.unload(is_gone);
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
