//! Executes the shards' disk requests. A request waits in `requests` until `workers` executes it.

pub(crate) mod delays;
pub(crate) mod devices;
pub(crate) mod file_watch;
pub(crate) mod iops;
mod open_file;
pub(crate) mod pacing;
pub(crate) mod reclaim;
pub(crate) mod requests;
pub(crate) mod space;
pub(crate) mod throttling;
pub(crate) mod workers;
