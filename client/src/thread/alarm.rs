//! A time limit for a future, on any runtime. Only shutdowns need one, so each may cost a thread.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::task::Poll;
use std::time::Duration;

use super::signal::Signal;

/// Runs a future for at most `timeout`. None: the time was up, or the system has refused a thread.
pub(super) async fn within<R>(timeout: Duration, future: impl Future<Output = R>) -> Option<R> {
    let alarm = Arc::new(Signal::default());
    let ringing = Arc::clone(&alarm);
    // Dropping the sender ends the thread early.
    let (_sender, canceled) = channel::<()>();
    let started = std::thread::Builder::new().name("corelog-alarm".into()).spawn(move || {
        if canceled.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            ringing.set(());
        }
    });
    if started.is_err() {
        alarm.set(());
    }

    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => alarm.poll(context).map(|()| None),
    })
    .await
}
