//! One thread's executor, with its thread pool for blocking calls.

use std::cell::Cell;
use std::ffi::CString;
use std::io;
use std::time::Duration;

use corelog_tuning::pin_thread;
use glommio::{CpuSet, LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};
use tokio::runtime::{LocalOptions, LocalRuntime};

use crate::{IoBackend, Reactor, io_error, task};

/// Number of disk calls that an executor runs concurrently without queueing. With the threads backend, each occupies
/// one pool thread.
pub const DISK_CALLS_MAX: usize = 64;

/// Number of pool threads when io_uring is used. There are two, so that a slow call does not block the next call.
const IO_URING_POOL_THREADS: usize = 2;

/// The least memory that glommio accepts for its own buffers, which no file uses.
const GLOMMIO_IO_BYTES: usize = 64 << 10;

/// glommio's preemption timeout, set so high that it never expires. If the timer expires before the first ready task
/// has run, for example after a SIGSTOP, glommio parks even though tasks are ready. The timer is not needed, because
/// the reactor decides when glommio polls its rings.
const PREEMPT_TIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

thread_local! {
    static BACKEND: Cell<Option<IoBackend>> = const { Cell::new(None) };
}

/// Returns the backend of the calling thread's executor.
///
/// # Panics
/// On a thread that has never run an executor.
#[inline]
pub fn backend() -> IoBackend {
    BACKEND.get().expect("this thread runs an executor")
}

/// Settings of an [`Executor`].
#[derive(Clone, Debug, Default)]
pub struct ExecutorConfig {
    /// The core to which the thread is pinned, if any.
    pub core: Option<usize>,
    /// Cores for the pool's threads. If the list is empty, pinning depends on the backend. A pool that is used
    /// alongside io_uring is not pinned. A pool that replaces io_uring runs on the executor's core, as the kernel's
    /// io_uring workers do.
    pub pool_cores: Vec<usize>,
    /// Name of the pool's threads, as `top` shows it.
    pub pool_name: String,
    /// The most memory that is registered with the kernel, up to 1 GiB. Used only with io_uring.
    pub io_bytes: usize,
    /// Time for which an idle executor spins before it sleeps. Used only with io_uring.
    pub spin: Duration,
}

/// Runs tasks on the thread that created it. A panic in any task stops the executor.
pub struct Executor {
    kind: Kind,
    spin: Duration,
    io_bytes: usize,
}

enum Kind {
    IoUring(LocalExecutor),
    Threads(LocalRuntime),
}

impl Executor {
    /// Pins the calling thread, and creates its executor.
    ///
    /// # Errors
    /// If the kernel refuses to pin the thread, to open a descriptor, or to lock a ring's memory.
    pub fn new(backend: IoBackend, config: ExecutorConfig) -> io::Result<Self> {
        let ExecutorConfig { spin, io_bytes, .. } = config;
        let kind = match backend {
            IoBackend::IoUring => Kind::IoUring(with_io_uring(config)?),
            IoBackend::Threads => Kind::Threads(with_threads(config)?),
        };
        Ok(Self { kind, spin, io_bytes })
    }

    /// Runs `main` and the tasks that it spawns, until `main` is complete. One of these tasks must drive the
    /// [`Reactor`].
    ///
    /// # Errors
    /// If the kernel refuses to create a descriptor or a ring for the reactor. In that case `main` has not started.
    pub fn run<T>(self, main: impl Future<Output = T>) -> io::Result<T> {
        let main = Reactor::serve(self.spin, self.io_bytes, main);
        match &self.kind {
            Kind::IoUring(executor) => {
                BACKEND.set(Some(IoBackend::IoUring));
                executor.run(main)
            }
            Kind::Threads(runtime) => {
                BACKEND.set(Some(IoBackend::Threads));
                runtime.block_on(task::until_a_task_panics(main))
            }
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        Reactor::abandon();
    }
}

fn with_io_uring(config: ExecutorConfig) -> io::Result<LocalExecutor> {
    let pool = if config.pool_cores.is_empty() {
        PoolPlacement::Unbound(IO_URING_POOL_THREADS)
    } else {
        let cores = CpuSet::online()?.filter(|core| config.pool_cores.contains(&core.cpu));
        PoolPlacement::Fenced(IO_URING_POOL_THREADS, cores)
    };
    let placement = config.core.map_or(Placement::Unbound, Placement::Fixed);
    let mut builder = LocalExecutorBuilder::new(placement)
        .io_memory(GLOMMIO_IO_BYTES)
        .preempt_timer(PREEMPT_TIME)
        .blocking_thread_pool_placement(pool);
    if !config.spin.is_zero() {
        builder = builder.spin_before_park(config.spin);
    }

    // The pool's threads are created here, and inherit this thread's name.
    let own_name = rustix::thread::name()?;
    rustix::thread::set_name(&CString::new(config.pool_name)?)?;
    let executor = builder.make();
    rustix::thread::set_name(&own_name)?;
    executor.map_err(io_error)
}

fn with_threads(config: ExecutorConfig) -> io::Result<LocalRuntime> {
    if let Some(core) = config.core {
        pin_thread(&[core])?;
    }
    let pin_pool_thread = move || {
        if !config.pool_cores.is_empty() {
            // Pinning fails only if all these cores have gone offline. The thread then stays on the executor's core.
            _ = pin_thread(&config.pool_cores);
        }
    };
    tokio::runtime::Builder::new_current_thread()
        .enable_io()
        // When the pool completes a call, the task that is waiting for it runs before other tasks. A busy loop polls
        // the epoll instance itself.
        .global_queue_interval(1)
        .event_interval(1024)
        // The pool starts a thread when all others are busy, so an fsync never queues behind reads.
        .max_blocking_threads(DISK_CALLS_MAX)
        // Keep idle threads: tokio panics if the pool is empty and the host refuses to create a new thread.
        .thread_keep_alive(Duration::MAX)
        .thread_name(config.pool_name)
        .on_thread_start(pin_pool_thread)
        .build_local(LocalOptions::default())
}
