//! Leadership transfer and replica reassignment, from the leader's side.
//!
//! For a transfer, the leader stops accepting batches, waits until the target has fsynced the whole log, and reports
//! that to the controller, which starts the next epoch. A leader also proposes transfers itself if its broker is
//! draining or unfit, if its disk is full, or if the preferred leader has caught up.
//!
//! A reassignment is a transfer from the leader to itself, with a different replica set from the next epoch on. Until
//! then the new replicas are learners, which receive all entries but do not count towards a quorum, and the lane stays
//! in service.
//!
//! ```text
//! A, B, C → A, C, D     D learns │ D has caught up: appends pause │ D has all, and so has a quorum of A, C, D: next epoch
//! ```
//! At the moment of the change, every entry is on a quorum of the new set and on each new replica. So the lane
//! tolerates as many lost replicas during and after the change as before it. The two sets may differ in size.

use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::LaneLog;
use corelog_protocol::ids::{BrokerId, Epoch};

use super::{LaneView, Replica, ReplicaRole, Transfer};
use crate::action::Action;
use crate::append_pause::AppendPause;
use crate::follower_progress::Progress;
use crate::report::LaneReport;

impl Replica {
    /// Whether appends are accepted: this replica serves as leader, and no transfer has paused them.
    pub fn accepts_batches(&self) -> bool {
        // A lane that has shrunk to one replica does not accept batches until it has reopened as a single-replica lane.
        let has_shrunk_to_one = self.view.previous_set_counts && self.view.members.len() == 1;
        self.serving_epoch()
            .is_some_and(|epoch| self.transfer_in(epoch).is_none() || self.is_awaiting_learners())
            && !has_shrunk_to_one
    }

    /// Whether a reassignment is in progress and its new replicas are still catching up.
    fn is_awaiting_learners(&self) -> bool {
        !self.view.target_replicas.is_empty()
            && self.leader().is_some_and(|leader| !leader.append_pause.is_active())
    }

    /// The transfer that the leader of this epoch has to complete.
    fn transfer_in(&self, epoch: Epoch) -> Option<Transfer> {
        self.view.transfer.filter(|_| self.view.epoch == epoch)
    }

    /// Sets whether the broker is draining. While it is, this replica offers its leadership to followers.
    pub fn set_draining(&mut self, is_draining: bool) {
        let is_new = is_draining && !self.is_draining;
        self.is_draining = is_draining;
        if is_new {
            self.offer_transfer();
        }
    }

    /// Sets whether this replica is waiting to pause for a move to another disk. If so, it offers its leadership to
    /// followers.
    pub fn set_switching_disk(&mut self, is_switching_disk: bool) {
        self.is_switching_disk = is_switching_disk;
    }

    /// Sets the brokers that should not lead, which may include this broker.
    pub fn set_unfit(&mut self, brokers: &[BrokerId]) {
        brokers.clone_into(&mut self.unfit);
    }

    /// Called on each tick. Sets the learners and pauses appends for a reassignment. Also resends the report that a
    /// transfer is ready.
    pub(super) fn advance_transfer(&mut self, log: &impl LaneLog, now: Monotonic) {
        let ReplicaRole::Leading(leader) = &mut self.role else { return };
        let is_joining = |id: &BrokerId| !self.view.members.contains(id);
        let targets = self.view.target_replicas.iter().copied();
        let learners: Vec<BrokerId> = targets.filter(is_joining).collect();
        leader.set_learners(&learners, now);
        if self.view.target_replicas.is_empty() {
            leader.append_pause = AppendPause::None;
        }
        let epoch = leader.epoch;
        // A slow replica could use up the whole pause with a lag that a distant one clears in a round trip.
        let are_caught_up = self.target_replicas_meet(|follower| {
            let lag_ticks = self.leader().and_then(|leader| leader.lag_ticks(follower.broker));
            lag_ticks.is_some_and(|ticks| ticks == 0 || !self.unfit.contains(&follower.broker))
        });
        let transfer = self.transfer_in(epoch);
        match transfer.filter(|transfer| self.transfer_reported == Some(transfer.number)) {
            // The first report may have been lost. Appends stay paused until the outcome is known.
            Some(Transfer { number, .. }) => {
                self.report_ready(epoch, number);
            }
            None => {
                if let ReplicaRole::Leading(leader) = &mut self.role {
                    leader.append_pause.on_tick(are_caught_up, now);
                }
                self.report_transfer_ready(log);
            }
        }
    }

