//! A runtime-independent timeout for futures. Only shutdown needs it, so one thread per timeout is acceptable.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::task::Poll;
use std::time::Duration;

use super::signal::Signal;

/// Runs a future for at most `timeout`. Returns `None` on timeout, or if no thread could be spawned.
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
