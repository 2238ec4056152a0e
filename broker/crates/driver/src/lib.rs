//! Runs the shards on real hardware: executors, sockets, disks and clocks. The driver applies the effects of
//! `Shard::step` and reports completions. It takes no decisions: those belong to the shard.
//!
//! Start reading at [`Driver`].
//!
//! - `core` is the state of one shard and the loop around `step`.
//! - `executor` holds the tasks around it; `command` and `mail` are their messages.
//! - `accept`, `readiness`, `serve` and `dial` handle connections, `disk` and `commit_ring` execute disk orders.
//! - `gate` runs TLS handshakes and password checks on a thread of its own, and `tls` encrypts on the shards.
//! - `monitor` runs the health evaluation, whose results the admin port serves.
//! - `audit` collects the events of the audit log for its writer.
//! - `start` prepares the host, the port and the data directories before any executor runs.
//! - `io_backend` chooses between io_uring and threads.
//! - `security` opens the keyring of a secured broker, and keeps it current.
//!
//! The driver is the same with and without io_uring: `corelog_runtime` has the calls that differ. Only `commit_ring`
//! needs io_uring. The driver knows nothing of the client.

mod accept;
pub mod audit;
mod broker;
mod clock;
mod command;
mod commit_ring;
pub mod config;
mod conn;
mod core;
mod core_sampler;
mod counters;
mod delays;
mod dial;
mod dial_queue;
mod directories;
mod disk;
mod disks;
mod executor;
pub mod fatal;
mod file_watch;
mod gate;
mod housekeeping;
mod identity;
mod inspect;
mod io_backend;
mod kafka_ports;
mod log_limit;
mod machine;
mod mail;
mod memory;
pub mod monitor;
mod name_resolution;
mod open_files;
mod periodic_thread;
mod port;
mod preambles;
mod readiness;
mod reclaim;
mod recover;
mod schedule;
mod security;
mod serve;
mod shard_thread;
mod signal;
mod space;
mod start;
mod start_error;
mod task;
#[cfg(test)]
mod tests;
mod tls;
mod watchdog;

pub use broker::{Driver, random_u128};
pub use corelog_keys as keys;
pub use corelog_runtime::{IoBackend, SHORTAGE_PAUSE};
pub use counters::{Counters, ShardCounters};
pub use delays::Delays;
pub use gate::Pace;
#[doc(hidden)]
pub use gate::fuzz as fuzz_gate;
pub use identity::FILE as IDENTITY_FILE;
pub use identity::cluster_of;
pub use inspect::{ExportedRecord, Inspection, export};
pub use io_backend::ChosenIo;
pub use name_resolution::find_own_number;
pub use periodic_thread::PeriodicThread;
pub use recover::Recovery;
pub use security::open_keyring;
pub use signal::{StopRequest, StopSignal};
pub use start::{LOCAL_CLUSTER_FILE, Prepared, check_sizing, prepare};
pub use start_error::StartError;
