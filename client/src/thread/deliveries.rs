//! One handle for the results of many records.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};

use super::core::Shared;
use super::delivery::Report;
use super::failures::Failure;
use super::signal::Signal;
use crate::Error;

/// Handle for the records of one [`send_all`](super::Producer::send_all). Dropping the handle does not cancel the
/// records.
///
/// It is a `Future` for any runtime, and [`wait`](Self::wait) blocks on it. The reports are in the order of the
/// records.
#[derive(Debug)]
#[must_use = "wait for the results of the records, or flush the producer"]
pub struct Deliveries {
    pub(super) results: Arc<Results>,
    client: Weak<Shared>,
}

/// At least one record of a [`send_all`](super::Producer::send_all) has failed. The other records may be stored.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{} of {} records failed, the first one with: {first}",
    .results.iter().filter(|result| result.is_err()).count(),
    .results.len()
)]
pub struct SendAllError {
    /// The result of each record, in the order in which the records were given.
    pub results: Vec<Result<Report, Error>>,
    first: Box<Error>,
}

/// Collects results until each record has one.
#[derive(Debug)]
pub(super) struct Results {
    collected: Mutex<Collected>,
    complete: Signal<()>,
}

#[derive(Debug)]
struct Collected {
    /// The result of each record, or `None` while the record is in flight.
    results: Vec<Option<Result<Report, Failure>>>,
    missing: usize,
}

impl Deliveries {
    pub(super) fn new(client: &Arc<Shared>, count: usize) -> Self {
        let collected = Collected { results: vec![None; count], missing: count };
        let complete = Signal::default();
        if count == 0 {
            complete.set(());
        }
        let results = Arc::new(Results { collected: Mutex::new(collected), complete });
        Self { results, client: Arc::downgrade(client) }
    }

    /// Blocks until every record is delivered or failed, at most for the delivery timeout.
    ///
    /// # Errors
    /// If any record was not accepted, or has failed. Inside a callback of the same client, records that are still in
    /// flight are reported as [`Error::WouldDeadlock`].
    pub fn wait(self) -> Result<Vec<Report>, SendAllError> {
        // If the client is gone, there is nothing to wait for, because a client reports all its records before it shuts
        // down.
        if !self.results.complete.is_set()
            && let Some(client) = self.client.upgrade()
        {
            let complete = poll_fn(|context| self.results.complete.poll(context));
            if let Err(error) = client.block_until(None, complete) {
                // Clone, because records still in flight will store their results later.
                let results = self.results.lock().results.clone();
                return summarize(results, &error);
            }
        }
        self.take()
    }

    fn take(&self) -> Result<Vec<Report>, SendAllError> {
        let results = std::mem::take(&mut self.results.lock().results);
        summarize(results, &Error::Closed)
    }
}

/// Returns all reports if every record succeeded, and otherwise all results. Records without a result get the error
/// `unfinished`.
fn summarize(
    results: Vec<Option<Result<Report, Failure>>>,
    unfinished: &Error,
) -> Result<Vec<Report>, SendAllError> {
    let results: Vec<_> = results
        .into_iter()
        .map(|result| match result {
            Some(result) => result.map_err(Failure::receive),
            None => Err(unfinished.clone()),
        })
        .collect();
    match results.iter().find_map(|result| result.as_ref().err()).cloned() {
        Some(first) => Err(SendAllError { results, first: Box::new(first) }),
        None => Ok(results.into_iter().filter_map(Result::ok).collect()),
    }
}

impl Future for Deliveries {
    type Output = Result<Vec<Report>, SendAllError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.results.complete.poll(context).map(|()| self.take())
    }
}

impl Results {
    fn lock(&self) -> MutexGuard<'_, Collected> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn complete(&self, at: usize, result: Result<Report, Failure>) {
        let mut collected = self.lock();
        collected.results[at] = Some(result);
        collected.missing -= 1;
        if collected.missing == 0 {
            drop(collected);
            self.complete.set(());
        }
    }
}
