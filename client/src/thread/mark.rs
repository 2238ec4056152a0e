//! Remembers which thread has a role in a client. `core.rs` lists the roles.

use std::sync::atomic::{AtomicUsize, Ordering};

const NO_THREAD: usize = 0;

/// Identifies one thread, or none. Like an `Option<ThreadId>` that any thread can read without a lock.
///
/// It provides no ordering for other memory accesses. A thread always knows whether it is marked, since only that
/// thread sets and clears its mark.
#[derive(Debug, Default)]
pub(super) struct ThreadMark(AtomicUsize);

impl ThreadMark {
    pub fn set_to_this_thread(&self) {
        self.0.store(this_thread(), Ordering::Relaxed);
    }

    pub fn clear(&self) {
        self.0.store(NO_THREAD, Ordering::Relaxed);
    }

    pub fn is_this_thread(&self) -> bool {
        self.0.load(Ordering::Relaxed) == this_thread()
    }

    pub fn is_another_thread(&self) -> bool {
        let marked = self.0.load(Ordering::Relaxed);
        marked != NO_THREAD && marked != this_thread()
    }
}

/// Number of the current thread. A `ThreadId` does not fit into an atomic.
fn this_thread() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(NO_THREAD + 1);
    thread_local!(static NUMBER: usize = NEXT.fetch_add(1, Ordering::Relaxed));
    NUMBER.with(|number| *number)
}
