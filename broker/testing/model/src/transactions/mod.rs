//! Models of transactions, on top of the guarantees that the replication model proves: a committed log only grows, and
//! a new leader has all of it and some prefix of the rest.
//!
//! - [`protocol`]: producers, their coordinator and the lanes.
//! - [`one_lane`]: a transaction that needs no coordinator.
//! - [`compaction`]: cleaning of a partition with aborted records.
//! - [`restore`]: the cuts of a restore point, with the rule in `README.md`.
//!
//! The rules are in `README.md`, under "Transactions".

pub mod compaction;
mod coordinator;
mod lane;
pub mod one_lane;
mod properties;
pub mod protocol;
pub mod restore;

/// How a transaction ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    Commit,
    Abort,
}
