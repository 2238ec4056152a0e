//! Computations that take too long for a step. A state machine offloads them to its driver, which runs them on another
//! thread.
//!
//! A task owns its input and shares only its result, so the simulator can run it at any later point in a simulation.

use std::fmt;
use std::sync::{Arc, OnceLock};

use corelog_protocol::batch::Effort;

/// A computation for the driver.
pub struct Task(Box<dyn FnOnce() -> u64 + Send>);

/// The future result of a [`Task`]. Dropping it cancels the task if it has not started.
#[derive(Debug)]
pub struct Pending<T>(Arc<OnceLock<T>>);

impl Task {
    /// Creates a task and the handle to its result. `compute` records its work in an effort counter that has no limit.
    pub fn new<T: Send + Sync + 'static>(
        compute: impl FnOnce(&mut Effort) -> T + Send + 'static,
    ) -> (Self, Pending<T>) {
        let result = Arc::new(OnceLock::new());
        let pending = Pending(Arc::clone(&result));

        let task = move || {
            let mut effort = Effort::unlimited();
            if Arc::strong_count(&result) > 1 {
                result.get_or_init(|| compute(&mut effort));
            }
            effort.spent()
        };
        (Self(Box::new(task)), pending)
    }

    /// Runs the task, and returns the amount of work that it recorded.
    pub fn run(self) -> u64 {
        self.0()
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Task")
    }
}

impl<T> Pending<T> {
    /// True until the task has finished.
    pub fn is_waiting(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Takes the result, if the task has finished.
    pub fn take(&mut self) -> Option<T> {
        Arc::get_mut(&mut self.0)?.take()
    }
}
