//! [`LaneIndex`]: the position of a lane among the lanes of one shard.

/// Position of a lane in its shard's `Lanes`. Unlike a `LaneId` it means nothing to other shards. It stays valid until
/// the process exits, because disk request ids contain it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LaneIndex(pub u16);
