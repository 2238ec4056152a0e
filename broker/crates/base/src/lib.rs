//! The types shared by all broker crates: I/O requests, memory, encodings, limits and planted bugs.
//!
//! This crate makes no decisions and does no I/O, and it builds only on the protocol. An edit here rebuilds the whole
//! broker.

#![forbid(unsafe_code)]

pub mod account;
pub mod bit_flip;
pub mod codec;
mod invariant;
pub mod io;
pub mod lane_log;
pub mod limits;
pub mod log_limit;
pub mod offset_set;
pub mod planted;
pub mod producer;
pub mod removed_jobs;

/// Whether this build checks [`invariant!`], and lets tests plant bugs and slow down disks. False in every release
/// build.
///
/// Other crates must check this constant, because the dev profile disables debug assertions in those crates.
pub const IS_TEST_BUILD: bool = cfg!(debug_assertions);
