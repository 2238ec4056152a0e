//! The facts about a shard that never change while it runs.

use corelog_base::io::connection::ListenerName;
use corelog_protocol::ids::{BrokerId, ClusterId, ShardId};

/// The operator's choices for Kafka's clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Metadata creates a missing topic, if the request allows that.
    pub auto_create_topics: bool,
    /// Partitions of a topic whose creator names no number. At least 1.
    pub default_partitions: u32,
    /// A compressed batch is decompressed and checked before it is appended.
    pub check_compressed: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { auto_create_topics: true, default_partitions: 1, check_compressed: true }
    }
}

/// The shard that answers.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub broker: BrokerId,
    pub shard: ShardId,
    /// Number of shards of this broker.
    pub shards: u16,
    /// The listener through which the client has come.
    pub listener: ListenerName,
    /// Whether the broker has a cluster key, so that its clients log in.
    pub has_logins: bool,
    /// Retention of a new topic whose creator names none. `None`: unlimited.
    pub default_retention_ms: Option<u64>,
    /// The `max.message.bytes` of a topic that sets none. `None`: the built-in default.
    pub default_message_bytes_max: Option<u32>,
    pub groups: GroupTimes,
}

/// The broker's settings for consumer groups that DescribeConfigs reports.
#[derive(Clone, Copy, Debug)]
pub struct GroupTimes {
    pub session_timeout_ms: u32,
    pub heartbeat_interval_ms: u32,
    pub offsets_retention_ms: u64,
}
