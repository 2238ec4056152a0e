//! The final outcome of a record that has failed with [`Error::OutcomeUnknown`].

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread::{self, ThreadId};
use std::time::Duration;

use crate::engine::Failed;
use crate::{Error, Report};

/// A record that was sent, but whose outcome is not known yet. Await it, [`wait`](Self::wait) for it, or ask to
/// [be told](Self::on_resolved). Cheap to clone.
///
/// The client resolves such a record as soon as its partition has a leader and a quorum, whether or not you keep this
/// handle. It does not send the record again to find out. The leader either finds the record in its log, or commits a fence that
/// keeps any copy that is still in transit from being stored.
///
/// This function stores an order exactly once, through any outage of up to a day:
///
/// ```no_run
/// use corelog::{AsyncProducer, Error, Record, Report, Resolution};
///
/// async fn place(producer: &AsyncProducer, order: &Record<'_>) -> Result<Report, Error> {
///     loop {
///         match producer.send_and_wait(order).await {
///             Err(Error::OutcomeUnknown(pending)) => match pending.await {
///                 Resolution::Stored(report) => return Ok(report),
///                 Resolution::NeverStored => continue,
///                 Resolution::Indeterminate(cause) => return Err(cause),
///             },
///             Err(Error::Full) => return Err(Error::Full),
///             Err(error) if error.may_retry() => continue,
///             result => return result,
///         }
///     }
/// }
/// ```
///
/// Only the sending client knows the record's producer id and sequence, so resolve records before you close the client.
#[derive(Clone)]
pub struct PendingRecord {
    batch: Arc<PendingBatch>,
    /// The record's position in its batch.
    position: u32,
    cause: Arc<Error>,
}

/// The final outcome of a [`PendingRecord`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolution {
    /// The record is stored, once.
    Stored(Report),
    /// The record is not stored, and never will be. Sending it again cannot cause a duplicate.
    NeverStored,
    /// The outcome cannot be determined, and only the topic's contents can tell. The error is an [`Error::Indeterminate`]
    /// with the reason.
    ///
    /// The brokers forget a producer after a day, if too many other producers evict it, or if its batches are corrupt.
    /// The client also gives up if it is closed, if it loses access to the topic, or if the topic is deleted. Records
    /// with the durability level `none` are never resolved.
    Indeterminate(Error),
}

/// The state that the pending records of one batch share.
pub(crate) struct PendingBatch {
    state: Mutex<State>,
    resolved: Condvar,
    /// The thread that has to run for the batch to be resolved, and that therefore must not wait for it.
    resolver: ThreadId,
}

enum State {
    Waiting {
        wakers: Vec<Waker>,
        callbacks: Vec<(u32, Callback)>,
    },
    /// A report in this resolution is that of the batch's first record.
    Resolved(Resolution),
}

type Callback = Box<dyn FnOnce(Resolution) + Send>;

/// The batches that a client is resolving, by the engine's id.
#[derive(Debug, Default)]
pub(crate) struct PendingBatches {
    batches: BTreeMap<u64, Arc<PendingBatch>>,
    /// The IO thread, if the client has one. Otherwise the polling thread resolves the batches.
    pub resolver: Option<ThreadId>,
}

impl PendingRecord {
    /// The error that left the outcome unknown.
    #[must_use]
    pub fn cause(&self) -> &Error {
        &self.cause
    }

    /// The final outcome, if it is known by now. Never blocks.
    #[must_use]
    pub fn resolution(&self) -> Option<Resolution> {
        self.batch.lock().resolution_at(self.position)
    }

    /// Blocks until the outcome is final, which takes as long as the outage lasts, but at most a day.
    ///
    /// A delivery callback, and the thread that polls a [`PolledProducer`](crate::PolledProducer), must not wait for their
    /// own client. They get [`Resolution::Indeterminate`] with the cause [`Error::WouldDeadlock`] instead.
    #[must_use]
    pub fn wait(&self) -> Resolution {
        self.wait_for(Duration::MAX)
            .unwrap_or_else(|| Resolution::indeterminate(Error::WouldDeadlock))
    }

    /// Like [`wait`](Self::wait), but returns `None` if the outcome is still unknown after `timeout`, or if this thread
    /// must not wait.
    #[must_use]
    pub fn wait_for(&self, timeout: Duration) -> Option<Resolution> {
        if thread::current().id() == self.batch.resolver {
            return self.resolution();
        }
        let is_waiting = |state: &mut State| matches!(state, State::Waiting { .. });
        let waited = self.batch.resolved.wait_timeout_while(self.batch.lock(), timeout, is_waiting);
        waited.unwrap_or_else(PoisonError::into_inner).0.resolution_at(self.position)
    }

