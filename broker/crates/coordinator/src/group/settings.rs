//! The operator's settings for groups.

use corelog_base::io::time::Nanos;
use serde::{Deserialize, Serialize};

/// Heartbeats per second that a shard wants at most. More members get a longer interval.
const HEARTBEATS_PER_SECOND: u64 = 2_000;

/// Settings of consumer groups. They should be equal on all brokers of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GroupSettings {
    /// Time between two heartbeats of a member. Brokers lower it to a third of the session timeout.
    pub heartbeat_interval_ms: u32,
    /// A member is removed after this time without a heartbeat, unless it has chosen another.
    pub session_timeout_ms: u32,
    /// A member whose connection has closed is removed after this time, unless it has chosen another or is static.
    pub reconnect_grace_ms: u32,
    /// Bounds of the session timeout and the reconnect grace that a member may choose.
    pub member_timeout_ms_min: u32,
    pub member_timeout_ms_max: u32,
    /// An empty classic group waits so long after each new member for further ones, before its first generation begins.
    pub first_rebalance_delay_ms: u32,
    /// A group is deleted with its offsets after this time without members and commits.
    pub offsets_retention_ms: u64,
    /// A transactional id without a transaction for this long is forgotten.
    pub transactional_id_retention_ms: u64,
    /// A home gets a new snapshot after this many bytes of changes, or after the size of its groups if that is more.
    /// Also applies to the queues of a partition.
    pub snapshot_bytes: u32,
}

impl Default for GroupSettings {
    fn default() -> Self {
        Self {
            heartbeat_interval_ms: 1_000,
            session_timeout_ms: 45_000,
            reconnect_grace_ms: 3_000,
            member_timeout_ms_min: 1_000,
            member_timeout_ms_max: 1_800_000,
            first_rebalance_delay_ms: 3_000,
            offsets_retention_ms: 7 * 24 * 3_600 * 1_000,
            transactional_id_retention_ms: 7 * 24 * 3_600 * 1_000,
            snapshot_bytes: 64 << 10,
        }
    }
}

impl GroupSettings {
    pub fn session_timeout(&self) -> Nanos {
        Nanos::from_millis(self.session_timeout_ms.into())
    }

    /// Whether a member may choose this timeout. 0 stands for the default.
    pub fn allows_timeout(&self, ms: u32) -> bool {
        ms == 0 || (self.member_timeout_ms_min..=self.member_timeout_ms_max).contains(&ms)
    }

    /// Heartbeat interval on a shard that coordinates so many members.
    pub fn interval(&self, members: usize) -> Nanos {
        let wanted = members as u64 * 1_000 / HEARTBEATS_PER_SECOND;
        let longest = u64::from(self.session_timeout_ms) / 3;
        Nanos::from_millis(wanted.max(self.heartbeat_interval_ms.into()).min(longest))
    }
}
