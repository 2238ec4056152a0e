//! Runs the shards on real hardware: executors, sockets, disks and clocks. The driver applies the effects of
//! `Shard::step` and reports completions. What is stored, committed or answered is up to the shard.
//!
//! Start reading at [`Driver`].
//!
//! - `executor` is the thread of one shard, with the loop around `step`.
//! - `net` handles sockets and TLS, and `disk` executes the shards' disk requests.
//! - `process` handles startup, signals, and the threads for health, audit, keys and logging.
//! - `config` reads the settings.
//!
//! The driver is the same with and without io_uring: the calls that differ are in `corelog_runtime`. The driver knows
//! nothing of the client.

mod broker;
pub mod config;
mod disk;
mod executor;
mod net;
mod process;
#[cfg(test)]
mod tests;

pub use broker::{Driver, Shutdown};
pub use corelog_keys as keys;
pub use corelog_runtime::{IoBackend, SHORTAGE_PAUSE};
pub use disk::delays::Delays;
pub use executor::counters::{Counters, ShardCounters};
pub use executor::io_backend::ChosenIo;
pub use net::gate::Pace;
#[doc(hidden)]
pub use net::gate::fuzz as fuzz_gate;
pub use net::name_resolution::{await_own_number, find_own_number};
pub use net::port::ReservedPorts;
pub use process::housekeeping::HousekeepingPin;
pub use process::periodic_thread::PeriodicThread;
pub use process::security::open_keyring;
pub use process::signal::{StopRequest, StopSignal};
pub use process::start::{Prepared, check_sizing, prepare};
pub use process::{audit, empty_start, log_queue, monitor};
