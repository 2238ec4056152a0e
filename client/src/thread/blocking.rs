//! Blocks a plain thread on one of the client's futures. While it waits, the thread reads the sockets if it can: see
//! `poller`.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use super::core::Shared;
use super::mark::ThreadMark;
use super::poller::Reader;
use super::signal::Signal;
use crate::Error;

/// Timeout resolution when waiting on the sockets. The remainder of a timeout is spent on a condition variable, which
/// is exact.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The waker of a blocked thread.
struct Blocked {
    woken: Signal<()>,
    /// Identifies the blocked thread while it is reading the sockets, because a waker must then also interrupt the
    /// thread's wait for socket events.
    ///
    /// No wake-up is lost: the thread sets this mark before it checks `woken`, and a waker reads the mark after it sets
    /// `woken`. So either the thread sees the signal, or the waker sees the mark.
    reading_thread: ThreadMark,
    socket_waker: Arc<mio::Waker>,
}

/// Closes the client if a read panics, because the remaining events are lost. A panic on the IO thread has the same
/// effect.
struct StopOnPanic<'a>(&'a Shared);

impl Shared {
    /// Runs a future on this thread. Returns `None` if it is not ready by `until`.
    ///
    /// # Errors
    /// [`Error::WouldDeadlock`] if the future is pending and this thread must not block.
    pub(super) fn block_until<R>(
        &self,
        until: Option<Instant>,
        future: impl Future<Output = R>,
    ) -> Result<Option<R>, Error> {
        // If this thread is inside an engine step, it already holds the lock, and polling the future may try to take
        // the lock again.
        if self.is_stepping_here() {
            return Err(Error::WouldDeadlock);
        }
        let blocked = Arc::new(Blocked {
            woken: Signal::default(),
            reading_thread: ThreadMark::default(),
            socket_waker: Arc::clone(&self.poller.waker),
        });
        let (waker, mut future) = (Waker::from(Arc::clone(&blocked)), pin!(future));
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(Some(result));
            }
            let has_time_left = until.is_none_or(|until| Instant::now() < until);
            if has_time_left {
                self.check_may_block()?;
            }
            if socket_timeout(until) != Some(Duration::ZERO) {
                self.poller.lend(|reader| blocked.read_until_woken(self, reader, until));
            }
            if blocked.woken.wait_until(until).is_none() {
                return Ok(None);
            }
        }
    }
}

impl Blocked {
    fn read_until_woken(&self, shared: &Shared, reader: &mut Reader, until: Option<Instant>) {
        self.reading_thread.set_to_this_thread();
        let guard = StopOnPanic(shared);
        while !self.woken.is_set() && shared.poller.may_lend() {
            let left = socket_timeout(until);
            // After an error the IO thread takes over, and reports the error if it persists.
            if left == Some(Duration::ZERO) || reader.wait(left).is_err() {
                break;
            }
            reader.handle_events(shared, |step, _| step.finish());
        }
        std::mem::forget(guard);
        self.reading_thread.clear();
    }
}

/// How long a thread may wait on the sockets, or `None` for no limit.
fn socket_timeout(until: Option<Instant>) -> Option<Duration> {
    until.map(|until| until.saturating_duration_since(Instant::now() + RESOLUTION))
}

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        self.0.lock().is_stopping = true;
        self.0.wake();
    }
}

impl Wake for Blocked {
    fn wake(self: Arc<Self>) {
        self.woken.set(());
        if self.reading_thread.is_another_thread()
            && let Err(error) = self.socket_waker.wake()
        {
            tracing::error!(%error, "a thread that waits for the client cannot be woken");
        }
    }
}
