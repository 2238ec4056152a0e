//! Records on their way in: positions, fetches, and batches that wait for the application.
//!
//! An `assignment` is one partition of one consumer. `fetch` reads ahead for it, and `accept` checks the bytes.

pub(crate) mod accept;
pub(crate) mod assignment;
mod backlog;
pub(crate) mod consumed;
pub(crate) mod consumers;
pub(crate) mod fetch;
pub(crate) mod follower_fetch;
pub(crate) mod outage;
pub(crate) mod subscription;
pub(crate) mod unpacking;
pub(crate) mod watch;