    /// Whether `condition` holds for every new replica in a reassignment, and for a quorum of the new set. This leader
    /// counts towards that quorum.
    fn target_replicas_meet(&self, condition: impl Fn(&Progress) -> bool) -> bool {
        let ReplicaRole::Leading(leader) = &self.role else { return false };
        let LaneView { target_replicas, members, .. } = &self.view;
        let meets = |id: &BrokerId| {
            leader.followers.iter().any(|follower| follower.broker == *id && condition(follower))
        };
        let mut joining = target_replicas.iter().filter(|id| !members.contains(id));
        let count = 1 + target_replicas.iter().filter(|id| meets(id)).count();
        !target_replicas.is_empty() && joining.all(meets) && count > target_replicas.len() / 2
    }

    /// Reports a transfer as ready, once the target has fsynced the whole log and every entry is committed.
    pub(super) fn report_transfer_ready(&mut self, log: &impl LaneLog) {
        let ReplicaRole::Leading(leader) = &self.role else { return };
        let Some(Transfer { to, number }) = self.transfer_in(leader.epoch) else { return };
        let end = log.next_lsn();
        let has_all = match self.view.target_replicas.is_empty() {
            true => leader
                .followers
                .iter()
                .any(|follower| follower.broker == to && follower.durable == end),
            false => {
                // This leader stays in the set, and counts towards its quorum.
                leader.append_pause.is_active()
                    && log.readable_end().end == end
                    && self.target_replicas_meet(|follower| follower.durable == end)
            }
        };
        let is_reported = self.transfer_reported == Some(number);
        if !is_reported && has_all && leader.committed == end {
            self.transfer_reported = Some(number);
            let epoch = leader.epoch;
            self.report_ready(epoch, number);
        }
    }

    fn report_ready(&mut self, epoch: Epoch, number: u64) {
        let report = LaneReport::TransferReady { lane: self.lane, epoch, number };
        self.actions.push_back(Action::Report(report));
    }

    /// Proposes caught-up followers as leaders, if this replica should not lead.
    pub(super) fn offer_transfer(&mut self) {
        let ReplicaRole::Leading(leader) = &self.role else { return };
        let epoch = leader.epoch;
        let is_draining = self.is_draining;
        let must_not_lead = is_draining || self.is_switching_disk || leader.is_disk_full;
        let is_fit = |id: &BrokerId| !self.unfit.contains(id);
        // Transferring leadership takes priority over a reassignment that is still waiting for its learners.
        let is_urgent = must_not_lead && self.is_awaiting_learners();
        if !leader.is_serving() || self.transfer_in(epoch).is_some() && !is_urgent {
            return;
        }

        let is_follower = |id: &BrokerId, condition: fn(&Progress) -> bool| {
            leader.followers.iter().any(|follower| follower.broker == *id && condition(follower))
        };
        let has_room = |id: &BrokerId| is_follower(id, |follower| !follower.disk.is_full());
        let mut candidates = self.view.members.clone();
        if must_not_lead {
            // Followers with free disk space come first. Followers with a full disk qualify only if this broker is
            // draining.
            candidates.retain(|id| is_follower(id, Progress::is_caught_up));
            candidates.retain(|id| is_draining || has_room(id));
            candidates.sort_by_key(|id| (!has_room(id), !is_fit(id), leader.lag_ticks(*id)));
        } else if !is_fit(&self.me) {
            candidates.retain(|id| leader.is_ready_to_lead(*id) && has_room(id) && is_fit(id));
            candidates.sort_by_key(|id| leader.lag_ticks(*id));
        } else {
            // The first member is the preferred leader.
            candidates.truncate(1);
            candidates.retain(|id| leader.is_ready_to_lead(*id) && has_room(id) && is_fit(id));
        }

        if !candidates.is_empty() {
            let lane = self.lane;
            let report = LaneReport::TransferOffered { lane, epoch, candidates, is_draining };
            self.actions.push_back(Action::Report(report));
        }
    }
}
