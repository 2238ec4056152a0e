//! The leader that acknowledged a record.

use corelog_protocol::ids::{BrokerId, ShardId};

/// The broker and shard that acknowledged a record as its partition's leader at that time. A later record in the
/// partition may have a different leader.
///
/// The shard is the one that the client is connected to. This is the leader's shard, unless the client is configured to
/// use a fixed one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// 0 if the broker runs without a cluster.
    pub broker: BrokerId,
    /// Shard of that broker.
    pub shard: ShardId,
}
