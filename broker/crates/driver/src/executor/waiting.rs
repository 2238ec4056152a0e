//! How the tasks of an executor wait for each other.

use std::task::{Context, Poll, Waker};

/// The waker of a task that is waiting for its shard's state to change.
#[derive(Debug, Default)]
pub struct WaitingTask(Option<Waker>);

impl WaitingTask {
    /// Registers the current task for the next [`Self::wake`]. Always returns `Pending`, which the task can return from
    /// its own poll.
    pub fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        match &self.0 {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => self.0 = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Wakes the task, if one is waiting.
    pub fn wake(&mut self) {
        if let Some(waker) = self.0.take() {
            waker.wake();
        }
    }
}
