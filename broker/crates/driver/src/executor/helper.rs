//! A shard's helper thread, which runs `Effect::Offload` tasks in order.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::thread::JoinHandle;

use corelog_base::io::task::Task;

use super::command::{Command, ShardHandle};

/// With this niceness, the thread receives a tenth of a core's time if it shares that core with a busy shard.
const NICENESS: i32 = 10;

/// The thread exits when its sender is dropped.
pub struct Helper {
    pub tasks: mpsc::Sender<Task>,
    pub thread: JoinHandle<()>,
}

impl Helper {
    /// Starts the helper thread. Must be called outside the shard's executor, because the thread would otherwise
    /// inherit the executor's core.
    pub fn start(index: usize, shard: ShardHandle) -> io::Result<Self> {
        let (tasks, queue) = mpsc::channel::<Task>();
        let work = move || {
            // SAFETY: the call takes no pointer. On Linux it affects only this thread, and the thread still works if
            // the call fails.
            unsafe { libc::nice(NICENESS) };

            for task in queue {
                let has_panicked = catch_unwind(AssertUnwindSafe(|| task.run())).is_err();
                shard.send(Command::Offloaded { has_panicked });
            }
        };
        let thread = std::thread::Builder::new().name(format!("helper-{index}")).spawn(work)?;
        Ok(Self { tasks, thread })
    }
}
