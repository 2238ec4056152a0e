//! Files: the data directories, and the execution of the shards' disk orders.
//!
//! An order waits in `orders` until `workers` executes it. `directories` and `identity` check the directories at a start.
//! `inspect` and `recover` work on the files of a stopped broker, and `restore` makes them from a bucket.

pub(crate) mod delays;
pub(crate) mod directories;
pub(crate) mod file_watch;
pub(crate) mod identity;
pub(crate) mod inspect;
pub(crate) mod orders;
pub(crate) mod pacing;
pub(crate) mod reclaim;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod space;
pub(crate) mod workers;
