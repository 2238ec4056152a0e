//! A broker's data directories while no shard runs on them: the checks before a startup, and the offline tools.
//!
//! - `identity` says whose a directory is, `directories` checks that a broker's directories belong together, and
//!   `access` locks them.
//! - `inspect` and `recover` work on a stopped broker's files, and `restore` creates those files from a bucket. They run
//!   the log's code with blocking I/O (`offline`), and the bucket's with `bucket_runner`.
//! - [`StartError`] lists what can keep a broker or a tool from starting, and `fatal` has the exit codes.

#![forbid(unsafe_code)]

pub mod access;
pub mod bucket_runner;
pub mod directories;
pub mod fatal;
pub mod identity;
pub mod inspect;
mod offline;
mod ownership;
pub mod recover;
pub mod restore;
mod start_error;

pub use start_error::{ConfigError, StartError};

/// 16 random bytes from the operating system.
pub fn random_u128() -> u128 {
    u128::from_le_bytes(corelog_keys::random_bytes())
}
