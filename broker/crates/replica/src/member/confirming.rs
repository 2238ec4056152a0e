//! How a leader learns whether it is still the leader. `confirmation.rs` explains the rounds.

use corelog_protocol::ids::{BrokerId, Epoch};

use super::{Replica, ReplicaRole};
use crate::action::Action;
use crate::confirmation::ConfirmationTicket;
use crate::message::LaneMessage;

impl Replica {
    /// Asks the followers whether this replica is still the leader. [`Action::Confirmed`] reports each completed round.
    /// Returns `None` if this replica is not serving as leader.
    pub fn confirm_leadership(&mut self) -> Option<ConfirmationTicket> {
        let leader = self.leader_mut().filter(|leader| leader.is_serving())?;
        let ticket =
            ConfirmationTicket { epoch: leader.epoch, round: leader.confirmation.request() };
        self.advance_confirmation();
        Some(ticket)
    }

    /// Whether readers here see everything that any leader had committed when the ticket was issued.
    pub fn is_confirmed(&self, ticket: ConfirmationTicket) -> bool {
        let leader = self.leader().filter(|leader| leader.epoch == ticket.epoch);
        leader.is_some_and(|leader| leader.confirmation.is_complete(ticket.round))
    }

    /// Completes the open round if possible, and starts the next one if a request is waiting for it.
    fn advance_confirmation(&mut self) {
        while let ReplicaRole::Leading(leader) = &mut self.role {
            if leader.confirmation.open_round().is_some() {
                let followers_needed = leader.followers_for_quorum();
                if !leader.confirmation.try_complete(followers_needed) {
                    return;
                }
                self.actions.push_back(Action::Confirmed);
            }
            if !leader.confirmation.begin_if_wanted() {
                return;
            }
            self.send_open_round();
        }
    }

    /// Sends the open round to the voting followers. Repeated at each tick, since messages may get lost.
    pub(super) fn send_open_round(&mut self) {
        let ReplicaRole::Leading(leader) = &self.role else { return };
        let Some(round) = leader.confirmation.open_round() else { return };
        for follower in leader.voting_followers() {
            let message = LaneMessage::ConfirmLeader { round };
            self.actions.push_back(Action::Send {
                to: follower.broker,
                epoch: leader.epoch,
                message,
            });
        }
    }

    /// Handles a leader's request to confirm its leadership.
    pub(super) fn on_confirm_leader(&mut self, from: BrokerId, epoch: Epoch, round: u64) {
        if self
            .follower()
            .is_some_and(|follower| follower.leader == from && follower.epoch == epoch)
        {
            let message = LaneMessage::LeaderConfirmed { round };
            self.actions.push_back(Action::Send { to: from, epoch, message });
        } else {
            self.tell_if_deposed(from, epoch);
        }
    }

    pub(super) fn on_leader_confirmed(&mut self, from: BrokerId, epoch: Epoch, round: u64) {
        if let Some(leader) = self.leader_in(epoch)
            && leader.voting_followers().any(|follower| follower.broker == from)
        {
            leader.confirmation.on_answer(from, round);
            self.advance_confirmation();
        }
    }

    /// Tells the leader of an older epoch that it has been deposed. That leader may be cut off from both the controller
    /// and its successor. Without this message, the deposed leader's idle consumers would wait forever.
    pub(super) fn tell_if_deposed(&mut self, leader: BrokerId, epoch: Epoch) {
        let promised = self.vote.promised;
        if epoch < promised && self.pending_vote.is_none() && !self.is_failed() {
            self.actions.push_back(Action::Send {
                to: leader,
                epoch: promised,
                message: LaneMessage::Deposed,
            });
        }
    }

    /// Called when another replica reports that it has promised this epoch.
    pub(super) fn on_deposed(&mut self, promised: Epoch) {
        if self.leader().is_some_and(|leader| leader.epoch < promised && !leader.has_stepped_down())
        {
            self.step_down("a follower has promised a higher epoch");
        }
    }
}
