//! One deadline for a whole shutdown, however many handles the application closes on the way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{AsyncClient, Client};

/// A close that has waited this long passes its deadline on to a close that begins within `SUCCESSOR_GAP_MAX`. Closes
/// that succeed quickly pass nothing on, so an application may open and close handles all day.
const SLOW_CLOSE: Duration = Duration::from_millis(250);
const SUCCESSOR_GAP_MAX: Duration = Duration::from_secs(1);
/// The time that a close gets even if its predecessors have used up the deadline. It is enough on a healthy cluster, in
/// case the time went to the application's own work.
const CLOSE_TIME_MIN: Duration = Duration::from_millis(500);

/// The shutdown state of a client.
#[derive(Debug)]
pub(super) struct Shutdown {
    timeout: Duration,
    has_begun: AtomicBool,
    last_slow_close: Arc<Mutex<Option<SlowClose>>>,
}

#[derive(Clone, Copy, Debug)]
struct SlowClose {
    /// When the first close of its series began.
    series_start: Instant,
    end: Instant,
}

/// A close in progress. Drop it when the application stops waiting.
#[derive(Debug)]
pub(super) struct Closing {
    timeout: Duration,
    start: Instant,
    series_start: Instant,
    last_slow_close: Arc<Mutex<Option<SlowClose>>>,
}

impl Client {
    /// Starts the client's shutdown, typically on SIGTERM. Returns immediately, and does nothing if called again.
    ///
    /// From now on, consumers, group members and workers return [`Error::Closed`](crate::Error::Closed) instead of further
    /// records, their iterators and streams end, and job runners stop. Everything else keeps working, so that the
    /// application can finish what it has begun, and then call [`close`](Self::close).
    ///
    /// After the [close timeout](crate::Builder::close_timeout), 7 s by default, the client closes itself. That ends every
    /// call that is still waiting, including sends, flushes, commits and transactions.
    ///
    /// ```no_run
    /// # use corelog::{Builder, group::GroupConfig};
    /// # fn wait_for_sigterm() {}
    /// let client = Builder::from_env().connect()?;
    /// let signaled = client.clone();
    /// std::thread::spawn(move || {
    ///     wait_for_sigterm();
    ///     signaled.begin_shutdown();
    /// });
    ///
    /// let mut consumer = client.join(GroupConfig::new("billing", ["orders"]))?;
    /// for record in consumer.iter_blocking() {
    ///     record?.done();
    /// }
    /// client.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn begin_shutdown(&self) {
        let (shutdown, shared) = (&self.inner.shutdown, &self.inner.shared);
        if shutdown.has_begun.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut step = shared.step();
        step.core.wake_consumers();
        step.finish();

        // The thread must not keep the client alive.
        let (timeout, client) = (shutdown.timeout, Arc::downgrade(shared));
        let timer = std::thread::Builder::new().name("corelog-shutdown".into()).spawn(move || {
            std::thread::sleep(timeout);
            client.upgrade().inspect(|shared| shared.stop_now());
        });
        if let Err(error) = timer {
            tracing::error!(%error, "cannot start the shutdown timer: closing the client now");
            shared.stop_now();
        }
    }

    /// Whether [`begin_shutdown`](Self::begin_shutdown) has been called. A loop that only sends can use this to end.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.inner.shutdown.has_begun()
    }
}

impl AsyncClient {
    /// Like [`Client::begin_shutdown`].
    pub fn begin_shutdown(&self) {
        self.client.begin_shutdown();
    }

    /// Returns a future that [begins the shutdown](Client::begin_shutdown) when `signal` completes. Spawn it as a task, so
    /// that it runs even while the application waits for a commit. The future does not keep the client alive.
    pub fn begin_shutdown_on<F: Future>(&self, signal: F) -> impl Future<Output = ()> + use<F> {
        let client = Arc::downgrade(&self.client.inner);
        async move {
            signal.await;
            if let Some(inner) = client.upgrade() {
                Client { inner }.begin_shutdown();
            }
        }
    }

    /// Like [`Client::is_shutting_down`].
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.client.is_shutting_down()
    }
}

impl Shutdown {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, has_begun: false.into(), last_slow_close: Arc::default() }
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    /// Begins a close with the default timeout, which it shares with the closes just before it.
    pub fn begin_close(&self) -> Closing {
        let start = Instant::now();
        let predecessor =
            lock(&self.last_slow_close).filter(|last| start < last.end + SUCCESSOR_GAP_MAX);
        Closing {
            timeout: self.timeout,
            start,
            series_start: predecessor.map_or(start, |last| last.series_start),
            last_slow_close: Arc::clone(&self.last_slow_close),
        }
    }
}

impl Closing {
    pub fn time_left(&self) -> Duration {
        let left = self.timeout.saturating_sub(self.series_start.elapsed());
        left.max(CLOSE_TIME_MIN.min(self.timeout))
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        // A series ends at some point, or else an application that keeps closing handles during a long outage would
        // never get a full timeout again.
        let end = Instant::now();
        let is_series_over = self.start - self.series_start > self.timeout.saturating_mul(2);
        if end - self.start >= SLOW_CLOSE && !is_series_over {
            *lock(&self.last_slow_close) = Some(SlowClose { series_start: self.series_start, end });
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);

    /// Ends a close that has waited for this long, and returns the time that the next close gets.
    fn time_left_after_a_close_of(waited: Duration) -> Duration {
        let shutdown = Shutdown::new(TIMEOUT);
        let mut first = shutdown.begin_close();
        first.start -= waited;
        first.series_start = first.start;
        drop(first);

        // However slowly this test runs, the next close counts as a direct successor.
        if let Some(slow) = lock(&shutdown.last_slow_close).as_mut() {
            slow.end += TIMEOUT;
        }
        shutdown.begin_close().time_left()
    }

    #[test]
    fn close_after_a_slow_close_gets_only_the_rest_of_the_timeout_but_some_time() {
        assert!(time_left_after_a_close_of(TIMEOUT / 3) <= TIMEOUT * 2 / 3);
        assert_eq!(time_left_after_a_close_of(TIMEOUT), CLOSE_TIME_MIN);
    }
}
