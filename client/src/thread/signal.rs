//! A value that one thread sets and another one waits for, blocking or as a future.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

#[derive(Debug)]
pub(super) struct Signal<V> {
    state: Mutex<State<V>>,
    came: Condvar,
}

#[derive(Debug)]
struct State<V> {
    value: Option<V>,
    waker: Option<Waker>,
    /// Whether a thread has started waiting since a value was last set. If not, setting a value skips the system call
    /// that wakes the waiter.
    has_blocked: bool,
}

impl<V> Default for Signal<V> {
    fn default() -> Self {
        Self {
            state: Mutex::new(State { value: None, waker: None, has_blocked: false }),
            came: Condvar::new(),
        }
    }
}

impl<V> Signal<V> {
    fn lock(&self) -> MutexGuard<'_, State<V>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, value: V) {
        let mut state = self.lock();
        state.value = Some(value);
        let waker = state.waker.take();
        let has_blocked = std::mem::take(&mut state.has_blocked);
        drop(state);
        if has_blocked {
            self.came.notify_all();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.lock().value.is_some()
    }

    /// Waits for the value and takes it. Returns `None` if it is not set by `until`.
    pub(super) fn wait_until(&self, until: Option<Instant>) -> Option<V> {
        let mut state = self.lock();
        loop {
            if let Some(value) = state.value.take() {
                return Some(value);
            }
            state.has_blocked = true;
            state = match until {
                None => self.came.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(until) => {
                    let left = until.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return None;
                    }
                    self.came.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }

    pub(super) fn poll(&self, context: &mut Context<'_>) -> Poll<V> {
        let mut state = self.lock();
        if let Some(value) = state.value.take() {
            return Poll::Ready(value);
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}
