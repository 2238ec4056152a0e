//! How the loop and a thread's other tasks yield to each other.
//!
//! Neither executor exposes whether a task is ready, but both run tasks in the order in which they were woken. So if
//! the loop yields and is then the first task to run, the other tasks were all waiting.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use futures_lite::future::yield_now;

use crate::Reactor;

/// Time budget for one kind of work in one pass of the loop. The last item may exceed it.
pub const QUANTUM: Duration = Duration::from_micros(200);

/// Number of yields after which the loop continues, even if tasks keep waking each other.
const YIELDS_MAX: u32 = 4;

#[derive(Default)]
pub(crate) struct Scheduler {
    /// Polls of all tasks so far, the loop included.
    polls: Cell<u64>,
    /// The loop's waker. Set while the loop is sleeping so that the executor can park.
    sleeping_loop: Cell<Option<Waker>>,
    /// Tasks that have yielded with work left. Each pass resumes one of them.
    yielded: RefCell<VecDeque<Waker>>,
    /// End of the quantum that the tasks share in this pass. `None` until a task starts the quantum.
    quantum_end: Cell<Option<Instant>>,
}

impl Scheduler {
    /// Wraps a task so that the loop sees each of its polls. The task no longer runs once the reactor has shut down.
    pub fn observe<T>(mut task: impl Future<Output = T> + Unpin) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            let Some(reactor) = Reactor::try_current() else { return Poll::Pending };
            let scheduler = reactor.scheduler();
            scheduler.polls.update(|polls| polls + 1);
            if let Some(sleeping_loop) = scheduler.sleeping_loop.take() {
                sleeping_loop.wake();
            }
            task.poll(cx)
        })
    }

    pub fn begin_quantum(&self) {
        self.quantum_end.set(None);
        if let Some(task) = self.yielded.borrow_mut().pop_front() {
            task.wake();
        }
    }

    /// Returns true if no task has work left.
    pub async fn run_tasks(&self) -> bool {
        for _ in 0..YIELDS_MAX {
            let polls_before = self.polls.get();
            yield_now().await;
            // The one additional poll is the loop's own, so no other task was ready.
            if self.polls.get() == polls_before + 1 {
                return self.yielded.borrow().is_empty();
            }
        }
        false
    }

    /// Waits until `source` is ready or any task has run, since that task may have left work for the loop.
    pub async fn until_a_task_runs(&self, mut source: impl FnMut(&mut Context<'_>) -> Poll<()>) {
        let polls_before = self.polls.get();
        poll_fn(|cx| {
            if source(cx).is_ready() || self.polls.get() != polls_before {
                return Poll::Ready(());
            }
            self.sleeping_loop.set(Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    /// Starts this pass's quantum, unless a task has already started it. Returns whether the quantum is used up.
    fn is_quantum_over(&self) -> bool {
        let now = Instant::now();
        let end = self.quantum_end.get().unwrap_or(now + QUANTUM);
        self.quantum_end.set(Some(end));
        now >= end
    }
}

/// Waits for a later pass of the loop, queueing behind the tasks that yielded earlier.
pub(crate) async fn yield_to_loop() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        Reactor::current().scheduler().yielded.borrow_mut().push_back(cx.waker().clone());
        Poll::Pending
    })
    .await;
}

/// Waits for a later pass if the tasks have used up their [`QUANTUM`]. A task calls this before each item of a long job.
pub async fn yield_if_due() {
    if Reactor::current().scheduler().is_quantum_over() {
        yield_to_loop().await;
        Reactor::current().scheduler().quantum_end.set(Some(Instant::now() + QUANTUM));
    }
}
