//! Settings that the async drivers of other brokers share.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

/// A broker that is silent for so long ends the run.
pub const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// A runtime for one connection. It runs on the worker's own thread, so a reply wakes only that thread.
pub fn connection_runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}
