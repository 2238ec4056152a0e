//! The async runtime for a shard's thread: tasks, timers, sockets and direct I/O.
//!
//! The API works on both kinds of [`IoBackend`], so the driver is written once.
//!
//! | | `IoUring` | `Threads` |
//! | --- | --- | --- |
//! | executor | glommio | tokio's, on one thread |
//! | sockets and timers | epoll | epoll |
//! | reads, writes and fsyncs | the reactor's io_uring | `pread`, `pwrite` and `fdatasync` on a thread pool |
//! | buffers | the larger ones are registered with the kernel, if the locked memory limit allows | not registered |
//!
//! Start reading at [`Executor`], and continue with [`Reactor`]. All other calls must run inside [`Executor::run`],
//! unless they say otherwise. `broker/docs/rationale.md` explains the design.
//!
//! All shards of a broker have the same backend. The driver creates every executor before any shard runs, and starts
//! over on threads if one fails. Checking the locked memory limit would not be enough, because newer kernels count the
//! rings of all the user's processes against it. On both backends, a task's panic ends its executor.

mod buffer;
mod executor;
mod file;
pub mod huge_pages;
mod net;
mod park_guard;
mod poller;
mod reactor;
mod ring;
mod scheduler;
mod task;
mod timer;

use std::io;
use std::time::Duration;

pub use buffer::Buffer;
pub use corelog_tuning::IoBackend;
pub use executor::{DISK_CALLS_MAX, Executor, ExecutorConfig, backend};
pub use file::{DirectFile, OpenMode};
pub use net::Socket;
pub use poller::{EVENTS_MAX, TOKEN_MAX};
pub use reactor::Reactor;
pub use scheduler::{QUANTUM, yield_if_due};
pub use task::{Task, spawn, spawn_blocking};
pub use timer::{Timer, sleep};

/// Backoff after running out of descriptors or memory, so that some can be released in the meantime.
pub const SHORTAGE_PAUSE: Duration = Duration::from_millis(50);

/// Converts a glommio error. glommio's own conversion drops the errno, which tells the limit that was reached.
fn io_error(error: glommio::GlommioError<()>) -> io::Error {
    error.raw_os_error().map_or_else(|| error.into(), io::Error::from_raw_os_error)
}
