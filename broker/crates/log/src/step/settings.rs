//! [`LogSettings`]: the table `[log]` of a broker's configuration, with its defaults.
//!
//! The driver checks the ranges, and passes the table to each shard unchanged. A shard derives the
//! [`LogConfig`](crate::LogConfig) of each lane from it.

use corelog_base::limits::{
    COMMITS_IN_FLIGHT_MAX, LANES_PER_SHARD_GROWN_DEFAULT, SCRUB_BYTES_DEFAULT,
    SCRUB_INTERVAL_MS_DEFAULT, SEGMENT_BYTES_DEFAULT,
};
use corelog_protocol::message::RETENTION_MS_DEFAULT;
use serde::{Deserialize, Serialize};

/// Settings of the log on disk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// The `max.message.bytes` of topics that set none. 0: the built-in default.
    pub message_bytes_max: u32,
    /// Retention of a new topic whose creator names none. 0: unlimited.
    pub retention_ms: u64,
    /// Size of a segment file. The first segments of a lane are smaller.
    pub segment_bytes: u64,
    /// Highest rate at which the scrub reads one disk, for all shards together. 0: no scrub.
    pub scrub_bytes_per_second: u64,
    /// Time over which the scrub spreads one pass. 0: as fast as its rate allows.
    pub scrub_interval_ms: u64,
    /// Lanes led per shard at the first start of a data directory. 0: two, but at most eight for the broker.
    pub lanes_per_shard: u32,
    /// Lanes are added for many partitions until a shard leads so many.
    pub lanes_per_shard_max: u32,
    /// Commits of one lane that are being written or flushed at the same time: 1 to 4.
    pub commits_in_flight: u32,
    /// How a commit becomes durable.
    pub flush: FlushMethod,
}

/// How a commit becomes durable. Both methods give the same guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlushMethod {
    /// A write, then `fdatasync`.
    Fdatasync,
    /// Files are opened with `O_DSYNC`, so a write is durable when it completes.
    Dsync,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            message_bytes_max: 0,
            retention_ms: RETENTION_MS_DEFAULT,
            segment_bytes: SEGMENT_BYTES_DEFAULT as u64,
            scrub_bytes_per_second: SCRUB_BYTES_DEFAULT,
            scrub_interval_ms: SCRUB_INTERVAL_MS_DEFAULT,
            lanes_per_shard: 0,
            lanes_per_shard_max: u32::from(LANES_PER_SHARD_GROWN_DEFAULT),
            commits_in_flight: COMMITS_IN_FLIGHT_MAX as u32,
            flush: FlushMethod::Fdatasync,
        }
    }
}

impl LogSettings {
    /// The defaults without the scrub and without added lanes, so that a test sees only the work that it causes.
    #[doc(hidden)]
    pub fn for_tests() -> Self {
        Self {
            scrub_bytes_per_second: 0,
            scrub_interval_ms: 0,
            lanes_per_shard_max: 0,
            ..Self::default()
        }
    }

    /// Retention of a new topic whose creator names none. `None`: unlimited.
    pub fn default_retention_ms(&self) -> Option<u64> {
        (self.retention_ms > 0).then_some(self.retention_ms)
    }

    /// The operator's `max.message.bytes` for topics that set none. `None`: the built-in default.
    pub fn default_message_bytes_max(&self) -> Option<u32> {
        (self.message_bytes_max > 0).then_some(self.message_bytes_max)
    }
}
