//! Tasks, and blocking calls on the thread pool.

use std::any::Any;
use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use futures_lite::FutureExt;

use crate::reactor::in_glommio;
use crate::scheduler::Scheduler;
use crate::{IoBackend, backend};

/// A task handle. Awaiting it returns the task's result. If the handle is dropped, the task keeps running.
pub struct Task<T>(Handle<T>);

enum Handle<T> {
    IoUring(glommio::task::JoinHandle<T>),
    Threads(tokio::task::JoinHandle<T>),
}

/// Starts a task on the calling thread's executor. glommio may poll the task within this call, but tokio never does.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> Task<T> {
    // Boxed, so that the code of both executors is not monomorphized for each future type.
    let future = Scheduler::observe(future.boxed_local());
    Task(match backend() {
        IoBackend::IoUring => Handle::IoUring(glommio::spawn_local(future).detach()),
        IoBackend::Threads => Handle::Threads(tokio::task::spawn_local(report_panic(future))),
    })
}

impl<T> Task<T> {
    /// Cancels the task, and waits until its future is dropped. The loop must have ended already, because a running
    /// loop would not notice the cancellation.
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
    /// A tokio task's panic, held until it is passed to the main future.
    static PANIC: RefCell<Option<Box<dyn Any + Send>>> = const { RefCell::new(None) };
    static MAIN_WAKER: RefCell<Waker> = RefCell::new(Waker::noop().clone());
}

/// tokio would catch a task's panic and keep running the other tasks, even though an assertion about their shared state
/// has just failed. This wrapper instead stops all polling of tasks, and makes the main future panic.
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

/// Awaits `main`, or resumes the panic that [`report_panic`] has caught.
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

/// Runs a blocking call on the executor's thread pool.
pub async fn spawn_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    // Box the call, so that the code of both executors is not monomorphized for each closure type.
    let call: Box<dyn FnOnce() -> T + Send> = Box::new(call);
    match backend() {
        IoBackend::IoUring => in_glommio(glommio::executor().spawn_blocking(call)).await,
        IoBackend::Threads => {
            tokio::task::spawn_blocking(call).await.expect("a call on the pool has panicked")
        }
    }
}
