//! The interface between the state machines and their environment: I/O requests, memory slots, time and random numbers.
//!
//! The driver and the simulator provide these, and the log, the replica and the shard use them. Nothing here does any
//! I/O itself.

pub mod bucket;
pub mod connection;
pub mod disk;
pub mod jobs;
pub mod memory;
pub mod task;
pub mod verify;

pub use corelog_protocol::{random, time};