    /// Calls `callback` once, with the final outcome. It runs on the client's IO thread, or inside a poll of a
    /// [`PolledProducer`](crate::PolledProducer), so it must not block. If the outcome is already known, it runs now.
    pub fn on_resolved(&self, callback: impl FnOnce(Resolution) + Send + 'static) {
        let mut state = self.batch.lock();
        let resolution = match &mut *state {
            State::Waiting { callbacks, .. } => {
                return callbacks.push((self.position, Box::new(callback)));
            }
            State::Resolved(resolution) => resolution.at(self.position),
        };
        drop(state);
        callback(resolution);
    }
}

impl Future for PendingRecord {
    type Output = Resolution;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Resolution> {
        match &mut *self.batch.lock() {
            State::Resolved(resolution) => Poll::Ready(resolution.at(self.position)),
            State::Waiting { wakers, .. } => {
                if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                    wakers.push(context.waker().clone());
                }
                Poll::Pending
            }
        }
    }
}

/// Two handles are equal if they refer to the same record.
impl PartialEq for PendingRecord {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.batch, &other.batch) && self.position == other.position
    }
}

impl Eq for PendingRecord {}

impl fmt::Debug for PendingRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingRecord").field("cause", &self.cause).finish_non_exhaustive()
    }
}

impl Resolution {
    /// Converts the resolution of a batch into that of one of its records.
    fn at(&self, position: u32) -> Self {
        match self.clone() {
            Self::Stored(report) => {
                let offset = report.offset.map(|first| first.advance(position.into()));
                Self::Stored(Report { offset, ..report })
            }
            Self::NeverStored => Self::NeverStored,
            Self::Indeterminate(cause) => Self::indeterminate(cause),
        }
    }

    /// Applications pass this error on as the record's result, so it must not look definite even if its cause is.
    fn indeterminate(cause: Error) -> Self {
        Self::Indeterminate(Error::Indeterminate(Arc::new(cause)))
    }
}

impl State {
    fn resolution_at(&self, position: u32) -> Option<Resolution> {
        match self {
            Self::Waiting { .. } => None,
            Self::Resolved(resolution) => Some(resolution.at(position)),
        }
    }
}

impl PendingBatch {
    fn new(state: State, resolver: ThreadId) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(state), resolved: Condvar::new(), resolver })
    }

    /// Wakes the waiters and runs the callbacks. The caller must not hold the client's lock.
    pub(crate) fn resolve(&self, resolution: &Resolution) {
        let before = std::mem::replace(&mut *self.lock(), State::Resolved(resolution.clone()));
        self.resolved.notify_all();
        let State::Waiting { wakers, callbacks } = before else { return };

        wakers.into_iter().for_each(Waker::wake);
        for (position, callback) in callbacks {
            if catch_unwind(AssertUnwindSafe(|| callback(resolution.at(position)))).is_err() {
                tracing::error!("a resolution callback panicked");
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for PendingBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingBatch")
    }
}

impl PendingBatches {
    /// Returns an error with a handle for each of the failed records. The list is empty if the failure is definite.
    pub(crate) fn on_failed<T>(&mut self, failed: &Failed<T>) -> Vec<Error> {
        if failed.error.is_definite() {
            return Vec::new();
        }
        let resolver = self.resolver.unwrap_or_else(|| thread::current().id());
        let cause = Arc::new(failed.error.clone());
        let error_of = |batch: &Arc<PendingBatch>, position| {
            let (batch, cause) = (Arc::clone(batch), Arc::clone(&cause));
            Error::OutcomeUnknown(PendingRecord { batch, position, cause })
        };

        let Some(unresolved) = &failed.unresolved else {
            let state = State::Resolved(Resolution::Indeterminate(failed.error.clone()));
            return vec![error_of(&PendingBatch::new(state, resolver), 0); failed.tokens.len()];
        };
        let batch = self.batches.entry(unresolved.batch).or_insert_with(|| {
            PendingBatch::new(
                State::Waiting { wakers: Vec::new(), callbacks: Vec::new() },
                resolver,
            )
        });
        unresolved.positions.iter().map(|position| error_of(batch, *position)).collect()
    }

    /// Removes a batch that the engine has resolved.
    pub(crate) fn take(&mut self, batch: u64) -> Option<Arc<PendingBatch>> {
        self.batches.remove(&batch)
    }
}
