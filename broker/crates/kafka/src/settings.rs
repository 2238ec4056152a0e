//! Shard settings and properties that never change at runtime.

use corelog_base::io::connection::ListenerName;
use corelog_protocol::ids::{ClusterId, ShardId};

/// The operator's settings for Kafka clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Whether Metadata creates a missing topic if the request allows it.
    pub auto_create_topics: bool,
    /// Partition count for a topic that is created without an explicit count. At least 1.
    pub default_partitions: u32,
    /// Whether a compressed batch is decompressed and validated before it is appended.
    pub check_compressed: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { auto_create_topics: true, default_partitions: 1, check_compressed: true }
    }
}

/// Identifies the responding shard.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub shard: ShardId,
    /// Number of shards on this broker.
    pub shards: u16,
    /// The listener that the client connected to.
    pub listener: ListenerName,
    /// Whether the broker has a cluster key, in which case its clients log in.
    pub has_logins: bool,
    /// Retention for a topic that is created without a retention setting. `None` means unlimited.
    pub default_retention_ms: Option<u64>,
    /// The `max.message.bytes` for topics that do not set it. `None` means the built-in default.
    pub default_message_bytes_max: Option<u32>,
    pub groups: GroupTimes,
}

/// The broker's consumer group settings, as reported by DescribeConfigs.
#[derive(Clone, Copy, Debug)]
pub struct GroupTimes {
    pub session_timeout_ms: u32,
    pub heartbeat_interval_ms: u32,
    pub offsets_retention_ms: u64,
}
