//! IO threads that the clients of a process share. One wake-up of such a thread serves the answers of many clients.
//!
//! A new client joins the thread with the fewest clients. While every thread has a client, the pool grows, up to one
//! thread per core on which the new client's creator may run. The threads last as long as the process.
//!
//! A client leaves for a thread of its own in two cases:
//!
//! - It gets callbacks, which may be slow.
//! - Code inside another client uses it, such as a `tracing` subscriber that ships logs. That code may wait for this
//!   client while it blocks the thread that both clients share.

use super::io::{IoTask, THREAD_NAME};
use super::standby::{Selector, Standby};
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

static POOL: Mutex<Vec<(Placement, Arc<PoolThread>)>> = Mutex::new(Vec::new());

/// A client shares only a thread that is placed like one that it would start itself.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Placement {
    /// A child of `fork` inherits the pool, but not its threads.
    process: u32,
    /// None: the kernel has more cores than a `CpuSet` holds.
    #[cfg(target_os = "linux")]
    cores: Option<rustix::thread::CpuSet>,
}

struct PoolThread {
    selector: Arc<Selector>,
    /// The clients by their key in the selector. None while a thread has taken the task, or the client is joining.
    tasks: Mutex<BTreeMap<u64, Option<Box<IoTask>>>>,
}

/// The place of one client in the pool.
#[derive(Default)]
pub(super) struct PoolSlot {
    /// The client's thread and key. Unset if the client has never joined.
    place: OnceLock<(Arc<PoolThread>, u64)>,
    needs_own_thread: AtomicBool,
}

impl PoolSlot {
    /// Lets a thread of the pool serve the client. `task` and `standby` belong to that client.
    pub fn join(&self, task: IoTask, standby: &Standby) -> io::Result<()> {
        let key = standby.key();
        let thread = reserve_place(key)?;
        standby.attach(&thread.selector).inspect_err(|_| drop(lock(&thread.tasks).remove(&key)))?;
        self.place.get_or_init(|| (Arc::clone(&thread), key));
        thread.put_back(key, Box::new(task));
        standby.wake()
    }

    /// Moves the client to a thread of its own: at once, or at the end of its current turn.
    pub fn leave(&self) {
        if !self.needs_own_thread.swap(true, Ordering::Relaxed)
            && let Some((thread, key)) = self.place.get()
            && let Some(task) = thread.take(*key)
        {
            thread.put_back(*key, task);
        }
    }

    pub fn needs_own_thread(&self) -> bool {
        self.needs_own_thread.load(Ordering::Relaxed)
    }
}

/// Chooses or starts the thread for a new client.
fn reserve_place(key: u64) -> io::Result<Arc<PoolThread>> {
    let placement = Placement {
        process: std::process::id(),
        #[cfg(target_os = "linux")]
        cores: rustix::thread::sched_getaffinity(None).ok(),
    };
    let mut pool = lock(&POOL);
    let alike = pool.iter().filter(|it| it.0 == placement).map(|it| &it.1);
    let threads = alike.clone().count();
    // Reads files of the cgroup, so it is asked only if no thread is free.
    let is_full = || threads >= std::thread::available_parallelism().map_or(1, usize::from);
    let thread = match alike.map(|it| (lock(&it.tasks).len(), it)).min_by_key(|it| it.0) {
        Some((clients, thread)) if clients == 0 || is_full() => Arc::clone(thread),
        _ => {
            let thread =
                Arc::new(PoolThread { selector: Selector::new()?, tasks: Mutex::default() });
            let own = Arc::clone(&thread);
            std::thread::Builder::new().name(THREAD_NAME.into()).spawn(move || own.run())?;
            pool.push((placement, Arc::clone(&thread)));
            thread
        }
    };
    lock(&thread.tasks).insert(key, None);
    Ok(thread)
}

impl PoolThread {
    fn run(&self) {
        loop {
            self.selector.sleep(|key| {
                // A task that is dropped closes its client, which may panic too.
                _ = catch_unwind(AssertUnwindSafe(|| self.run_turn(key)));
            });
        }
    }

    /// If panics unwind, one in a turn closes only its own client.
    fn run_turn(&self, key: u64) {
        // An event may belong to a client that has left.
        let Some(mut task) = self.take(key) else { return };
        match catch_unwind(AssertUnwindSafe(|| task.run_turn())) {
            Ok(()) => self.put_back(key, task),
            Err(_) => drop(lock(&self.tasks).remove(&key)),
        }
    }

    fn take(&self, key: u64) -> Option<Box<IoTask>> {
        lock(&self.tasks).get_mut(&key)?.take()
    }

    /// Keeps the task for its next turn, unless its client has stopped or needs a thread of its own.
    fn put_back(&self, key: u64, task: Box<IoTask>) {
        // Decided under the lock: `leave` then either finds the task, or its flag is seen here.
        let mut tasks = lock(&self.tasks);
        if task.stays_in_pool() {
            tasks.insert(key, Some(task));
        } else {
            tasks.remove(&key);
            drop(tasks);
            task.leave_pool();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Debug for PoolSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PoolSlot")
    }
}
