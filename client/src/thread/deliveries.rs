//! One handle for the results of many records.

use super::delivery::Report;
use super::signal::Signal;
use crate::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

/// Handle of the records of one [`send_all`](super::Producer::send_all). Dropping it does not cancel them.
///
/// It is a `Future` for any runtime, and [`wait`](Self::wait) blocks on it. The reports are in the order of the records.
#[derive(Debug)]
#[must_use = "the results of the records are reported only here"]
pub struct Deliveries(pub(super) Arc<Results>);

/// At least one record of a [`send_all`](super::Producer::send_all) has failed. The other records may be stored.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{} of {} records failed, the first one with: {first}", .results.iter().filter(|it| it.is_err()).count(), .results.len())]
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
    results: Vec<Result<Report, Error>>,
    missing: usize,
}

impl Deliveries {
    pub(super) fn new(count: usize) -> Self {
        let collected = Collected { results: vec![Err(Error::Closed); count], missing: count };
        let complete = Signal::default();
        if count == 0 {
            complete.set(());
        }
        Self(Arc::new(Results { collected: Mutex::new(collected), complete }))
    }

    /// Blocks until every record is delivered or failed, at most for the delivery timeout.
    ///
    /// # Errors
    /// If any record was not accepted, or has failed.
    pub fn wait(self) -> Result<Vec<Report>, SendAllError> {
        self.0.complete.wait_until(None);
        self.take()
    }

    fn take(&self) -> Result<Vec<Report>, SendAllError> {
        let mut collected = self.0.collected.lock().unwrap_or_else(PoisonError::into_inner);
        let results = std::mem::take(&mut collected.results);
        match results.iter().find_map(|it| it.as_ref().err()).cloned() {
            Some(first) => Err(SendAllError { results, first: Box::new(first) }),
            None => Ok(results.into_iter().filter_map(Result::ok).collect()),
        }
    }
}

impl Future for Deliveries {
    type Output = Result<Vec<Report>, SendAllError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.complete.poll(context).map(|()| self.take())
    }
}

impl Results {
    pub(super) fn complete(&self, at: usize, result: Result<Report, Error>) {
        let mut collected = self.collected.lock().unwrap_or_else(PoisonError::into_inner);
        collected.results[at] = result;
        collected.missing -= 1;
        if collected.missing == 0 {
            drop(collected);
            self.complete.set(());
        }
    }
}
