//! Delivery reports: a handle that can be waited for or awaited, or a callback.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::cell::{BatchResult, Cell};
use super::deliveries::Results;
use super::failures::Failures;
use crate::engine::{Connection, Delivered, Failed, ObjectiveReport};
use crate::resolution::PendingBatch;
use crate::{Durability, Error, Leader, Offset, Resolution, StageTimes};

/// Report of a delivered record.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Report {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Partition number within the topic, starting at 0.
    pub partition: u32,
    /// The record's offset. `None` at durability level `none`, which has no acknowledgment.
    pub offset: Option<Offset>,
    /// Durability level reached, which is at least the one requested.
    pub level: Durability,
    /// Time of the append at the leader, ms since the Unix epoch. 0 at level `none`.
    pub append_time_ms: i64,
    /// Leader that acknowledged the record. None at level `none`.
    pub leader: Option<Leader>,
    /// Time spent in each stage at the broker, if requested.
    pub stages: Option<StageTimes>,
}

/// Handle for a record in flight. Dropping the handle does not cancel the record, and neither does wrapping the handle
/// in a timeout: use [`Record::deadline`](crate::Record::deadline). If the record fails and the handle never returns
/// that failure, the next flush reports it.
///
/// It is a `Future` for any runtime, and [`wait`](Self::wait) blocks on it.
///
/// ```no_run
/// # use corelog::{Client, Record};
/// # async fn example(client: Client) -> Result<(), corelog::Error> {
/// let delivery = client.producer().send(&Record::to("orders").value("3 apples"))?;
/// match delivery.await {
///     Ok(report) => println!("stored at offset {:?}", report.offset),
///     Err(corelog::Error::OutcomeUnknown(pending)) => println!("in the end: {:?}", pending.await),
///     Err(error) => println!("not stored: {error}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the record is not stored yet: wait for its result, or use `send_and_forget` and `flush`"]
pub struct Delivery {
    cell: Cell,
}

/// Callback that receives a record's tag and result.
pub(super) type Callback = dyn Fn(u64, Result<&Report, &Error>) + Send + Sync;

/// Recipient of a record's delivery report.
pub(super) enum Token {
    Unreported,
    Handle(Cell),
    /// One record of a `send_all`, identified by its index.
    OneOf(Arc<Results>, usize),
    Callback(Arc<Callback>, u64),
}

impl Report {
    /// The report of the first record in a batch.
    pub(crate) fn of_first<T>(delivered: &Delivered<T>) -> Self {
        Self {
            topic: Arc::clone(&delivered.topic),
            partition: delivered.partition,
            offset: delivered.base_offset,
            level: delivered.level,
            append_time_ms: delivered.append_time_ms,
            leader: delivered.leader,
            stages: delivered.stages,
        }
    }
}

impl Delivery {
    /// Returns the handle, and the token that completes it.
    pub(super) fn new(cell: Cell) -> (Self, Token) {
        (Self { cell: cell.clone() }, Token::Handle(cell))
    }

    /// Blocks until the record is delivered or failed, at most for the delivery timeout.
    ///
    /// # Errors
    /// The cause of the failure: see [`Error::is_definite`]. Inside a callback of the same client,
    /// [`Error::WouldDeadlock`] if the record is still in flight.
    pub fn wait(mut self) -> Result<Report, Error> {
        self.wait_until(None).unwrap_or(Err(Error::Closed))
    }

    /// Like [`wait`](Self::wait), but for at most `patience`.
    ///
    /// # Errors
    /// The handle itself, if the record is still in flight.
    pub fn wait_for(mut self, patience: Duration) -> Result<Result<Report, Error>, Self> {
        self.wait_until(Instant::now().checked_add(patience)).ok_or(self)
    }

    fn wait_until(&mut self, until: Option<Instant>) -> Option<Result<Report, Error>> {
        // If the client is gone, there is nothing to wait for, because a client reports all its records before it shuts
        // down.
        if !self.is_done()
            && let Some(client) = self.cell.client()
        {
            return client.block_until(until, self).unwrap_or_else(|error| Some(Err(error)));
        }
        Some(self.cell.take())
    }

    /// True if [`wait`](Self::wait) would not block.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.cell.is_done()
    }
}

impl Future for Delivery {
    type Output = Result<Report, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.cell.poll(context)
    }
}

