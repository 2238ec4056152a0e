//! Tasks, and how they give way to each other.

use std::any::Any;
use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_lite::FutureExt;

use crate::{IoBackend, backend, sleep};

/// Handle of a task. Awaiting it gives the task's result. If the handle is dropped, the task goes on.
pub struct Task<T>(Handle<T>);

enum Handle<T> {
    IoUring(glommio::task::JoinHandle<T>),
    Threads(tokio::task::JoinHandle<T>),
}

/// Starts a task on the calling thread's executor. glommio may poll the task within this call, and tokio never does.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> Task<T> {
    // Boxed, so that the code of both executors is not compiled again for each type of future.
    let future = future.boxed_local();
    Task(match backend() {
        IoBackend::IoUring => Handle::IoUring(glommio::spawn_local(future).detach()),
        IoBackend::Threads => Handle::Threads(tokio::task::spawn_local(report_panic(future))),
    })
}

impl<T> Task<T> {
    /// Ends the task, and waits until its future is dropped.
    pub async fn cancel(self) {
        match self.0 {
            Handle::IoUring(handle) => {
                handle.cancel();
                handle.await;
            }
            Handle::Threads(handle) => {
                handle.abort();
                _ = handle.await;
            }
        }
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let result = match &mut self.0 {
            Handle::IoUring(handle) => ready!(handle.poll(cx)),
            Handle::Threads(handle) => ready!(handle.poll(cx)).ok(),
        };
        Poll::Ready(result.expect("only `cancel` ends a task early, and it consumes the handle"))
    }
}

thread_local! {
    /// The panic of a task of tokio, on its way to the main future.
    static PANIC: RefCell<Option<Box<dyn Any + Send>>> = const { RefCell::new(None) };
    static MAIN_WAKER: RefCell<Waker> = RefCell::new(Waker::noop().clone());
}

/// tokio would catch a task's panic and run the other tasks, on state whose assertion has just failed.
/// With this wrapper no task is polled again, and the main future panics.
fn report_panic<T>(mut task: impl Future<Output = T> + Unpin) -> impl Future<Output = T> {
    poll_fn(move |cx| {
        if PANIC.with_borrow(Option::is_some) {
            return Poll::Pending;
        }
        catch_unwind(AssertUnwindSafe(|| task.poll(cx))).unwrap_or_else(|panic| {
            PANIC.set(Some(panic));
            MAIN_WAKER.with_borrow(Waker::wake_by_ref);
            Poll::Pending
        })
    })
}

/// Awaits `main`, or continues the panic that [`report_panic`] has caught.
pub(crate) async fn until_a_task_panics<T>(main: impl Future<Output = T>) -> T {
    let mut main = pin!(main);
    poll_fn(|cx| {
        if let Some(panic) = PANIC.take() {
            resume_unwind(panic);
        }
        MAIN_WAKER.with_borrow_mut(|waker| waker.clone_from(cx.waker()));
        main.as_mut().poll(cx)
    })
    .await
}

/// Runs a call that blocks on the executor's pool of threads.
pub async fn spawn_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    // Boxed for the same reason as a task.
    let call: Box<dyn FnOnce() -> T + Send> = Box::new(call);
    match backend() {
        IoBackend::IoUring => glommio::executor().spawn_blocking(call).await,
        IoBackend::Threads => {
            tokio::task::spawn_blocking(call).await.expect("a call on the pool has panicked")
        }
    }
}

/// Queues the calling task behind the tasks that are ready.
pub async fn yield_now() {
    match backend() {
        IoBackend::IoUring => glommio::executor().yield_now().await,
        IoBackend::Threads => futures_lite::future::yield_now().await,
    }
}

/// Like [`yield_now`], and also lets the executor process its timers and I/O completions.
pub async fn yield_to_io() {
    match backend() {
        // glommio polls its rings only when no task is ready, or after 100 ms. So the task must really sleep.
        IoBackend::IoUring => sleep(Duration::from_micros(2)).await,
        IoBackend::Threads => tokio::task::yield_now().await,
    }
}
