//! The leader that acknowledged a record.

use corelog_protocol::ids::{BrokerId, ShardId};

/// The broker and shard that led a record's partition when the record was acknowledged. A later record in the partition
/// may have a different leader.
///
/// The shard is the one that the client is connected to. This is the leader's shard, unless the client is configured to
/// use a fixed shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// 0 if the broker runs without a cluster.
    pub broker: BrokerId,
    /// Shard of that broker.
    pub shard: ShardId,
}