impl Token {
    pub(super) fn is_callback(&self) -> bool {
        matches!(self, Self::Callback(..))
    }
}

/// A result that has yet to be reported.
#[derive(Debug)]
pub(super) enum Outcome {
    Delivered(Delivered<Token>),
    /// If the outcome is unknown, the list has a separate error for each record.
    Failed(Failed<Token>, Vec<Error>),
    Resolved(Arc<PendingBatch>, Resolution),
    Objective(ObjectiveReport, Listener<ObjectiveReport>),
    Connection(Connection, Listener<Connection>),
}

/// One of the application's callbacks for events of the whole client.
#[derive(Clone)]
pub(super) struct Listener<E>(pub Arc<dyn Fn(&E) + Send + Sync>);

/// The callbacks that were set on the builder.
#[derive(Clone, Debug, Default)]
pub(super) struct Listeners {
    pub objective: Option<Listener<ObjectiveReport>>,
    pub connection: Option<Listener<Connection>>,
}

impl<E> std::fmt::Debug for Listener<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Listener")
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

/// Catches a panic in a callback, so that the other reports are still delivered.
fn guarded(call: impl FnOnce()) {
    if std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).is_err() {
        tracing::error!("a callback panicked");
    }
}

impl Outcome {
    pub(super) fn has_callback(&self) -> bool {
        match self {
            Self::Delivered(delivered) => delivered.tokens.iter().any(Token::is_callback),
            Self::Failed(failed, _) => failed.tokens.iter().any(Token::is_callback),
            Self::Resolved(..) | Self::Objective(..) | Self::Connection(..) => true,
        }
    }

    /// Reports the result to every recipient, and returns the emptied token vector for reuse.
    pub(super) fn report(self, failures: &Failures) -> Vec<Token> {
        match self {
            Self::Objective(report, Listener(call)) => {
                guarded(|| call(&report));
                Vec::new()
            }
            Self::Connection(connection, Listener(call)) => {
                guarded(|| call(&connection));
                Vec::new()
            }
            Self::Resolved(batch, resolution) => {
                batch.resolve(&resolution);
                Vec::new()
            }
            Self::Delivered(delivered) => {
                let mut report = Report::of_first(&delivered);
                let Delivered { mut tokens, base_offset, .. } = delivered;
                let mut shared: Option<BatchResult> = None;
                for (index, token) in (0u32..).zip(tokens.drain(..)) {
                    report.offset = base_offset.map(|base| base.advance(index.into()));
                    match token {
                        Token::Unreported => {}
                        Token::Handle(cell) => {
                            let first =
                                || Arc::new(Ok(Report { offset: base_offset, ..report.clone() }));
                            cell.complete(shared.get_or_insert_with(first), index);
                        }
                        Token::OneOf(results, at) => results.complete(at, Ok(report.clone())),
                        Token::Callback(callback, tag) => guarded(|| callback(tag, Ok(&report))),
                    }
                }
                tokens
            }
            Self::Failed(Failed { mut tokens, error, topic, .. }, unknown) => {
                // If nobody waits for these records, warn now, because the next flush may be hours away. Outages are
                // logged separately.
                let is_forgotten = tokens.iter().any(|token| matches!(token, Token::Unreported));
                let must_warn = is_forgotten && !error.may_retry() && !failures.has_new(&topic);

                let count = tokens.iter().filter(|token| !token.is_callback()).count();
                let failure = failures.add(&topic, error.clone(), count as u64);
                if must_warn {
                    tracing::warn!(%topic, %error, "records have failed, as the next flush will report");
                }

                let shared = Arc::new(Err(failure.clone()));
                for (index, token) in tokens.drain(..).enumerate() {
                    let own = unknown.get(index);
                    let error = own.unwrap_or(&error);
                    let result = || Err(failure.with_error(error.clone()));
                    match token {
                        Token::Unreported => {}
                        Token::Handle(cell) if own.is_none() => cell.complete(&shared, 0),
                        Token::Handle(cell) => cell.complete(&Arc::new(result()), 0),
                        Token::OneOf(results, at) => results.complete(at, result()),
                        Token::Callback(callback, tag) => guarded(|| callback(tag, Err(error))),
                    }
                }
                tokens
            }
        }
    }
}
