//! Flushing and client shutdown, either through `close` or when the last handle is dropped.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::core::Shared;
use super::signal::Signal;
use super::{AsyncClient, Client, Inner};
use crate::Error;
use crate::engine::AdminReply;
use crate::error::report_at_drop;

/// Time allowed for running the callbacks of the records that fail when closing ends.
const LAST_CALLBACKS_MAX: Duration = Duration::from_secs(1);

impl Client {
    /// Like [`close_within`](Self::close_within), but uses what is left of the
    /// [close timeout](super::Builder::close_timeout), which defaults to 7 s.
    ///
    /// # Errors
    /// As for [`close_within`](Self::close_within).
    pub fn close(self) -> Result<(), Error> {
        self.inner.shared.close(self.inner.shutdown.begin_close().time_left())
    }

    /// Closes the client, including all its clones and handles, within the given timeout.
    ///
    /// In-flight records are delivered, group members commit their finished records and leave, and workers finish
    /// sending their job acknowledgments. Any records still pending at the timeout fail. Later calls return
    /// [`Error::Closed`], and streams end. Slow delivery callbacks may add 1 s.
    ///
    /// # Errors
    /// - [`Error::RecordsFailed`] with the failures that no handle, callback or flush has returned.
    /// - Otherwise, the error that kept a member or worker from finishing. Some records will be processed again.
    /// - [`Error::WouldDeadlock`] inside a callback. The client stays open.
    pub fn close_within(self, timeout: Duration) -> Result<(), Error> {
        self.inner.shared.close(timeout)
    }
}

impl AsyncClient {
    /// Like [`Client::close`]. Await it before `main` returns.
    ///
    /// # Errors
    /// As for [`Client::close_within`].
    pub async fn close(self) -> Result<(), Error> {
        let closing = self.client.inner.shutdown.begin_close();
        self.close_within(closing.time_left()).await
    }

    /// Like [`Client::close_within`].
    ///
    /// # Errors
    /// As for [`Client::close_within`].
    pub async fn close_within(self, timeout: Duration) -> Result<(), Error> {
        let shared = &self.client.inner.shared;
        let mut seen = shared.failures.reported();
        let stopped = shared.stop_in_background(timeout, |_| {});
        let outcome = poll_fn(|context| stopped.poll(context)).await;
        shared.failures.report_since(&mut seen).and(outcome)
    }
}

impl Shared {
    /// Sends lingering batches. Returns a signal for the flush's completion, unless this thread must not wait for it.
    pub(super) fn begin_flush(&self) -> Option<Arc<Signal<()>>> {
        if self.is_stepping_here() {
            return None;
        }
        let signal = Arc::new(Signal::default());
        if self.stopped.is_set() {
            signal.set(());
            return Some(signal);
        }

        let mut step = self.step();
        let core = &mut *step.core;
        let flush = core.engine.flush(step.now, &mut core.effects);
        let is_io_thread = self.is_io_thread();
        if !is_io_thread {
            core.notifications.flushes.insert(flush, Arc::clone(&signal));
        }
        step.finish();
        (!is_io_thread).then_some(signal)
    }

    fn close(&self, timeout: Duration) -> Result<(), Error> {
        self.check_may_block()?;
        let mut seen = self.failures.reported();
        let outcome = self.stop(timeout);
        self.failures.report_since(&mut seen).and(outcome)
    }

    /// Finishes the work in progress and stops the IO thread. Any error comes from a group member or a worker.
    fn stop(&self, timeout: Duration) -> Result<(), Error> {
        let until = Instant::now().checked_add(timeout);
        let departures = self.dismiss_members(timeout);
        if let Some(flushed) = self.begin_flush() {
            flushed.wait_until(until);
        }

        let mut outcome = Ok(());
        for departure in departures.iter().filter(|_| !self.is_io_thread()) {
            let answer =
                departure.wait_until(until).unwrap_or(Err(Error::DeadlineExceeded { sent: true }));
            outcome = outcome.and(answer.map(drop));
        }

        self.stop_now();
        if !self.is_io_thread() {
            // Allow extra time for the last callbacks. The wait can only time out if a callback blocks the IO thread.
            let until = until.map(|until| until.max(Instant::now() + LAST_CALLBACKS_MAX));
            self.stopped.wait_until(until).ok_or(Error::DeadlineExceeded { sent: true })?;
            // Waiting consumed the signal, so set it again for the next handle.
            self.stopped.set(());
        }
        outcome
    }

    /// Tells the IO thread to close the client, which fails everything that is still in progress.
    pub(super) fn stop_now(&self) {
        self.lock().is_stopping = true;
        self.wake();
    }

    /// Makes all group members leave and all workers drain. Returns a completion signal for each.
    fn dismiss_members(&self, timeout: Duration) -> Vec<Arc<Signal<Result<AdminReply, Error>>>> {
        let mut step = self.step();
        let core = &mut *step.core;
        let mut departures = Vec::new();
        for request in core.engine.dismiss_members(step.now, timeout, &mut core.effects) {
            departures.push(Arc::clone(core.notifications.requests.entry(request).or_default()));
        }
        step.finish();
        departures
    }

    /// Runs [`Self::stop`] and `then` on another thread, or on this one if no thread can be spawned.
    fn stop_in_background(
        self: &Arc<Self>,
        timeout: Duration,
        then: fn(&Self),
    ) -> Arc<Signal<Result<(), Error>>> {
        let stopped = Arc::new(Signal::default());
        let signal = Arc::clone(&stopped);
        let shared = Arc::clone(self);
        let stop = move || {
            signal.set(shared.stop(timeout));
            then(&shared);
        };
        if std::thread::Builder::new().name("corelog-close".into()).spawn(stop.clone()).is_err() {
            stop();
        }
        stopped
    }

    fn log_unreported_failures(&self) {
        if let Err(failures) = self.failures.report_since(&mut self.failures.reported()) {
            report_at_drop(failures);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let timeout = self.shutdown.begin_close().time_left();
        if !*self.is_async.get_mut() && !self.shared.is_io_thread() {
            // If a member fails to commit, the only consequence is that records are processed again.
            _ = self.shared.stop(timeout);
            return self.shared.log_unreported_failures();
        }

        // Report the records in flight now, because the process may exit before the background thread can report
        // anything.
        let records = self.shared.lock().engine.records_in_flight();
        if records > 0 {
            report_at_drop(format_args!(
                "{records} records are still in flight, and are lost if the process ends now"
            ));
        }
        self.shared.log_unreported_failures();
        self.shared.stop_in_background(timeout, Shared::log_unreported_failures);
    }
}
