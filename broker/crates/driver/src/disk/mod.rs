//! File handling: the data directories, and executing the shards' disk requests.
//!
//! A request waits in `requests` until `workers` executes it. `directories` and `identity` check the directories at
//! startup. `inspect` and `recover` work on a stopped broker's files, and `restore` creates those files from a bucket.

pub(crate) mod bucket_runner;
pub(crate) mod delays;
pub(crate) mod devices;
pub(crate) mod directories;
pub(crate) mod file_watch;
pub(crate) mod identity;
pub(crate) mod inspect;
pub(crate) mod iops;
pub(crate) mod offline;
mod open_file;
mod ownership;
pub(crate) mod pacing;
pub(crate) mod reclaim;
pub(crate) mod recover;
pub(crate) mod requests;
pub(crate) mod restore;
pub(crate) mod space;
pub(crate) mod throttling;
pub(crate) mod workers;
