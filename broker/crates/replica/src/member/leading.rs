//! A leader's steps: it announces itself, commits entries, and stops serving when it loses its quorum. The entries are
//! sent by `lanes/src/replication/sending.rs`.

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::LaneLog;
use corelog_base::limits::{QUORUM_LOST_AFTER_NS, REPLICATION_STALL_NS};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn};

use super::{Replica, ReplicaRole};
use crate::action::Action;
use crate::follower_progress::LastAppend;
use crate::message::{Append, LaneMessage};
use crate::report::LaneReport;

const NO_QUORUM: &str = "no quorum of replicas in contact";

impl Replica {
    /// Called when the epoch-start entry was appended at this LSN.
    pub fn on_epoch_started(&mut self, start: Lsn, log: &impl LaneLog, now: Monotonic) {
        if let Some(leader) = self.leader_mut() {
            leader.epoch_start = Some(start);
            self.announce_leadership(log, now);
        }
    }

    /// Announces this leader to followers that have not confirmed their position, and to those whose disk was full.
    pub(super) fn announce_leadership(&mut self, log: &impl LaneLog, now: Monotonic) {
        let ReplicaRole::Leading(leader) = &mut self.role else { return };
        invariant!(leader.epoch == self.vote.promised);
        invariant!(self.pending_vote.is_none(), "a new promise ends the leadership");

        if leader.epoch_start.is_none() {
            return;
        }
        let epoch = leader.epoch;
        for follower in &mut leader.followers {
            if follower.take_announcement(now) {
                let epoch_list = log.epoch_list().to_vec();
                let message = LaneMessage::LeaderAnnounce { epoch_list, end: log.next_lsn() };
                self.actions.push_back(Action::Send { to: follower.broker, epoch, message });
            }
        }
    }

    /// Builds the `Append` message for a follower. The message carries either the entries from `first` on, or no
    /// entries. Assumes that the caller sends the message.
    pub fn append_message(
        &mut self,
        to: BrokerId,
        first: Lsn,
        log: &impl LaneLog,
        now: Monotonic,
    ) -> Option<(Epoch, Append)> {
        let leader = self.leader_mut()?;
        let may_use_reserve = leader.may_use_reserve(to, log.disk_state().is_full());
        let (epoch, committed) = (leader.epoch, leader.committed);
        let wants_memory_acks = leader.awaited_memory_end > leader.quorum_memory_end;
        let follower = leader.follower(to).filter(|follower| !follower.is_probing())?;
        follower.last_append = LastAppend { committed, may_use_reserve, sent_at: now };
        Some((
            epoch,
            Append { first, committed, wants_memory_acks, may_use_reserve, may_linger: false },
        ))
    }

    /// Commits the entries that a quorum has fsynced. Starts serving with the epoch's first commit.
    pub(super) fn advance_commit(&mut self, log: &impl LaneLog) {
        let obeyed_epoch = self.obeyed_epoch();
        let ReplicaRole::Leading(leader) = &mut self.role else { return };
        if leader.epoch != obeyed_epoch {
            return;
        }

        let memory_end = leader.quorum_memory_end;
        if leader.advance_commit(log.durable_from(leader.committed), log.next_lsn()) {
            invariant!(leader.epoch_start.is_some_and(|start| start < leader.committed));
            self.actions.push_back(Action::Commit(leader.committed));
            if !self.view.has_loss && leader.start_serving() {
                self.actions.push_back(Action::StartServing(leader.epoch));
                self.report_reassigned();
            }
        } else if leader.quorum_memory_end > memory_end && leader.awaited_memory_end > memory_end {
            self.actions.push_back(Action::QuorumMemoryAdvanced);
        }

        self.report_transfer_ready(log);
    }

    /// During a reassignment, reports that the epoch start is committed, so that the previous replica set no longer
    /// counts.
    fn report_reassigned(&mut self) {
        if let ReplicaRole::Leading(leader) = &self.role
            && self.view.previous_set_counts
            && self.view.epoch == leader.epoch
            && leader.committed > Lsn(0)
        {
            let report = LaneReport::Reassigned { lane: self.lane, epoch: leader.epoch };
            self.actions.push_back(Action::Report(report));
        }
    }

    /// A leader's tick: checks its disk and its quorum, and resends messages and reports that may have been lost.
    pub(super) fn on_leader_tick(&mut self, log: &impl LaneLog, now: Monotonic) {
        let ReplicaRole::Leading(leader) = &mut self.role else { return };
        let durable = log.durable_from(leader.committed);
        leader.detect_disk_stall(durable, log.next_lsn(), log.awaited_request());
        leader.is_disk_full = log.has_refused_records();

        let contact_since = Monotonic(now.0.saturating_sub(QUORUM_LOST_AFTER_NS));
        if leader.has_stepped_down() || !leader.has_quorum_since(contact_since) {
            let was_serving = leader.stop_serving();
            report_step_down(self.lane, leader.epoch, was_serving, NO_QUORUM, &mut self.actions);
        } else if !self.view.has_loss && leader.start_serving() {
            self.actions.push_back(Action::StartServing(leader.epoch));
        }

        // Entries or their acknowledgments may have been lost, so probe for the follower's position.
        for follower in &mut leader.followers {
            if follower.is_stalled(Nanos(REPLICATION_STALL_NS), now) {
                follower.become_probing();
            }
        }
        leader.update_caught_up(durable, log.next_lsn(), contact_since, now);

        self.report_reassigned();
        self.advance_transfer(log, now);
        self.announce_leadership(log, now);
        self.send_open_round();
        self.offer_transfer();
        self.report_progress(log, now);
    }

    /// Steps down as leader, and asks the controller for a new one. `reason` is for logging.
    pub fn step_down(&mut self, reason: &'static str) {
        if let ReplicaRole::Leading(leader) = &mut self.role {
            let was_serving = leader.step_down();
            report_step_down(self.lane, leader.epoch, was_serving, reason, &mut self.actions);
        }
    }
}

fn report_step_down(
    lane: LaneId,
    epoch: Epoch,
    was_serving: bool,
    reason: &'static str,
    actions: &mut VecDeque<Action>,
) {
    if was_serving {
        actions.push_back(Action::StopServing { epoch, reason });
    }
    actions.push_back(Action::Report(LaneReport::SteppedDown { lane, epoch }));
}
