//! One replica of a lane: its role, and the transitions between roles.
//!
//! ```text
//! Fenced ──────► Transitioning ──────► Leading or Following
//!   ▲  promised    the log is made to      │
//!   │  the epoch   fit the leader's        │
//!   └──────────── a higher epoch ──────────┘
//! ```
//! A fenced replica tells the controller how much of the log it has. The controller appoints a leader based on these
//! responses, and the leader announces itself to the other replicas.
//!
//! Each input (a view, a message, an fsync, the end of a recovery) is first recorded. Then [`Replica::advance`] takes
//! the next step that the state allows. So inputs may arrive in any order.
//!
//! Invariant: once a replica decides to promise an epoch, it sends no message for a lower epoch.
//!
//! Read next: `leader.rs` and `follower.rs` for each role's state, and `action.rs` for the actions that the replica's
//! shard executes. The protocol and its rules are in `model/README.md`.

mod confirming;
mod damage;
mod following;
mod leading;
mod progress_report;
mod transfer;

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::{LaneLog, Resume};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Lsn, Position};

use super::action::Action;
use super::follower::Follower;
use super::leader::Leader;
use super::log_match::{
    LeaderAnnounce, LogMatch, is_readable_through, match_log, waits_for_repair,
};
use super::message::LaneMessage;
use super::position::{FenceAnswer, Loss};
use super::report::LaneReport;
use super::vote::Vote;

/// A lane's entry in the cluster metadata, reduced to the part that its replica needs.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LaneView {
    pub epoch: Epoch,
    /// The leader of this epoch, together with the log position on which the controller based the appointment. The
    /// appointed replica may lead only if its log is readable up to that position.
    pub leader: Option<(BrokerId, Position)>,
    /// Replicas that count towards a quorum.
    pub members: Vec<BrokerId>,
    /// Whether a fence must still take the previous replica set into account, that is, the set from before the last
    /// reassignment. This is no longer necessary once the epoch-start entry of this epoch is committed.
    pub previous_set_counts: bool,
    /// Leadership transfer in progress.
    pub transfer: Option<Transfer>,
    /// The lane's target replicas while a reassignment is in progress, and otherwise empty. A reassignment is a
    /// transfer from the leader to itself.
    pub target_replicas: Vec<BrokerId>,
    /// Whether committed entries were given up. The leader does not serve until their offsets have been skipped.
    pub has_loss: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub to: BrokerId,
    /// Identifies the transfer, so that a late report cannot complete a different transfer.
    pub number: u64,
}

/// A replica's role in the epoch that it has promised.
#[derive(Debug)]
enum ReplicaRole {
    /// Has promised an epoch, and is waiting to learn who leads it.
    Fenced,
    /// Is about to lead or follow, and is writing the durable record of that decision.
    Transitioning(NextRole),
    Leading(Leader),
    Following(Follower),
    /// The data directory failed, or the replica was removed from this broker. The replica sends no more messages.
    Failed,
}

#[derive(Debug)]
enum NextRole {
    Lead(Epoch),
    Follow(LeaderAnnounce),
}

/// This broker's replica of one lane. It makes the decisions, and the shard executes its [`Action`]s.
#[derive(Debug)]
pub struct Replica {
    lane: LaneId,
    me: BrokerId,
    view: LaneView,
    /// The vote as stored on disk.
    vote: Vote,
    /// The vote that is being written. Only one write is in flight at a time.
    pending_vote: Option<Vote>,
    role: ReplicaRole,
    /// Whether the log is recovered and is not being reopened.
    is_log_open: bool,
    actions: VecDeque<Action>,
    /// The last leader that announced itself, if this replica is not following it yet.
    announced: Option<LeaderAnnounce>,
    /// The last response to the promised epoch's fence. It is kept so that the response is resent only on a tick or
    /// after a change.
    last_answer: Option<FenceAnswer>,
    /// The epoch in which this replica has declined to lead. Kept so that the controller is told only once per tick.
    declined_epoch: Epoch,
    /// Whether the broker is draining, in which case this replica offers to transfer its leadership.
    is_draining: bool,
    /// Whether the replica is about to pause for a move to another disk, in which case it also offers to transfer its
    /// leadership.
    is_switching_disk: bool,
    /// Brokers that are slow or flapping, have a wrong clock, or cannot access the bucket. They lead only if no other
    /// broker can.
    unfit: Vec<BrokerId>,
    /// Number of the leadership transfer that was last reported as ready.
    transfer_reported: Option<u64>,
    /// Whether this process has truncated the log at corruption, expecting a leader to send those entries again.
    has_truncated_corruption: bool,
}

