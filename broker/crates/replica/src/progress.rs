//! The replication progress of a lane's followers, as their leader reports it to the controller.

use corelog_base::codec::fields;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn};

/// Progress of all of a lane's followers. Sent only by a serving leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaneProgress {
    pub lane: LaneId,
    pub epoch: Epoch,
    /// End of the leader's log.
    pub end: Lsn,
    /// The list includes the leader, whose own disk may be behind its log too.
    pub followers: Vec<FollowerProgress>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FollowerProgress {
    pub broker: BrokerId,
    /// The follower has fsynced every entry below this LSN, according to its last acknowledgment.
    pub durable: Lsn,
    /// Whether the follower is in contact, and less than a second behind.
    pub is_caught_up: bool,
}

impl LaneProgress {
    pub fn follower(&self, broker: BrokerId) -> Option<&FollowerProgress> {
        self.followers.iter().find(|follower| follower.broker == broker)
    }

    /// Number of entries that a follower has not fsynced yet.
    pub fn lag(&self, follower: &FollowerProgress) -> u64 {
        self.end.0.saturating_sub(follower.durable.0)
    }
}

fields!(LaneProgress { lane, epoch, end, followers });
fields!(FollowerProgress { broker, durable, is_caught_up });
