//! The Corelog broker.
//!
//! Start reading at [`shard`]: the whole state machine of one core behind a single function, `step`. Everything outside
//! `driver/` is pure: time, memory, random numbers and completed I/O come in as arguments.

pub mod codec;
pub mod config;
pub mod controller;
pub mod driver;
pub mod fatal;
pub mod group;
pub mod health;
pub mod io;
pub mod journal;
pub mod lane_log;
pub mod limits;
pub mod log;
pub mod planted;
pub mod queue;
pub mod replica;
pub mod session;
pub mod shard;
pub mod sim;