impl Replica {
    /// Creates a replica. `vote` is the content of the vote file.
    pub fn new(lane: LaneId, me: BrokerId, vote: Vote) -> Self {
        Self {
            lane,
            me,
            view: LaneView::default(),
            vote,
            pending_vote: None,
            role: ReplicaRole::Fenced,
            is_log_open: false,
            actions: VecDeque::new(),
            announced: None,
            last_answer: None,
            declined_epoch: Epoch(0),
            is_draining: false,
            is_switching_disk: false,
            unfit: Vec::new(),
            transfer_reported: None,
            has_truncated_corruption: false,
        }
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub fn view(&self) -> &LaneView {
        &self.view
    }

    pub fn vote(&self) -> Vote {
        self.vote
    }

    pub fn is_failed(&self) -> bool {
        matches!(self.role, ReplicaRole::Failed)
    }

    /// The epoch in which this replica serves producers and consumers as leader.
    pub fn serving_epoch(&self) -> Option<Epoch> {
        self.leader().filter(|leader| leader.is_serving()).map(|leader| leader.epoch)
    }

    pub fn leader(&self) -> Option<&Leader> {
        match &self.role {
            ReplicaRole::Leading(leader) => Some(leader),
            _ => None,
        }
    }

    pub fn leader_mut(&mut self) -> Option<&mut Leader> {
        match &mut self.role {
            ReplicaRole::Leading(leader) => Some(leader),
            _ => None,
        }
    }

    /// The leader's state, if this replica is the leader in this epoch.
    fn leader_in(&mut self, epoch: Epoch) -> Option<&mut Leader> {
        self.leader_mut().filter(|leader| leader.epoch == epoch)
    }

    pub fn follower(&self) -> Option<&Follower> {
        match &self.role {
            ReplicaRole::Following(follower) => Some(follower),
            _ => None,
        }
    }

    /// The latest other leader that has announced itself, even if this replica has not stored its promise yet.
    pub fn announced_leader(&self) -> Option<(BrokerId, Epoch)> {
        match (&self.announced, &self.role) {
            (Some(leader), _) | (None, ReplicaRole::Transitioning(NextRole::Follow(leader))) => {
                Some((leader.from, leader.epoch))
            }
            (None, _) => self.follower().map(|follower| (follower.leader, follower.epoch)),
        }
    }

    /// Highest epoch that this replica honors, even if the promise is not durable yet.
    fn obeyed_epoch(&self) -> Epoch {
        self.pending_vote.map_or(self.vote.promised, |vote| vote.promised)
    }

    /// Last epoch in which this replica accepted entries or was the leader. Recorded in the vote or in a segment
    /// header.
    fn accepted(&self, log: &impl LaneLog) -> Epoch {
        self.vote.accepted.max(log.accepted())
    }

    /// Takes the replica out of the lane, because its data directory failed or the lane was moved to other brokers.
    pub fn fail(&mut self) {
        self.drop_role();
        self.role = ReplicaRole::Failed;
        self.actions.clear();
        let reason = "the data directory failed, or the lane moved to other brokers";
        self.actions.push_back(Action::StopServing { epoch: self.obeyed_epoch(), reason });
    }

    // Inputs.

    pub fn on_view(&mut self, view: LaneView, log: &impl LaneLog, now: Monotonic) {
        if view.epoch < self.view.epoch {
            return;
        }
        self.view = view;
        self.advance(log, now);
        self.report_transfer_ready(log);
    }

    /// Called when the vote from [`Action::StoreVote`] is durable.
    pub fn on_stored(&mut self, log: &impl LaneLog, now: Monotonic) {
        let Some(vote) = self.pending_vote.take() else { return };
        self.vote = vote;
        // A log that is being reopened completes the transition in `on_log_open`.
        if self.is_log_open {
            self.complete_transition(log, now);
        }
        self.advance(log, now);
    }

    /// Called when the log starts recovering again. `on_log_open` follows.
    pub fn on_log_closed(&mut self) {
        self.is_log_open = false;
    }

    /// Called when the log is recovered, or was reopened as requested.
    pub fn on_log_open(&mut self, log: &impl LaneLog, now: Monotonic) {
        self.is_log_open = true;
        if log.is_dormant() && matches!(self.role, ReplicaRole::Transitioning(_)) {
            // The log could not be reopened as requested, because more of it turned out to be unreadable. The
            // transition restarts with the readable part.
            self.role = ReplicaRole::Fenced;
        }
        if self.pending_vote.is_none() {
            self.complete_transition(log, now);
        }
        self.advance(log, now);
    }

    /// Called when an fsync completes.
    pub fn on_durable(&mut self, log: &impl LaneLog, now: Monotonic) {
        self.advance_commit(log);
        self.advance(log, now);
    }

    /// Called when the link to this peer comes up. Messages that were in flight on the previous link are lost.
    pub fn on_peer_up(&mut self, peer: BrokerId, log: &impl LaneLog, now: Monotonic) {
        self.on_peer_down(peer);
        self.announce_leadership(log, now);
        match &mut self.role {
            ReplicaRole::Following(follower) if follower.leader == peer => {
                self.request_entries(log)
            }
            _ => {}
        }
    }

    /// Called when the link to this peer breaks.
    pub fn on_peer_down(&mut self, peer: BrokerId) {
        if let Some(follower) = self.leader_mut().and_then(|leader| leader.follower(peer)) {
            follower.become_probing();
        }
    }

    /// Called when a message arrives from the peer's shard.
    pub fn on_contact(&mut self, peer: BrokerId, now: Monotonic) {
        if let Some(leader) = self.leader_mut() {
            leader.on_contact(peer, now);
        }
    }

    /// Handles a message from another replica. `Append` goes to [`Self::accepts_entries`], `InstallSnapshot` to
    /// [`Self::on_snapshot`], and repair messages to `lanes/src/replication/`.
    pub fn on_message(
        &mut self,
        from: BrokerId,
        epoch: Epoch,
        message: LaneMessage,
        log: &impl LaneLog,
        now: Monotonic,
    ) {
        match message {
            LaneMessage::LeaderAnnounce { epoch_list, end } => {
                self.tell_if_deposed(from, epoch);

                let is_latest = self.announced.as_ref().is_none_or(|known| known.epoch <= epoch);
                let view_has_other_leader = self.view.epoch == epoch
                    && self.view.leader.is_some_and(|(leader, _)| leader != from);
                let epoch_list_ends_in_epoch =
                    epoch_list.last().is_some_and(|(last, _)| *last == epoch);
                if let ReplicaRole::Following(follower) = &self.role
                    && follower.epoch == epoch
                    && follower.leader == from
                {
                    // The leader repeats its announcement until it knows this follower's position.
                    self.request_entries(log);
                } else if is_latest
                    && epoch_list_ends_in_epoch
                    && from != self.me
                    && !view_has_other_leader
                {
                    self.announced = Some(LeaderAnnounce { from, epoch, epoch_list, end });
                    self.advance(log, now);
                }
            }
            LaneMessage::ReplicateFrom { next, durable, disk } => {
                // If a follower's log matches the leader's, the follower cannot ask for an entry beyond the end of the
                // leader's log.
                let Some(leader) = self.leader_in(epoch).filter(|_| next <= log.next_lsn()) else {
                    return;
                };
                if let Some(follower) = leader.follower(from) {
                    follower.become_replicating(next, durable, disk, now);
                }
                self.advance_commit(log);
            }
            LaneMessage::Ack { received, durable, disk } => {
                let Some(leader) = self.leader_in(epoch) else { return };
                if let Some(follower) = leader.follower(from) {
                    // A follower cannot have more entries from this epoch than its leader has.
                    let end = log.next_lsn();
                    follower.on_ack(received.min(end), durable.min(end), disk, now);
                }
                self.advance_commit(log);
            }
            LaneMessage::Purged { round } => {
                if let Some(follower) =
                    self.leader_in(epoch).and_then(|leader| leader.follower(from))
                {
                    follower.purged_cycle = round;
                }
            }
            LaneMessage::ConfirmLeader { round } => self.on_confirm_leader(from, epoch, round),
            LaneMessage::LeaderConfirmed { round } => self.on_leader_confirmed(from, epoch, round),
            LaneMessage::Deposed => self.on_deposed(epoch),
            LaneMessage::NotFollowing => {
                let follower = self.leader_in(epoch).and_then(|leader| leader.follower(from));
                if let Some(follower) = follower.filter(|follower| !follower.is_probing()) {
                    follower.become_probing();
                }
            }
            // These messages are handled elsewhere, as the documentation of this method explains.
            LaneMessage::Append(_)
            | LaneMessage::InstallSnapshot { .. }
            | LaneMessage::Heartbeat
            | LaneMessage::LogStarts { .. }
            | LaneMessage::RepairRequest { .. }
            | LaneMessage::RepairData { .. }
            | LaneMessage::RepairMiss { .. } => {}
        }
    }

    /// Every entry in this log below the returned LSN is committed. A follower's log may end below the leader's commit
    /// index.
    pub fn committed(&self, log: &impl LaneLog) -> Lsn {
        match &self.role {
            ReplicaRole::Leading(leader) => leader.committed,
            ReplicaRole::Following(follower) => follower.committed.min(log.next_lsn()),
            _ => Lsn(0),
        }
    }

    /// Called every `REPLICA_TICK_MS`, to resend messages that may have been lost.
    pub fn on_tick(&mut self, log: &impl LaneLog, now: Monotonic) {
        match &self.role {
            ReplicaRole::Leading(_) => self.on_leader_tick(log, now),
            ReplicaRole::Fenced => {
                self.last_answer = None;
                self.declined_epoch = Epoch(0);
                self.advance(log, now);
            }
            ReplicaRole::Following(_) | ReplicaRole::Transitioning(_) | ReplicaRole::Failed => {}
        }
    }

    // Steps.

    /// Drops the leader or follower role. Pending appends fail with `OutcomeUnknown`.
    fn drop_role(&mut self) {
        if let ReplicaRole::Leading(leader) = &self.role {
            let reason = "a higher epoch has begun";
            self.actions.push_back(Action::StopServing { epoch: leader.epoch, reason });
        }
        self.role = ReplicaRole::Fenced;
        self.last_answer = None;
    }

    /// Takes the next possible step: promise a higher epoch, follow, lead, or respond to the fence.
    fn advance(&mut self, log: &impl LaneLog, now: Monotonic) {
        // One vote is written at a time. `on_stored` continues here.
        if self.is_failed() || self.pending_vote.is_some() {
            return;
        }

        // Promise the epoch before taking any role. A promise needs no log, so it does not wait for recovery.
        let announced = self.announced.as_ref().map_or(Epoch(0), |leader| leader.epoch);
        let highest = self.view.epoch.max(announced);
        if highest > self.vote.promised {
            self.promise(highest);
            return;
        }

        if !self.is_log_open || !matches!(self.role, ReplicaRole::Fenced) {
            return;
        }
        let promised = self.vote.promised;
        let accepted = self.accepted(log);

        // A learner may have to discard its files, and only the view for this epoch shows whether this replica is a
        // learner. So wait for that view.
        let needs_view = log.has_compaction()
            && self.view.epoch < promised
            && !self.view.members.contains(&self.me);
        let must_wait = |leader: &LeaderAnnounce| {
            leader.epoch == promised && (needs_view || waits_for_repair(leader, log, accepted))
        };
        if self.announced.as_ref().is_some_and(must_wait) {
            return;
        }

        match self.announced.take_if(|leader| leader.epoch <= promised) {
            Some(leader) if leader.epoch == promised => self.become_follower(leader, log, now),
            // A single-replica lane increments its epoch without the controller, so its log may have used the
            // metadata's epoch already. If this replica declines, the controller moves on to a higher epoch.
            _ if self.is_sole_replica()
                && self.view.leader.is_none()
                && (accepted >= self.view.epoch || promised > self.view.epoch) =>
            {
                self.decline(promised)
            }
            _ if self.view.epoch != promised => {}
            _ => match self.view.leader {
                Some((broker, position)) if broker == self.me => self.become_leader(position, log),
                // Another replica was appointed leader, and will announce itself.
                Some(_) => {}
                // Wait for the fsync. The response counts only durable entries, but entries in memory may already have
                // been acknowledged with `quorum_memory`.
                None if log.durable_from(log.next_lsn()) < log.next_lsn() => {}
                None => self.answer_fence(log),
            },
        }
    }

    /// Drops the current role, and asks the shard to store the promise for this epoch.
    fn promise(&mut self, epoch: Epoch) {
        self.drop_role();
        self.last_answer = None;
        let vote = Vote { promised: epoch, accepted: self.vote.accepted };
        self.store(vote);
    }

    fn store(&mut self, vote: Vote) {
        invariant!(self.pending_vote.is_none(), "one vote is written at a time");
        invariant!(vote.promised >= self.vote.promised, "a promise is never taken back");
        invariant!(vote.accepted >= self.vote.accepted);

        self.pending_vote = Some(vote);
        self.actions.push_back(Action::StoreVote(vote));
    }

    /// Tells the controller how much of the log this replica has. The controller appoints a leader based on these
    /// responses.
    fn answer_fence(&mut self, log: &impl LaneLog) {
        invariant!(self.pending_vote.is_none(), "only a durable promise is reported");
        invariant!(matches!(self.role, ReplicaRole::Fenced));

        let readable_end = log.readable_end();
        // The epoch of an unreadable entry is unknown, but it is at most the last epoch in which this replica accepted
        // entries.
        let unreadable =
            log.unreadable_end().map(|end| Position { epoch: self.accepted(log), end });
        let has_lost =
            log.has_lost_files() || log.ends_at_corruption() || self.has_truncated_corruption;
        let answer = FenceAnswer {
            lane: self.lane,
            epoch: self.vote.promised,
            readable_end,
            acked_bound: unreadable.map_or(readable_end, |end| end.max(readable_end)),
            is_repairing: log.is_repairing(),
            loss: match (has_lost, log.accepts_lost_files()) {
                (false, _) => Loss::None,
                (true, false) => Loss::Unaccepted,
                (true, true) => Loss::Accepted,
            },
        };
        if self.last_answer != Some(answer) {
            self.last_answer = Some(answer);
            self.actions.push_back(Action::Report(LaneReport::FenceAnswered(answer)));
        }
    }

    /// Called when this replica was appointed leader of the promised epoch. The replica either starts leading or
    /// declines. Implements rules 10 to 12 of the model.
    fn become_leader(&mut self, position: Position, log: &impl LaneLog) {
        invariant!(self.is_log_open);
        invariant!(self.view.epoch == self.vote.promised);

        let epoch = self.vote.promised;

        // A leader never resumes an epoch. After a crash it may lack entries that it has already sent, so it would
        // reuse their LSNs.
        let is_new_epoch = self.accepted(log) < epoch || is_planted(Bug::LeaderResumes);
        let has_entries =
            is_readable_through(log, position) || is_planted(Bug::LeaderWithMissingEntries);
        // If the sole replica has an unreadable entry, it would have to truncate the later entries in order to lead,
        // and no other replica has them. Decline instead. The lane then reverts to a single-replica lane, whose
        // recovery keeps those entries.
        let would_lose_entries = self.is_sole_replica() && log.unreadable_end().is_some();
        if !is_new_epoch
            || !has_entries
            || would_lose_entries
            || !self.view.members.contains(&self.me)
        {
            return self.decline(epoch);
        }

        self.role = ReplicaRole::Transitioning(NextRole::Lead(epoch));

        // The epoch must be durably recorded as accepted before the epoch's first entry is sent. If the log is
        // reopened, the epoch is recorded in the new segment's header. Otherwise it is recorded in the vote.
        let resume = Resume::new(log.readable_end().end, epoch, None);
        if log.unreadable_end().is_some() {
            self.reopen(Action::TruncateLog(resume));
        } else if log.is_dormant() {
            self.reopen(Action::ResumeLog(resume));
        } else {
            self.store(Vote { promised: epoch, accepted: epoch });
        }
    }

    /// Tells the controller, once per tick, that this replica will not lead this epoch.
    fn decline(&mut self, epoch: Epoch) {
        if self.declined_epoch < epoch {
            self.declined_epoch = epoch;
            let report = LaneReport::SteppedDown { lane: self.lane, epoch };
            self.actions.push_back(Action::Report(report));
        }
    }

    /// Whether this is the only voting replica. That happens when the lane had a single replica, and its new replicas
    /// are still learners.
    fn is_sole_replica(&self) -> bool {
        self.view.members == [self.me] && !self.view.previous_set_counts
    }

    /// Starts following the announced leader: truncates the log where it diverges, and records the epoch as accepted.
    fn become_follower(&mut self, leader: LeaderAnnounce, log: &impl LaneLog, now: Monotonic) {
        invariant!(self.is_log_open);
        invariant!(leader.epoch == self.vote.promised);

        let accepted = self.accepted(log);
        if is_planted(Bug::AckBeforeLogComparison) && !log.is_dormant() {
            self.role = ReplicaRole::Following(Follower::new(&leader));
            return self.request_entries(log);
        }

        let epoch = leader.epoch;
        let is_learner =
            self.view.target_replicas.contains(&self.me) && !self.view.members.contains(&self.me);
        let may_be_old = is_learner || log.has_lost_files();
        let matching = match may_be_old && log.has_compaction() && log.next_lsn() > Lsn(0) {
            // This replica's files may be outdated. They may date from a time when leaders did not wait for this
            // replica to compact, or from before the replica reported its last compaction. The files could then still
            // contain deleted values whose tombstones are gone from the other replicas, so the whole log is discarded.
            true => {
                let acked_end = log.unreadable_end().unwrap_or(log.next_lsn());
                LogMatch::TruncateLog(Resume::new(Lsn(0), epoch, Some(acked_end.min(leader.end))))
            }
            false => match_log(&leader, log, accepted),
        };

        self.has_truncated_corruption |= log.ends_at_corruption();
        self.role = ReplicaRole::Transitioning(NextRole::Follow(leader));
        match matching {
            LogMatch::ResumeLog(resume) => self.reopen(Action::ResumeLog(resume)),
            LogMatch::TruncateLog(resume) => self.reopen(Action::TruncateLog(resume)),
            LogMatch::Equal if accepted < epoch => {
                self.store(Vote { promised: epoch, accepted: epoch });
            }
            LogMatch::Equal => self.complete_transition(log, now),
        }
    }

    /// Asks the shard to reopen the log. Nothing else happens until `on_log_open`.
    fn reopen(&mut self, action: Action) {
        self.is_log_open = false;
        self.actions.push_back(action);
    }

    /// Completes the role transition once its record is durable.
    fn complete_transition(&mut self, log: &impl LaneLog, now: Monotonic) {
        invariant!(self.pending_vote.is_none(), "a role begins only with a durable vote");

        match std::mem::replace(&mut self.role, ReplicaRole::Fenced) {
            ReplicaRole::Transitioning(NextRole::Lead(epoch)) => {
                invariant!(epoch == self.vote.promised);
                let leader = Leader::new(epoch, self.me, &self.view.members, now);
                self.role = ReplicaRole::Leading(leader);
                self.actions.push_back(Action::AppendEpochStart(epoch));
            }
            ReplicaRole::Transitioning(NextRole::Follow(leader)) => {
                invariant!(leader.epoch == self.vote.promised);
                self.role = ReplicaRole::Following(Follower::new(&leader));
                self.request_entries(log);
            }
            other => self.role = other,
        }
    }
}
