//! Delivery deadlines, earliest first. Most batches finish long before their deadline. The entries of finished batches
//! are removed lazily: they remain until up to half of the list may be obsolete, and are then removed together.
//!
//! A batch therefore costs one push and two lookups. The list has at most twice as many entries as the records in
//! flight need, plus 64.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::engine::step::time::Monotonic;

/// Number of new entries that are always allowed before pruning.
const OBSOLETE_MIN: usize = 64;

/// The batch or pending record that a delivery deadline applies to. On a tie, the oldest batch comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Due {
    Batch {
        batch: u64,
        /// Index of the partition.
        partition: usize,
    },
    /// A record that waits for its topic's metadata.
    Pending { topic: usize, number: u64 },
}

#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// The deadlines, earliest first. Entries are mostly pushed in time order, which requires no moves in the heap.
    by_time: BinaryHeap<Reverse<(Monotonic, Due)>>,
    /// Number of entries after the last pruning.
    kept_last: usize,
}

impl Deadlines {
    pub(crate) fn add(&mut self, at: Monotonic, due: Due) {
        self.by_time.push(Reverse((at, due)));
    }

    pub(crate) fn first(&self) -> Option<(Monotonic, Due)> {
        self.by_time.peek().map(|&Reverse(first)| first)
    }

    pub(crate) fn remove_first(&mut self) {
        self.by_time.pop();
    }

    pub(crate) fn needs_pruning(&self) -> bool {
        self.by_time.len() >= 2 * self.kept_last + OBSOLETE_MIN
    }

    pub(crate) fn prune(&mut self, is_obsolete: impl Fn(Monotonic, Due) -> bool) {
        self.by_time.retain(|&Reverse((at, due))| !is_obsolete(at, due));
        self.kept_last = self.by_time.len();
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_time.len()
    }
}
