//! Process-wide concerns: startup, signals, and the threads other than the shards.
//!
//! Start reading at `start`, which runs before any executor.

pub mod audit;
pub mod empty_start;
pub(crate) mod housekeeping;
pub mod log_queue;
pub(crate) mod marker;
pub mod monitor;
pub(crate) mod periodic_thread;
pub(crate) mod security;
pub(crate) mod signal;
pub(crate) mod start;
pub(crate) mod watchdog;
