//! The thread of one shard: the loop around `Shard::step`, together with the shard's memory, clock and messages.
//!
//! Start reading at `event_loop`. `core` holds the state and applies the effects of each step. `tasks` handles startup
//! and shutdown.

pub(crate) mod bucket;
mod cache_growth;
pub(crate) mod clock;
pub(crate) mod command;
pub(crate) mod core;
pub(crate) mod core_sampler;
pub(crate) mod counters;
mod event_loop;
mod heap;
pub mod helper;
pub(crate) mod io_backend;
pub(crate) mod machine;
pub(crate) mod mail;
pub(crate) mod memory;
pub(crate) mod schedule;
pub(crate) mod shard_thread;
pub mod spare_memory;
mod step_timer;
pub(crate) mod tasks;
pub(crate) mod waiting;
