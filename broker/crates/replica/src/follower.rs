//! State that only a follower keeps: its leader, its last acknowledgment, and how fresh its reads are.
//!
//! The follower's steps are in `member/following.rs`, and the entries that it receives pass through
//! `lanes/src/replication/incoming.rs`.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::DiskState;
use corelog_base::limits::FOLLOWER_READ_AGE_NS_MAX;
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::log_match::LeaderAnnounce;

/// State of the follower role, for one leader and epoch.
#[derive(Debug)]
pub struct Follower {
    pub leader: BrokerId,
    pub epoch: Epoch,
    /// Durable LSN that was last acknowledged to the leader.
    pub acked: Lsn,
    /// The LSN from which this follower last asked the leader to send entries. Kept to prevent duplicate requests, and
    /// cleared when the requested entries arrive.
    pub requested_from: Option<Lsn>,
    /// Highest commit index that the leader has sent. May be beyond the end of this log.
    pub committed: Lsn,
    /// End of the entries in memory, as last acknowledged to the leader.
    pub acked_received: Lsn,
    /// Whether the leader wants acknowledgments for entries that are in memory but not fsynced yet, for the
    /// `quorum_memory` durability level.
    pub wants_memory_acks: bool,
    /// The state of this disk, as last reported to the leader.
    pub reported_disk: DiskState,
    /// A commit index from the leader, together with its arrival time. Kept while some entries below that index are not
    /// yet readable here.
    awaited_commit: Option<(Lsn, Monotonic)>,
    /// Arrival time of the last commit index whose entries are all readable here. Reads are at least that fresh.
    fresh_as_of: Option<Monotonic>,
}

impl Follower {
    pub fn new(leader: &LeaderAnnounce) -> Self {
        Self {
            leader: leader.from,
            epoch: leader.epoch,
            acked: Lsn(0),
            requested_from: None,
            committed: Lsn(0),
            acked_received: Lsn(0),
            wants_memory_acks: false,
            reported_disk: DiskState::HasRoom,
            awaited_commit: None,
            fresh_as_of: None,
        }
    }

    /// Called when the leader sends its commit index, which is 0 until the leader's epoch start is committed.
    pub fn on_committed(&mut self, committed: Lsn, now: Monotonic) {
        self.committed = self.committed.max(committed);
        if committed > Lsn(0) && self.awaited_commit.is_none() {
            self.awaited_commit = Some((self.committed, now));
        }
    }

    /// Called when a gap entry arrives. The cleaner removed the gap's entries because other entries made them obsolete,
    /// and this follower may not have those other entries yet. The other entries are below the leader's commit index,
    /// so this follower serves no reads until it has caught up to that index.
    pub fn on_gap(&mut self, now: Monotonic) {
        self.fresh_as_of = None;
        self.awaited_commit = None;
        self.on_committed(self.committed, now);
    }

    /// Called when the committed entries below `end` are readable on this replica.
    pub fn on_readable(&mut self, end: Lsn) {
        if let Some((_, arrived_at)) =
            self.awaited_commit.take_if(|(committed, _)| *committed <= end)
        {
            self.fresh_as_of = Some(arrived_at);
        }
    }

    /// Whether every entry that was committed `FOLLOWER_READ_AGE_NS_MAX` ago is readable here. False if the leader is
    /// silent or this replica lags behind.
    pub fn is_fresh(&self, now: Monotonic) -> bool {
        self.fresh_as_of
            .is_some_and(|arrived_at| now <= arrived_at + Nanos(FOLLOWER_READ_AGE_NS_MAX))
    }
}
