//! Numbers a worker's fetches from one partition, so that the worker can report any fetch whose reply was lost.
//!
//! A leader may commit a lease even though its reply never reaches the worker. The worker then reports the fetch, and
//! the jobs return to their queue immediately, and the lost delivery does not count as a failure.

use std::ops::Range;

/// The numbers of a worker's fetches from one partition. Only one fetch is in flight at a time, so the lost fetches are
/// always the most recent ones.
#[derive(Debug, Default)]
pub(super) struct FetchNumbers {
    next: u64,
    /// One more than the number of the latest fetch that got its reply.
    answered_end: u64,
    /// The lost fetches. Every later request reports them again, because a delayed fetch may still reach the leader
    /// after the first report.
    lost: Range<u64>,
}

impl FetchNumbers {
    /// Returns the number of a new fetch.
    pub fn begin(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    /// Called when the fetch in flight has received its reply.
    pub fn on_answered(&mut self) {
        self.answered_end = self.next;
    }

    /// Called when the fetch in flight has failed, but a leader may have served it.
    pub fn on_lost(&mut self) {
        self.lost = self.answered_end..self.next;
    }

    pub fn lost(&self) -> Range<u64> {
        self.lost.clone()
    }
}
