//! [`Failures`]: counts the failed records whose result the application has not received, for `flush` and `close`.
//!
//! A failure counts as new until the record's handle or a flush returns it. A flush adds the new failures to the
//! client's reported totals. Each producer remembers those totals as of its own last flush, and its next flush returns
//! everything that was added since. If two parts of a program share a client, a flush in one therefore never hides a
//! failure from the other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::{Error, FailedRecords};

type ByTopic = BTreeMap<Arc<str>, FailedRecords>;

/// The failures of one client. The lock around them comes last in the lock order.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    new: ByTopic,
    reported: ReportedTotals,
    /// Number of times that the new failures have been marked as reported.
    round: u64,
}

/// A snapshot of the totals of all reported failures.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportedTotals(Arc<ByTopic>);

/// The error for a set of records, as stored in their handles.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    error: Error,
    topic: Arc<str>,
    round: u64,
    failures: Failures,
}

impl Failures {
    /// Counts failed records as new.
    pub(super) fn add(&self, topic: &Arc<str>, error: Error, count: u64) -> Failure {
        let mut state = self.lock();
        if count > 0 {
            *count_of(entry(&mut state.new, topic, &error), &error) += count;
        }
        Failure { error, topic: Arc::clone(topic), round: state.round, failures: self.clone() }
    }

    pub(super) fn has_new(&self, topic: &str) -> bool {
        self.lock().new.contains_key(topic)
    }

    pub(super) fn reported(&self) -> ReportedTotals {
        self.lock().reported.clone()
    }

    /// Returns the new failures, and those that were reported after `seen`. Advances `seen`.
    pub(super) fn report_since(&self, seen: &mut ReportedTotals) -> Result<(), Error> {
        let mut state = self.lock();
        state.round += 1;
        for (topic, new) in std::mem::take(&mut state.new) {
            let sum = entry(Arc::make_mut(&mut state.reported.0), &topic, &new.cause);
            sum.not_stored += new.not_stored;
            sum.unknown += new.unknown;
        }
        let before = std::mem::replace(seen, state.reported.clone());
        drop(state);

        let mut unseen = Vec::new();
        for (topic, sum) in seen.0.iter() {
            let before = before.0.get(topic);
            let not_stored = sum.not_stored - before.map_or(0, |before| before.not_stored);
            let unknown = sum.unknown - before.map_or(0, |before| before.unknown);
            if not_stored + unknown > 0 {
                unseen.push(FailedRecords { not_stored, unknown, ..sum.clone() });
            }
        }
        if unseen.is_empty() { Ok(()) } else { Err(Error::RecordsFailed(unseen)) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Failure {
    /// The same failure, with the error of one particular record.
    pub(super) fn with_error(&self, error: Error) -> Self {
        Self { error, ..self.clone() }
    }

    /// Returns one record's error to the application. Later flushes do not count that record, unless an earlier flush
    /// has already counted it.
    pub(super) fn receive(self) -> Error {
        let mut state = self.failures.lock();
        if state.round == self.round
            && let Some(new) = state.new.get_mut(&self.topic)
        {
            let count = count_of(new, &self.error);
            *count = count.saturating_sub(1);
            if new.not_stored + new.unknown == 0 {
                state.new.remove(&self.topic);
            }
        }
        self.error
    }
}

/// Returns a topic's counts, and records `cause` as its latest cause.
fn entry<'a>(all: &'a mut ByTopic, topic: &Arc<str>, cause: &Error) -> &'a mut FailedRecords {
    let empty = || FailedRecords {
        topic: Arc::clone(topic),
        not_stored: 0,
        unknown: 0,
        cause: cause.clone(),
    };
    all.entry(Arc::clone(topic))
        .and_modify(|failed| failed.cause = cause.clone())
        .or_insert_with(empty)
}

fn count_of<'a>(failed: &'a mut FailedRecords, error: &Error) -> &'a mut u64 {
    if error.is_definite() { &mut failed.not_stored } else { &mut failed.unknown }
}
