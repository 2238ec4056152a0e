//! Results of the lines sent so far. Three threads share them: one reads and sends lines, one delivers reports, and one
//! prints.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use corelog::{Error, PendingRecord, Report, Resolution};

use crate::failure::{Failure, Result};

/// Maximum number of unprinted reports plus records in flight. At this limit, sending waits for the printing thread.
const ACKS_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct SendResults {
    state: Mutex<State>,
    changed: Condvar,
    taken: Condvar,
}

#[derive(Default)]
pub struct State {
    /// Number of lines sent. No more lines are sent after the first failure.
    pub sent: u64,
    /// Number of the last line sent. Blank lines between JSON objects have numbers too.
    pub last_line: u64,
    pub bytes_read: u64,
    /// Whether all lines have been read.
    pub is_read: bool,
    /// Error that stopped the reading.
    pub stopped: Option<Failure>,
    pub stored: u64,
    pub failed: u64,
    /// Whether some records failed with an unknown outcome.
    pub outcome_unknown: bool,
    /// Number of lines that are waiting for their final outcome, and since when there have been such lines.
    resolving: u64,
    pub resolving_since: Option<Instant>,
    /// Lowest failed line, and its error.
    pub first_failure: Option<(u64, Error)>,
    /// Stored records by partition.
    pub places: BTreeMap<u32, Place>,
    /// Reports not printed yet: line, partition, offset.
    pub acks: Vec<(u64, u32, Option<u64>)>,
}

#[derive(Default)]
pub struct Place {
    pub records: u64,
    /// The first and last offset. `None` at durability level `none`.
    pub offsets: Option<(u64, u64)>,
}

impl State {
    pub fn done(&self) -> u64 {
        self.stored + self.failed
    }

    /// Whether nothing is in flight and nothing more will be sent.
    pub fn is_over(&self) -> bool {
        (self.is_read || self.first_failure.is_some()) && self.done() == self.sent
    }

    fn note_failure(&mut self, line: u64, error: Error) {
        self.outcome_unknown |= !error.is_definite();
        if self.first_failure.as_ref().is_none_or(|(first, _)| line < *first) {
            self.first_failure = Some((line, error));
        }
    }
}

impl SendResults {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until nothing is in flight, or 50 ms have passed.
    pub fn wait(&self) -> MutexGuard<'_, State> {
        let interval = Duration::from_millis(50);
        let waited = self.changed.wait_timeout(self.lock(), interval);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Removes and returns the reports of the records that were stored since the last call.
    pub fn take_acks(&self) -> Vec<(u64, u32, Option<u64>)> {
        let acks = std::mem::take(&mut self.lock().acks);
        self.taken.notify_one();
        acks
    }

    /// Registers the next line. Returns false after a failure, in which case the line must not be sent. Blocks while
    /// too many reports are waiting to be printed.
    pub fn begin(&self, line: u64, bytes_read: u64) -> bool {
        let too_many = |state: &mut State| state.acks.len() >= ACKS_MAX;
        let waited = self.taken.wait_while(self.lock(), too_many);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        if state.first_failure.is_some() {
            return false;
        }
        state.bytes_read = bytes_read;
        state.sent += 1;
        state.last_line = line;
        true
    }

    pub fn note(&self, line: u64, outcome: Result<&Report, &Error>) {
        let mut state = self.lock();
        match outcome {
            Ok(report) => {
                state.stored += 1;
                let offset = report.offset.map(|offset| offset.0);
                let place = state.places.entry(report.partition).or_default();
                place.records += 1;
                if let Some(offset) = offset {
                    let (first, last) = place.offsets.unwrap_or((offset, offset));
                    place.offsets = Some((first.min(offset), last.max(offset)));
                }
                state.acks.push((line, report.partition, offset));
            }
            Err(error) => {
                state.failed += 1;
                state.note_failure(line, error.clone());
            }
        }
        self.notify_if_idle(&state);
    }

    /// Notes a line's result once its outcome is final.
    pub fn note_when_resolved(self: &Arc<Self>, line: u64, pending: &PendingRecord) {
        let mut state = self.lock();
        state.resolving += 1;
        state.resolving_since.get_or_insert_with(Instant::now);
        drop(state);

        let (results, unknown) = (Arc::clone(self), Error::OutcomeUnknown(pending.clone()));
        pending.on_resolved(move |resolution| {
            let mut state = results.lock();
            state.resolving -= 1;
            state.resolving_since = state.resolving_since.filter(|_| state.resolving > 0);
            drop(state);
            match resolution {
                Resolution::Stored(report) => results.note(line, Ok(&report)),
                Resolution::NeverStored => {
                    results.note(line, Err(&Error::DeadlineExceeded { sent: false }))
                }
                Resolution::Indeterminate(_) => results.note(line, Err(&unknown)),
            }
        });
    }

    /// Blocks until every line that was sent has its result.
    pub fn wait_until_idle(&self) {
        drop(self.changed.wait_while(self.lock(), |state| state.done() < state.sent));
    }

    /// Marks reading as finished, with the error that stopped it, if any.
    pub fn end(&self, outcome: Result<()>) {
        let mut state = self.lock();
        state.is_read = true;
        state.stopped = outcome.err();
        self.notify_if_idle(&state);
    }

    fn notify_if_idle(&self, state: &State) {
        if state.done() == state.sent {
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_failed_line_is_reported_and_one_unknown_outcome_makes_the_result_unknown() {
        let mut state = State::default();
        state.note_failure(7, Error::Full);
        state.note_failure(9, Error::ConnectionLost);
        state.note_failure(5, Error::Closed);
        assert_eq!(state.first_failure, Some((5, Error::Closed)));
        assert!(state.outcome_unknown);
    }

    #[test]
    fn no_line_is_sent_after_a_failure() {
        let results = SendResults::default();
        assert!(results.begin(1, 10) && results.begin(2, 20));
        results.note(2, Err(&Error::Full));
        assert!(!results.begin(3, 30));
        assert!(!results.lock().is_over(), "one record is in flight");
        results.note(1, Err(&Error::Full));
        assert!(results.lock().is_over());
        assert_eq!(results.lock().first_failure, Some((1, Error::Full)));
    }
}
