//! Handles damage and stalls on a replica's own disk. A leader steps down in favor of a follower that has every
//! committed entry. A follower truncates its log and fetches the entries again.
//!
//! This file also covers the other case in which a replica drops entries: the leader's log starts beyond the end of the
//! replica's log, so the replica installs the leader's snapshot. Entries that can be repaired in place never get here;
//! see `lanes/src/replication/repair.rs`.

use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::{LaneLog, Resume};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::{NextRole, Replica, ReplicaRole};
use crate::action::Action;
use crate::log_match::LeaderAnnounce;

impl Replica {
    /// True if this replica is the leader, and one of its followers has fsynced every committed entry.
    pub fn has_complete_follower(&self) -> bool {
        self.leader().is_some_and(|leader| {
            leader.voting_followers().any(|other| other.durable >= leader.committed)
        })
    }

    /// Handles an entry that was durable and is now unreadable. A leader steps down if a follower has every committed
    /// entry. A follower truncates its log there and fetches the entries again. Until the new copies are durable, the
    /// follower still reports those entries as possibly acknowledged.
    ///
    /// Returns true if the replica steps down or truncates its log.
    pub fn on_damaged(&mut self, log: &impl LaneLog, now: Monotonic) -> bool {
        let Some(unreadable_end) = log.unreadable_end() else { return false };
        match &self.role {
            ReplicaRole::Leading(leader) => {
                let can_step_down = !leader.has_stepped_down() && self.has_complete_follower();
                if can_step_down {
                    self.step_down("unreadable entry");
                }
                can_step_down
            }
            ReplicaRole::Following(follower) if self.pending_vote.is_none() => {
                let (from, epoch) = (follower.leader, follower.epoch);
                let resume = Resume::new(log.readable_end().end, epoch, Some(unreadable_end));
                self.has_truncated_corruption = true;
                self.reopen_and_follow(from, epoch, unreadable_end, Action::TruncateLog(resume));
                true
            }
            // The comparison with the next leader's log will find the damage.
            _ => {
                self.advance(log, now);
                false
            }
        }
    }

    /// Called when the leader sends a snapshot because the leader's log starts beyond the end of this log. Returns true
    /// if this log lacks entries below the start of the leader's log. In that case this log is dropped and restarted
    /// from the snapshot. `first` and `end` are the bounds of the leader's log.
    ///
    /// Nothing is lost by this. All entries below the start of the leader's log were committed, including any that this
    /// replica acknowledged, and the snapshot replaces them.
    pub fn on_snapshot(
        &mut self,
        from: BrokerId,
        epoch: Epoch,
        first: Lsn,
        end: Lsn,
        log: &impl LaneLog,
    ) -> bool {
        let ReplicaRole::Following(follower) = &self.role else { return false };
        let is_leader = follower.epoch == epoch && follower.leader == from;
        if !is_leader || self.pending_vote.is_some() || first <= log.next_lsn() {
            return false;
        }
        let unreplaced_end = log.unreadable_end().map(|unreadable| unreadable.min(end));
        let resume = Resume::new(first, epoch, unreplaced_end.filter(|end| *end > first));
        self.reopen_and_follow(from, epoch, end, Action::InstallSnapshot(resume));
        true
    }

    /// Reopens the log, and follows the same leader again after that.
    fn reopen_and_follow(&mut self, from: BrokerId, epoch: Epoch, end: Lsn, reopen: Action) {
        let leader = LeaderAnnounce { from, epoch, epoch_list: Vec::new(), end };
        self.role = ReplicaRole::Transitioning(NextRole::Follow(leader));
        self.reopen(reopen);
    }

    /// Called when this log's disk is stalled and a follower's is not. Steps down if a follower has every committed
    /// entry.
    pub fn on_disk_stalled(&mut self) {
        let is_leading = self.leader().is_some_and(|leader| !leader.has_stepped_down());
        if is_leading && self.has_complete_follower() {
            tracing::error!(
                lane = self.lane.0,
                "the disk is stalled, but a follower's disk is not: another replica should lead"
            );
            self.step_down("stalled disk");
        }
    }
}
