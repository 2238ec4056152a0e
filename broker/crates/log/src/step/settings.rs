//! [`LogSettings`] is the `[log]` table of a broker's configuration, with its defaults.
//!
//! The driver validates the ranges and passes the table to each shard unchanged. A shard derives each lane's
//! [`LogConfig`](crate::LogConfig) from it.

use corelog_base::limits::{
    LANES_PER_SHARD_GROWN_DEFAULT, SCRUB_BYTES_DEFAULT, SCRUB_INTERVAL_MS_DEFAULT,
    SEGMENT_BYTES_DEFAULT, WRITE_GROUPS_IN_FLIGHT_MAX,
};
use corelog_protocol::message::RETENTION_MS_DEFAULT;
use serde::{Deserialize, Serialize};

/// Three days, so that a deletion on a Friday evening can still be undone on Monday.
const DELETE_GRACE_MS_DEFAULT: u64 = 3 * 24 * 3_600_000;

/// Settings for the on-disk log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// The `max.message.bytes` for topics that do not set it. 0 means the built-in default.
    pub message_bytes_max: u32,
    /// Retention for new topics that do not specify one. 0 means unlimited.
    pub retention_ms: u64,
    /// How long a deleted topic can be undeleted. 0 makes a deletion final.
    pub delete_grace_ms: u64,
    /// Size of a segment file. The first segments of a lane are smaller.
    pub segment_bytes: u64,
    /// Maximum rate at which the scrub reads one disk, across all shards. 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    /// Time over which the scrub spreads one pass. 0 means as fast as its rate limit allows.
    pub scrub_interval_ms: u64,
    /// Lanes that each shard leads when a data directory is first used. 0 means two per shard, but at most eight per
    /// broker.
    pub lanes_per_shard: u32,
    /// Maximum number of lanes per shard, counting only those that the shard leads. Applies when lanes are added to
    /// hold more partitions.
    pub lanes_per_shard_max: u32,
    /// Write groups per lane that can be written or fsynced concurrently: 1 to 4.
    pub commits_in_flight: u32,
    /// How a write is made durable.
    pub flush: FlushMethod,
    /// Write operations per second that the disk of each data directory allows. 0 means the cgroup's limit, if there is one.
    pub disk_iops: u32,
}

/// How a write is made durable. All methods give the same guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlushMethod {
    /// `O_DSYNC` for a redo journal whose device has FUA or no write cache, and `fdatasync` for everything else.
    Auto,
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
            delete_grace_ms: DELETE_GRACE_MS_DEFAULT,
            segment_bytes: SEGMENT_BYTES_DEFAULT as u64,
            scrub_bytes_per_second: SCRUB_BYTES_DEFAULT,
            scrub_interval_ms: SCRUB_INTERVAL_MS_DEFAULT,
            lanes_per_shard: 0,
            lanes_per_shard_max: u32::from(LANES_PER_SHARD_GROWN_DEFAULT),
            commits_in_flight: WRITE_GROUPS_IN_FLIGHT_MAX as u32,
            flush: FlushMethod::Auto,
            disk_iops: 0,
        }
    }
}

impl LogSettings {
    /// The default settings, except that the scrub is off and no lanes are added. A test then sees only the work that
    /// it causes.
    #[doc(hidden)]
    pub fn for_tests() -> Self {
        Self {
            scrub_bytes_per_second: 0,
            scrub_interval_ms: 0,
            lanes_per_shard_max: 0,
            ..Self::default()
        }
    }

    /// Retention for new topics that do not specify one. `None` means unlimited.
    pub fn default_retention_ms(&self) -> Option<u64> {
        (self.retention_ms > 0).then_some(self.retention_ms)
    }

    /// The operator's `max.message.bytes` for topics that do not set it. `None` means the built-in default.
    pub fn default_message_bytes_max(&self) -> Option<u32> {
        (self.message_bytes_max > 0).then_some(self.message_bytes_max)
    }
}

/// The `[bucket]` table of a broker's configuration. The metadata has the cluster-wide settings of tiered storage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BucketConfig {
    /// The bucket that the cluster attaches if it has never had one. Empty for none.
    pub url: String,
    /// Whether brokers that are all empty restore the newest restore point in that bucket.
    pub restore: bool,
    /// Time in which the scrub reads the whole remote log once. 0 turns the scrub off.
    pub scrub_interval_ms: u64,
}

impl Default for BucketConfig {
    fn default() -> Self {
        Self { url: String::new(), restore: false, scrub_interval_ms: 28 * 24 * 3_600_000 }
    }
}
