//! A follower's steps: it accepts entries from its leader, acknowledges them, and may serve consumers.

use corelog_base::invariant;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::LaneLog;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::{Replica, ReplicaRole};
use crate::action::Action;
use crate::message::{Append, LaneMessage};

impl Replica {
    /// Asks the leader to send entries from the end of this log on.
    pub(super) fn request_entries(&mut self, log: &impl LaneLog) {
        let ReplicaRole::Following(follower) = &mut self.role else { return };
        let next = log.next_lsn();
        let durable = log.durable_from(follower.committed);
        let disk = log.disk_state();
        follower.requested_from = Some(next);
        follower.acked = durable;
        follower.reported_disk = disk;
        let message = LaneMessage::ReplicateFrom { next, durable, disk };
        let (to, epoch) = (follower.leader, follower.epoch);
        self.actions.push_back(Action::Send { to, epoch, message });
    }

    /// Whether this message's entries may be appended now. If earlier entries are missing, asks the leader to send
    /// them.
    pub fn accepts_entries(
        &mut self,
        from: BrokerId,
        epoch: Epoch,
        append: &Append,
        log: &impl LaneLog,
        now: Monotonic,
    ) -> bool {
        let follower = match &mut self.role {
            ReplicaRole::Following(follower)
                if follower.epoch == epoch && follower.leader == from =>
            {
                follower
            }
            // The leader may not know that this replica has restarted. This response makes the leader announce itself
            // again.
            ReplicaRole::Fenced if epoch >= self.vote.promised && self.announced.is_none() => {
                self.actions.push_back(Action::Send {
                    to: from,
                    epoch,
                    message: LaneMessage::NotFollowing,
                });
                return false;
            }
            _ => {
                self.tell_if_deposed(from, epoch);
                return false;
            }
        };

        // The acknowledgment mode and the commit index apply even if the entries do not continue this log.
        follower.wants_memory_acks = append.wants_memory_acks;
        follower.on_committed(append.committed, now);

        let next = log.next_lsn();
        if append.first == next {
            return true;
        }

        // The other messages in flight will not continue this log either, so one request is enough for all of them.
        if follower.requested_from != Some(next) {
            self.request_entries(log);
        }
        false
    }

    /// Applies only the commit index from a message, because the message's entries have to wait. A follower whose disk
    /// is full needs the commit index in order to free space.
    pub fn on_entries_held(&mut self, from: BrokerId, epoch: Epoch, committed: Lsn) {
        if let ReplicaRole::Following(follower) = &mut self.role
            && (follower.leader, follower.epoch) == (from, epoch)
        {
            follower.committed = follower.committed.max(committed);
        }
    }

    /// Called when entries from the leader were appended to the log.
    pub fn on_entries_appended(&mut self) {
        if let ReplicaRole::Following(follower) = &mut self.role {
            follower.requested_from = None;
        }
    }

    /// Called when the leader has sent a gap in place of entries that its cleaner removed.
    pub fn on_gap_appended(&mut self, now: Monotonic) {
        if let ReplicaRole::Following(follower) = &mut self.role {
            follower.on_gap(now);
        }
    }

    /// Called when disk space is available again. Requests the leader's entries that were dropped while the disk was
    /// full.
    pub fn on_disk_room(&mut self, log: &impl LaneLog) {
        self.request_entries(log);
    }

    /// The acknowledgment to send to the leader. Returns `None` if nothing has changed since the last one.
    pub fn poll_ack(&mut self, log: &impl LaneLog) -> Option<(BrokerId, Epoch, LaneMessage)> {
        let ReplicaRole::Following(follower) = &mut self.role else { return None };
        invariant!(follower.epoch == self.vote.promised);
        invariant!(self.pending_vote.is_none(), "a new promise ends the acknowledgments");

        let received = log.next_lsn();
        let durable = log.durable_from(follower.committed);
        let disk = log.disk_state();
        let is_memory_ack_due = follower.wants_memory_acks && received > follower.acked_received;
        let is_changed = disk != follower.reported_disk;
        if durable <= follower.acked && !is_memory_ack_due && !is_changed {
            return None;
        }
        follower.acked = durable.max(follower.acked);
        follower.acked_received = received;
        follower.reported_disk = disk;
        let message = LaneMessage::Ack { received, durable, disk };
        Some((follower.leader, follower.epoch, message))
    }

    /// Called when the committed entries below `end` are readable on this replica.
    pub fn on_readable(&mut self, end: Lsn) {
        if let ReplicaRole::Following(follower) = &mut self.role {
            follower.on_readable(end);
        }
    }

    /// Whether this replica, as a follower, serves consumers that accept any replica. It must be following in the
    /// latest epoch, which ensures that its log matches the leader's. Its commit index must also be recent.
    pub fn serves_as_follower(&self, now: Monotonic) -> bool {
        match &self.role {
            ReplicaRole::Following(follower) => {
                let is_current = follower.epoch == self.obeyed_epoch() && follower.is_fresh(now);
                is_current || is_planted(Bug::FollowerServesStaleEpoch)
            }
            ReplicaRole::Fenced => is_planted(Bug::FollowerServesStaleEpoch),
            ReplicaRole::Transitioning(_) | ReplicaRole::Leading(_) | ReplicaRole::Failed => false,
        }
    }
}
