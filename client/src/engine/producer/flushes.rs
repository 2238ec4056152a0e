//! Flush tracking. Each flush waits for the records that were accepted before it.

use std::collections::VecDeque;

use crate::engine::FlushId;

#[derive(Debug)]
pub(crate) struct Flushes {
    /// The intervals between flushes. The first ends at the oldest unfinished flush, and the last ends at the next
    /// flush, which has not been requested yet.
    intervals: VecDeque<Interval>,
}

/// The records between two flushes.
#[derive(Clone, Copy, Debug)]
struct Interval {
    /// Id of the flush that ends the interval.
    id: u64,
    /// Records of the interval that are not delivered or failed yet.
    outstanding: u64,
    is_requested: bool,
}

impl Default for Flushes {
    fn default() -> Self {
        Self { intervals: VecDeque::from([Interval::new(1)]) }
    }
}

impl Interval {
    fn new(id: u64) -> Self {
        Self { id, outstanding: 0, is_requested: false }
    }
}

impl Flushes {
    /// Id of the next flush, which will wait for the records accepted now.
    pub(crate) fn next(&self) -> u64 {
        self.intervals.back().map_or(0, |interval| interval.id)
    }

    pub(crate) fn on_accepted(&mut self, flush: u64) {
        if let Some(interval) = self.intervals.iter_mut().rfind(|it| it.id == flush) {
            interval.outstanding += 1;
        }
    }

    pub(crate) fn on_done(&mut self, flush: u64, records: u64) {
        if let Some(interval) = self.intervals.iter_mut().find(|it| it.id == flush) {
            interval.outstanding -= records;
        }
    }

    /// Requests the next flush, and begins a new interval.
    pub(crate) fn request(&mut self) -> FlushId {
        let id = self.next();
        if let Some(interval) = self.intervals.back_mut() {
            interval.is_requested = true;
        }
        self.intervals.push_back(Interval::new(id + 1));
        FlushId(id)
    }

    /// Removes and returns the oldest flush, if all of its records are delivered or failed.
    pub(crate) fn take_finished(&mut self) -> Option<FlushId> {
        let oldest = self.intervals.front()?;
        if !oldest.is_requested || oldest.outstanding > 0 {
            return None;
        }
        self.intervals.pop_front().map(|interval| FlushId(interval.id))
    }
}
