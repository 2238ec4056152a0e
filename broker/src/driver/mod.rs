//! Runs the shards on real hardware: glommio executors, sockets, disks and clocks. The driver applies the effects of
//! `Shard::step` and reports completions. It takes no decisions: those belong to the shard.
//!
//! Start reading at [`Broker`].
//!
//! - `core` is the state of one shard and the loop around `step`.
//! - `executor` holds the tasks around it; `command` and `mail` are their messages.
//! - `accept`, `readiness`, `serve` and `dial` handle connections, `disk` and `commit_ring` execute disk orders.
//! - `monitor` runs the health evaluation, and `admin` serves it with metrics and the console.
//! - `start` prepares the host, the port and the data directories before any executor runs.
//!
//! This is the only folder that may use glommio, socket2 or libc.

mod accept;
mod admin;
mod broker;
mod clock;
mod cluster;
mod command;
mod commit_ring;
mod conn;
mod core;
mod core_sampler;
mod counters;
mod delays;
mod dial;
mod dial_queue;
mod disk;
mod disks;
mod executor;
mod housekeeping;
mod identity;
mod inspect;
mod log_limit;
mod machine;
mod mail;
mod memory;
mod monitor;
mod name_resolution;
mod open_files;
mod periodic_thread;
mod port;
mod preambles;
mod readiness;
mod reclaim;
mod schedule;
mod serve;
mod shard_thread;
mod side_ring;
mod signal;
mod start;
mod start_error;
mod task;
#[cfg(test)]
mod tests;
mod watchdog;

pub use broker::Broker;
pub use cluster::{LOCAL_BROKERS_MAX, LocalCluster};
pub use counters::{Counters, ShardCounters};
pub use delays::Delays;
pub use inspect::Inspection;
pub use signal::{StopRequest, StopSignal};
pub use start_error::StartError;
