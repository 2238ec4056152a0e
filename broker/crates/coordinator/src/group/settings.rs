//! The operator's settings for groups.

use corelog_base::io::time::Nanos;
use serde::{Deserialize, Serialize};

/// The most heartbeats per second that a shard aims to handle. If its members would exceed this rate, the heartbeat
/// interval is lengthened.
const HEARTBEATS_PER_SECOND: u64 = 2_000;
const WEEK_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// Consumer group settings. They should be the same on all brokers in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GroupSettings {
    /// The interval between a member's heartbeats. Brokers cap it at a third of the session timeout.
    pub heartbeat_interval_ms: u32,
    /// A member is removed after this long without a heartbeat, unless it has chosen its own timeout.
    pub session_timeout_ms: u32,
    /// A member is removed this long after its connection closes, unless the member is static or has chosen its own
    /// grace period.
    pub reconnect_grace_ms: u32,
    /// Bounds on the session timeout and reconnect grace period that a member may choose.
    pub member_timeout_ms_min: u32,
    pub member_timeout_ms_max: u32,
    /// How long a previously empty classic group waits for more members before it begins its first generation. Each new
    /// member restarts the wait.
    pub first_rebalance_delay_ms: u32,
    /// A group and its offsets are deleted after this long with no members and no commits. 0 keeps them for the
    /// retention of the group's topics, plus a week.
    pub offsets_retention_ms: u64,
    /// A transactional id is forgotten after this long without a transaction.
    pub transactional_id_retention_ms: u64,
    /// A coordinator partition is snapshotted after this many bytes of changes. If the total size of its groups is
    /// larger, that size is the threshold instead. The setting also applies to a partition's queues.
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
            offsets_retention_ms: 0,
            transactional_id_retention_ms: WEEK_MS,
            snapshot_bytes: 64 << 10,
        }
    }
}

impl GroupSettings {
    /// The shortest time for which an unused group is kept, whatever its topics.
    pub fn offsets_retention_ms_min(&self) -> u64 {
        if self.offsets_retention_ms == 0 { WEEK_MS } else { self.offsets_retention_ms }
    }

    pub fn session_timeout(&self) -> Nanos {
        Nanos::from_millis(self.session_timeout_ms.into())
    }

    /// Whether a member may choose this timeout. 0 means the default.
    pub fn allows_timeout(&self, ms: u32) -> bool {
        ms == 0 || (self.member_timeout_ms_min..=self.member_timeout_ms_max).contains(&ms)
    }

    /// The heartbeat interval on a shard that coordinates this many members.
    pub fn interval(&self, members: usize) -> Nanos {
        let wanted = members as u64 * 1_000 / HEARTBEATS_PER_SECOND;
        let longest = u64::from(self.session_timeout_ms) / 3;
        Nanos::from_millis(wanted.max(self.heartbeat_interval_ms.into()).min(longest))
    }
}
