//! The consume path: positions, fetches, and batches that are waiting for the application.
//!
//! An `assignment` is one partition of one consumer, and `state` has its state machine. `fetch` prefetches the
//! assignment's batches, and `accept` validates the bytes.

pub(crate) mod accept;
pub(crate) mod assignment;
mod backlog;
pub(crate) mod consumed;
pub(crate) mod consumers;
pub(crate) mod fetch;
pub(crate) mod follower_fetch;
pub(crate) mod outage;
pub(crate) mod state;
pub(crate) mod subscription;
pub(crate) mod unpacking;
pub(crate) mod watch;
