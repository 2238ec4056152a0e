//! The finished offsets of deleted queues.
//!
//! Workers create a missing queue automatically, so if these offsets were forgotten, deleting a queue would make its
//! workers rerun all finished jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_protocol::message::QUEUES_PER_TOPIC_MAX;

use super::{Journal, Progress, Record};

/// Estimated heap bytes of a deleted queue's name and empty state.
const QUEUE_BYTES: usize = 1 << 10;

/// The deleted queues of one partition.
#[derive(Debug, Default)]
pub struct DeletedQueues {
    queues: BTreeMap<Arc<str>, Progress>,
}

impl DeletedQueues {
    /// Keeps the finished offsets of a deleted queue. If there are more than 64 deleted queues, the queue with the
    /// fewest finished records is forgotten.
    pub fn insert(&mut self, journal: &mut Journal, name: Arc<str>, progress: Progress) {
        self.queues.insert(name, progress);
        if self.queues.len() > QUEUES_PER_TOPIC_MAX
            && let Some((name, _)) =
                self.queues.iter().min_by_key(|(_, progress)| progress.finished.count())
        {
            self.forget(journal, &Arc::clone(name));
        }
    }

    /// Returns the initial state for a new queue with this name.
    pub fn take(&mut self, name: &str) -> Progress {
        self.queues.remove(name).unwrap_or_default()
    }

    pub fn forget(&mut self, journal: &mut Journal, name: &str) {
        if let Some((name, _)) = self.queues.remove_entry(name) {
            journal.push(&name, Record::Forgotten);
        }
    }

    pub fn write_snapshot(&self, journal: &mut Journal) {
        for (name, progress) in &self.queues {
            progress.snapshot().into_iter().for_each(|record| journal.push(name, record));
        }
    }

    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.queues.values().map(|progress| QUEUE_BYTES + progress.bytes()).sum()
    }
}
