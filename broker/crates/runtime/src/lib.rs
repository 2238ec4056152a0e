//! The calls through which a shard's thread waits: tasks, timers, sockets and direct I/O.
//!
//! Each call has one arm for each [`IoBackend`], and decides nothing else. So the driver and the bench's floor are written once.
//! The exception is [`SideRing`], which needs io_uring.
//!
//! | | `IoUring` | `Threads` |
//! | --- | --- | --- |
//! | executor | glommio | tokio's, on one thread |
//! | sockets | io_uring | epoll |
//! | reads, writes, flushes | io_uring | `pread`, `pwrite` and `fdatasync` on a pool of threads |
//! | buffers | registered with the kernel, if the limit of locked memory allows | from the heap |
//! | timers | glommio's | short ones are a timerfd, long ones are tokio's |
//!
//! Start reading at [`Executor`]. All other calls must run inside [`Executor::run`], unless they say otherwise.
//! Decision 25 has the reasons.

mod buffer;
mod executor;
mod file;
mod net;
mod side_ring;
mod task;
mod timer;

use std::io;
use std::time::Duration;

pub use buffer::{Buffer, ReadBytes, WriteBytes};
pub use corelog_tuning::IoBackend;
pub use executor::{DISK_CALLS_MAX, Executor, ExecutorConfig, backend};
pub use file::{DirectFile, OpenMode};
pub use net::{Listener, ReadableWatch, Socket};
pub use side_ring::SideRing;
pub use task::{Task, spawn, spawn_blocking, yield_now, yield_to_io};
pub use timer::{Timer, sleep};

/// Pause after descriptors or memory have run out, so that some can be released meanwhile.
pub const SHORTAGE_PAUSE: Duration = Duration::from_millis(50);

/// Converts an error of glommio. Its own conversion drops the error number, which tells a full disk from a broken one.
fn io_error(error: glommio::GlommioError<()>) -> io::Error {
    error.raw_os_error().map_or_else(|| error.into(), io::Error::from_raw_os_error)
}
