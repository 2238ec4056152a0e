//! The executor thread of one shard, as seen from the thread that owns the broker.

use std::io;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use corelog_runtime::{Executor, ExecutorConfig, IoBackend};

use super::command::{ShardHandle, ShardReport};
use super::tasks::{self, Setup};
use crate::config::Config;
use crate::process::periodic_thread::wait_finished;

/// A thread whose executor has acquired all its kernel resources and is now waiting for a shard to run. Dropping this
/// value makes the thread exit.
pub struct IdleExecutor {
    setup: mpsc::Sender<Setup>,
    thread: JoinHandle<()>,
}

impl IdleExecutor {
    /// Starts one executor for each entry in `cores`, and pins it if the entry names a core. If this returns an error,
    /// all executors that were already started have exited and released their descriptors.
    pub fn start_all(
        cores: &[Option<usize>],
        backend: IoBackend,
        config: &Config,
    ) -> io::Result<Vec<Self>> {
        let mut started = Vec::new();
        for (shard, core) in cores.iter().enumerate() {
            match Self::start(shard, *core, backend, config) {
                Ok(executor) => started.push(executor),
                Err(error) => {
                    for Self { setup, thread } in started {
                        drop(setup);
                        _ = thread.join();
                    }
                    return Err(error);
                }
            }
        }
        Ok(started)
    }

    fn start(
        shard: usize,
        core: Option<usize>,
        backend: IoBackend,
        config: &Config,
    ) -> io::Result<Self> {
        let executor_config = ExecutorConfig {
            core,
            pool_cores: config.runtime.housekeeping_cores.clone(),
            pool_name: format!("pool-{shard}"),
            io_bytes: config.memory.io_bytes as usize,
            spin: Duration::from_micros(config.runtime.spin_us),
        };
        let (result_sender, result) = mpsc::channel();
        let (setup, setups) = mpsc::channel::<Setup>();

        let work = move || {
            // Declare the reporter first, so that it is dropped last. It then sends its report only after the executor
            // is gone.
            let mut end_reporter = None;
            let run = async {
                _ = result_sender.send(Ok(()));
                // This blocks the executor, which is harmless because it has no other task yet.
                if let Ok(setup) = setups.recv() {
                    end_reporter = Some(EndReporter { shard, reports: setup.reports.clone() });
                    tasks::run(setup).await;
                }
            };
            let executor = Executor::new(backend, executor_config);
            if let Err(error) = executor.and_then(|executor| executor.run(run)) {
                _ = result_sender.send(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name(format!("corelog-{shard}")).spawn(work)?;

        result.recv().map_err(|_| io::Error::other("the executor has panicked"))??;
        Ok(Self { setup, thread })
    }

    /// Lets the executor run its shard.
    pub fn run(self, setup: Setup, handle: ShardHandle) -> ShardThread {
        self.setup.send(setup).expect("the thread waits for its setup");
        ShardThread { handle, thread: Some(self.thread) }
    }
}

/// A running executor thread.
#[derive(Debug)]
pub struct ShardThread {
    pub handle: ShardHandle,
    thread: Option<JoinHandle<()>>,
}

/// How a shard's executor thread ended.
pub enum End {
    Ended,
    Panicked,
    /// The thread is still running, and has been abandoned.
    Hangs,
}

impl ShardThread {
    /// Waits for the thread to exit. Returns `None` if it has already been joined.
    pub fn join(&mut self, deadline: Instant) -> Option<End> {
        let thread = self.thread.take()?;
        Some(match wait_finished(&thread, deadline) {
            false => End::Hangs,
            true if thread.join().is_err() => End::Panicked,
            true => End::Ended,
        })
    }
}

/// Reports that a shard's thread has exited. The report is sent on drop, so that it is also sent after a panic.
struct EndReporter {
    shard: usize,
    reports: mpsc::Sender<(usize, ShardReport)>,
}

impl Drop for EndReporter {
    fn drop(&mut self) {
        _ = self.reports.send((self.shard, ShardReport::Ended));
    }
}
