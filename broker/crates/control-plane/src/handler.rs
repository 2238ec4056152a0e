//! Handles requests to the controller, and connects the controller to lane 0's log. Anything that changes the shards'
//! view is left to the caller. The caller runs `ShardState::process_group_work` after any method that creates work for
//! the Raft group.

use corelog_api::refusal::{METADATA_LOST, OVERLOADED, RECOVERING, STOPPING};
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::limits::CLUSTER_VERSION;
use corelog_connections::{Connections, Links};
use corelog_controller::raft::{ProposeError, RaftNode, Record};
use corelog_controller::state::Outcome;
use corelog_controller::status::{ReplicationStatus, decode_request, encode_request};
use corelog_controller::{Change, ChangeReply, ChangeRequest, ChangeResult, Command};
use corelog_lanes::Lanes;
use corelog_lanes::lane::LaneState;
use corelog_log::AppendError;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, ShardId};
use corelog_step::Cx;
use corelog_step::lifecycle::Lifecycle;

use super::requests::{Decision, ForwardedRequest, LocalRequest, RequestKind, Requester, Subject};
use super::state::{Controller, GroupWork, Proposer};
use super::status::{cluster_status, status_reply};
use super::{LANE, LINK_LOST, NO_LEADER};

/// Maximum size of an encoded membership change. Each step takes 9 bytes, and there are few steps.
const MEMBER_CHANGE_BYTES_MAX: usize = 256;

const AWAITS_BROKERS: Refusal = Refusal::new(
    ErrorCode::UpgradeRequired,
    "the data is from before release 0.6.0, and opens once all its brokers run this release: see \
     `corelog cluster status`",
);

const NOT_DESCRIBED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the change was made, but this broker is out of date and cannot describe the topic: ask another broker",
);

pub struct ControllerHandler<'a> {
    pub lifecycle: &'a Lifecycle,
    pub connections: &'a mut Connections,
    pub links: &'a mut Links,
    pub lanes: &'a mut Lanes,
    pub controller: &'a mut Controller,
}

/// Why a command was not proposed.
pub enum NotProposed {
    /// The proposal can be retried later, when the log or the Raft group signals that it is ready.
    Later,
    Refused(Refusal),
}

/// Result of an attempt to run the next request.
pub enum Progress {
    /// No more progress is possible for now.
    Wait,
    /// The request was answered without a command.
    Answered,
    /// The Raft group has work to process.
    Proposed,
}

/// Requests from clients and from other brokers.
impl ControllerHandler<'_> {
    /// Handles a request to change the metadata.
    pub fn on_change(&mut self, cx: &mut Cx<'_>, caller: Caller, change: Change) {
        let subject = match change.innermost() {
            Change::TopicCreate { .. } => Subject::TopicCreation,
            Change::TopicAlter { .. } => Subject::TopicAlteration,
            Change::TopicUndelete { .. } => Subject::TopicUndeletion,
            Change::TopicsPurge { .. } => Subject::TopicPurge,
            Change::MovesPlan { .. } => Subject::MovePlan,
            &Change::MoveStep { id, .. } => Subject::MoveStep { id },
            Change::GroupAlter { .. } => Subject::GroupAlteration,
            Change::Access { .. } => Subject::Access,
            Change::Bucket { .. } => Subject::Bucket,
            _ => Subject::Other,
        };
        let Some(local) = self.begin_local(cx, caller, subject) else { return };
        // While this broker is shutting down, some shards may have stopped already, and would never confirm the new
        // version.
        let refusal = match self.lifecycle.is_transferring() {
            true => Some(STOPPING),
            false => self.change_refusal(cx, &change),
        };
        match refusal {
            None if cx.config.is_clustered() && !self.controller.is_leading() => {
                self.forward_to_leader(cx, local, change);
            }
            None => self.controller.requests.queue.push_back((Requester::Local(local), change)),
            Some(refusal) => self.answer_client(cx, local, Err(refusal)),
        }
    }

    /// Why a change cannot be queued now. Returns `None` if the change can be queued.
    fn change_refusal(&self, cx: &Cx<'_>, change: &Change) -> Option<Refusal> {
        let Controller { metadata, group, requests, .. } = &*self.controller;
        // Registrations are accepted even this early, because brokers register before the first lanes exist.
        let is_early = metadata.state().lanes().is_empty() || cx.view.version() == 0;
        let is_registration = matches!(change, Change::BrokerRegister { .. });
        let is_old = metadata.state().is_too_old() && !is_registration;
        let awaits_brokers = || metadata.state().check_upgrade(CLUSTER_VERSION).is_err();
        match () {
            () if self.lifecycle.is_stopping() => Some(STOPPING),
            () if metadata.is_failed() => Some(METADATA_LOST),
            () if is_early && !is_registration => Some(RECOVERING),
            () if is_old && awaits_brokers() && cx.is_view_caught_up() => Some(AWAITS_BROKERS),
            () if is_old => Some(RECOVERING),
            () if group.records.is_disk_full() => Some(refusal_of(AppendError::Full)),
            () if requests.is_queue_full(metadata.state().brokers().count()) => Some(OVERLOADED),
            () => None,
        }
    }

    /// Forwards a change to the controller leader, if the leader is known and reachable.
    fn forward_to_leader(&mut self, cx: &mut Cx<'_>, local: LocalRequest, change: Change) {
        let leader = self.controller.leader_elsewhere();
        let forwarded = &mut self.controller.requests.forwarded;
        let refusal = match leader {
            Some(_) if forwarded.is_full() => OVERLOADED,
            Some(leader) => {
                let token = forwarded.add(leader, local, RequestKind::Change);
                let body = ChangeRequest { token, change }.encode();
                if self.send(cx, leader, FrameKind::PeerChange, &body) {
                    return;
                }
                self.controller.requests.forwarded.close(token, leader, RequestKind::Change);
                NO_LEADER
            }
            None => NO_LEADER,
        };
        self.answer_client(cx, local, Err(refusal));
    }

    /// Handles a change that another broker has forwarded.
    pub(super) fn on_peer_change(&mut self, cx: &mut Cx<'_>, from: BrokerId, control: &[u8]) {
        let Ok(ChangeRequest { token, change }) = ChangeRequest::decode(control) else {
            cx.counters.frames_malformed += 1;
            return;
        };
        if let (0, Change::BrokerRegister { record }) = (token, &change)
            && self.on_registration(cx, from, record)
        {
            return;
        }
        let requester = Requester::Peer { broker: from, token };
        let refusal = match self.controller.is_leading() {
            true => self.change_refusal(cx, &change),
            false => Some(NO_LEADER),
        };
        match refusal {
            None => self.controller.requests.queue.push_back((requester, change)),
            Some(refusal) => self.answer(cx, requester, Decision::Refused(refusal)),
        }
    }

    /// Handles the leader's reply to a forwarded change.
    pub(super) fn on_peer_change_reply(&mut self, cx: &mut Cx<'_>, from: BrokerId, control: &[u8]) {
        let Ok(ChangeReply { token, result }) = ChangeReply::decode(control) else {
            cx.counters.frames_malformed += 1;
            return;
        };
        let requests = &mut self.controller.requests;
        let Some(local) = requests.forwarded.close(token, from, RequestKind::Change) else {
            return;
        };
        match result {
            ChangeResult::Decided { outcome, version } => {
                requests.on_decided(Requester::Local(local), outcome, version);
                self.answer_applied_changes(cx);
            }
            ChangeResult::Refused { code, retry_after_ms } => {
                let message = "refused by the controller leader";
                let refusal = Refusal { retry_after_ms, ..Refusal::new(code, message) };
                self.answer_client(cx, local, Err(refusal));
            }
        }
    }

    /// Handles a cluster status request, either by asking the leader or by responding directly.
    pub fn on_status_request(&mut self, cx: &mut Cx<'_>, caller: Caller, lanes_after: LaneId) {
        let Some(local) = self.begin_local(cx, caller, Subject::ClusterStatus { lanes_after })
        else {
            return;
        };
        let own = self.controller.replication_status();
        let leader = self.controller.leader_elsewhere();
        let forwarded = &mut self.controller.requests.forwarded;
        if let (None, Some(leader)) = (&own, leader)
            && !forwarded.is_full()
        {
            let token = forwarded.add(leader, local, RequestKind::Status);
            if self.send(cx, leader, FrameKind::PeerSurvey, &encode_request(token)) {
                return;
            }
            self.controller.requests.forwarded.close(token, leader, RequestKind::Status);
        }
        self.answer_status(cx, local, own.as_ref());
    }

    /// Responds with this broker's view, and with the leader's status if available.
    fn answer_status(
        &mut self,
        cx: &mut Cx<'_>,
        local: LocalRequest,
        status: Option<&ReplicationStatus>,
    ) {
        let leader = match self.controller.is_leading() {
            true => Some(cx.config.broker),
            false => self.controller.leader_elsewhere(),
        };
        let Subject::ClusterStatus { lanes_after } = local.subject else {
            unreachable!("only status requests get here");
        };
        let reply = cluster_status(cx, self.controller.members(), leader, status, lanes_after);
        self.answer_client(cx, local, status_reply(cx, reply));
    }

    /// Handles a status request from another broker.
    pub(super) fn on_peer_status_request(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        control: &[u8],
    ) {
        let Ok(token) = decode_request(control) else {
            cx.counters.frames_malformed += 1;
            return;
        };
        // A former leader does not respond. The sender times out after a second.
        if let Some(status) = self.controller.replication_status() {
            self.send(cx, from, FrameKind::PeerSurveyReply, &status.encode(token));
        }
    }

    pub(super) fn on_peer_status_reply(&mut self, cx: &mut Cx<'_>, from: BrokerId, control: &[u8]) {
        let Ok((token, status)) = ReplicationStatus::decode(control) else {
            cx.counters.frames_malformed += 1;
            return;
        };
        let forwarded = &mut self.controller.requests.forwarded;
        if let Some(local) = forwarded.close(token, from, RequestKind::Status) {
            self.answer_status(cx, local, Some(&status));
        }
    }

    /// Fails forwarded requests that will no longer get a response.
    pub(super) fn fail_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        is_over: impl Fn(&ForwardedRequest) -> bool,
    ) {
        for request in self.controller.requests.forwarded.take(is_over) {
            match request.kind {
                RequestKind::Change => {
                    self.answer_client(cx, request.local, Err(LINK_LOST));
                }
                // A status request is still answered with this broker's own view.
                RequestKind::Status => self.answer_status(cx, request.local, None),
            }
        }
    }

    /// Responds to each client once its change has reached every shard.
    pub fn answer_applied_changes(&mut self, cx: &mut Cx<'_>) {
        let everywhere = match self.lifecycle.is_stopping() {
            // During shutdown, do not wait for the shards to confirm. Every shard was sent this version, and a shard
            // that has already stopped cannot serve stale metadata.
            true => cx.view.version(),
            false => self.controller.requests.applied_version(),
        };
        while let Some((local, decision)) = self.controller.requests.take_applied(everywhere) {
            self.answer(cx, Requester::Local(local), decision);
        }
    }

    /// If this broker is out of date and will not apply committed changes soon, responds to the clients that made those
    /// changes.
    pub fn answer_unapplied_changes(&mut self, cx: &mut Cx<'_>) {
        if !self.controller.view_check().is_out_of_date() {
            return;
        }
        let version = self.controller.metadata.state().version();
        for (local, decision) in self.controller.requests.take_later_than(version) {
            let is_done = matches!(decision, Decision::Decided { outcome: Outcome::Done(_), .. });
            // When a change of this kind succeeds, the reply describes the topic. That is impossible until the view
            // includes the change.
            let is_of_move = matches!(local.subject, Subject::MovePlan | Subject::MoveStep { .. });
            if is_done && local.subject != Subject::Other || is_of_move {
                self.answer_client(cx, local, Err(NOT_DESCRIBED));
            } else {
                self.answer(cx, Requester::Local(local), decision);
            }
        }
    }

    /// Opens a request from one of this broker's callers. Returns `None` if the request is rejected because the
    /// client's account has too many open requests.
    fn begin_local(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: Subject,
    ) -> Option<LocalRequest> {
        if let Err(refusal) = self.controller.requests.take_permit(cx, caller) {
            self.connections.refuse(cx, caller, refusal);
            return None;
        }
        self.controller.requests.caller_count += usize::from(caller != Caller::Broker);
        Some(LocalRequest { caller, subject })
    }

    pub(super) fn answer_client(
        &mut self,
        cx: &mut Cx<'_>,
        local: LocalRequest,
        result: Result<Reply, Refusal>,
    ) {
        self.controller.requests.caller_count -= usize::from(local.caller != Caller::Broker);
        self.controller.requests.free_permit(local.caller);
        self.connections.reply(cx, local.caller, result);
    }

    /// Sends the result of a change to its requester. If the reply to another broker is lost, that broker times out.
    pub(super) fn answer(&mut self, cx: &mut Cx<'_>, requester: Requester, decision: Decision) {
        match requester {
            Requester::Local(local) => {
                if let (Subject::Access, Decision::Decided { outcome: Outcome::Applied, version }) =
                    (local.subject, decision)
                {
                    return self.begin_rollout(cx, local, version);
                }
                let result = decision.into_reply(cx, self.lanes, local.subject);
                self.answer_client(cx, local, result);
            }
            Requester::Peer { token: 0, .. } => {}
            Requester::Peer { broker, token } => {
                let reply = ChangeReply { token, result: decision.into_result() };
                self.send(cx, broker, FrameKind::PeerChangeReply, &reply.encode());
            }
        }
    }

    /// Sends a message to another broker's controller. Returns false if there is no connection.
    pub(super) fn send(
        &mut self,
        cx: &mut Cx<'_>,
        to: BrokerId,
        kind: FrameKind,
        message: &[u8],
    ) -> bool {
        self.links.sender(self.connections).send_peer(cx, to, ShardId(0), kind, message, &[])
    }
}

/// Proposals, and lane 0's log.
impl ControllerHandler<'_> {
    /// Writes the next checkpoint, or proposes the next queued change.
    pub fn run_next_request(&mut self, cx: &mut Cx<'_>) -> Progress {
        let Controller { group, requests, .. } = &*self.controller;
        if group.records.is_checkpoint_due() {
            // The snapshot is complete only if no proposals are in flight.
            let is_possible = !group.has_proposals() && !self.lifecycle.is_stopping();
            return match is_possible && self.write_checkpoint(cx) {
                true => Progress::Proposed,
                false => Progress::Wait,
            };
        }

        // The request stays in the queue until it is proposed or answered, since it may have to wait.
        let next = requests.queue.front().filter(|_| !group.records.are_waiting());
        let Some((requester, change)) = next else { return Progress::Wait };
        let requester = *requester;
        let change = change.clone();
        if let Some(progress) = self.add_lanes_before(cx, &change) {
            return progress;
        }
        let command = self.controller.command_of(cx, &change);
        let Controller { metadata, group, .. } = &*self.controller;
        let decision = match command {
            // This outcome is decided from the local state, without a commit. So wait until this leader has applied all
            // earlier commits.
            Err(_) if group.node().is_some_and(RaftNode::is_leading_behind) => {
                return Progress::Wait;
            }
            Err(outcome) => Decision::Decided { outcome, version: metadata.state().version() },
            Ok(command) => match self.propose(cx, Proposer::Requester(requester), &command) {
                Ok(()) => {
                    cx.counters.metadata_commands += 1;
                    self.controller.on_change_proposed(&change);
                    self.controller.requests.queue.pop_front();
                    return Progress::Proposed;
                }
                Err(NotProposed::Later) => return Progress::Wait,
                Err(NotProposed::Refused(refusal)) => Decision::Refused(refusal),
            },
        };

        self.controller.requests.queue.pop_front();
        self.answer(cx, requester, decision);
        Progress::Answered
    }

    /// If a change has to wait for new lanes, proposes those lanes. Returns `None` if the change can proceed.
    fn add_lanes_before(&mut self, cx: &mut Cx<'_>, change: &Change) -> Option<Progress> {
        if self.lifecycle.is_stopping() {
            return None;
        }
        if self.controller.is_adding_lanes() {
            return Some(Progress::Wait);
        }

        let command = self.controller.lanes_before(cx.config, change)?;
        match self.propose(cx, Proposer::Unattended, &command) {
            Ok(()) => {
                tracing::info!("adding lanes for new or moving partitions");
                self.controller.on_lanes_proposed();
                Some(Progress::Proposed)
            }
            Err(NotProposed::Later) => Some(Progress::Wait),
            Err(NotProposed::Refused(_)) => None,
        }
    }

    /// Proposes a command if the log has space for the command's record. A proposal cannot be withdrawn.
    pub fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        proposer: Proposer,
        command: &Command,
    ) -> Result<(), NotProposed> {
        if self.controller.group.node().is_none() {
            return Err(NotProposed::Later);
        }
        let command = command.encode();
        self.make_room(cx, command.len())?;
        self.controller.group.propose(command, proposer).map_err(|error| match error {
            ProposeError::NotLeader { .. } => NotProposed::Refused(NO_LEADER),
            _ => NotProposed::Later,
        })
    }

    /// Proposes the next membership change, if one is due. Returns true if the Raft group has work to process.
    pub fn propose_members(&mut self, cx: &mut Cx<'_>) -> bool {
        let changes = self.controller.next_members().filter(|_| !self.lifecycle.is_stopping());
        let Some(changes) = changes else { return false };
        // The proposal is rejected until the previous membership change is applied. A later tick retries.
        let is_proposed = self.make_room(cx, MEMBER_CHANGE_BYTES_MAX).is_ok()
            && self.controller.group.change_members(&changes, Proposer::Unattended).is_ok();
        if is_proposed {
            tracing::info!(?changes, "changing the members of the controller group");
        }
        is_proposed
    }

    /// Reserves space in lane 0's log for a proposal of this many bytes.
    fn make_room(&mut self, cx: &mut Cx<'_>, bytes: usize) -> Result<(), NotProposed> {
        let lane = &mut self.lanes[LANE];
        match lane.log_mut().make_room_for(&mut cx.io(), Record::command_bytes(bytes)) {
            Ok(()) => Ok(()),
            Err(AppendError::Busy) => {
                lane.mark_busy();
                Err(NotProposed::Later)
            }
            Err(error) => Err(NotProposed::Refused(refusal_of(error))),
        }
    }

    /// True if the controller may propose commands and write records.
    pub fn is_open(&self) -> bool {
        let lane = &self.lanes[LANE];
        let is_log_open = lane.state() == LaneState::Serving && !lane.is_busy();
        let Controller { metadata, group, .. } = &*self.controller;
        is_log_open && !metadata.is_failed() && group.node().is_some()
    }

    /// Applies committed commands, sends messages, and writes records. Returns proposals that will not be committed,
    /// see `GroupWork::dropped`.
    pub fn run_group(&mut self, cx: &mut Cx<'_>) -> Vec<(Proposer, bool)> {
        let mut work = GroupWork::default();
        loop {
            self.controller.run_group(&mut work);
            // A failed send can produce further messages, but only a few.
            let messages = std::mem::take(&mut work.messages);
            if messages.is_empty() {
                break;
            }
            for message in &messages {
                self.send_group_message(cx, message);
            }
        }
        self.controller.purges.announce(cx, work.purges);
        if work.wants_snapshot {
            self.controller.offer_snapshot();
        }
        work.dropped
    }

    /// Appends the Raft group's pending records to the log. Returns false if some are still waiting for space.
    pub fn append_records(&mut self, cx: &mut Cx<'_>) -> bool {
        // Return early if there is nothing to append. This runs in every step, and borrowing the lane mutably would
        // mark it as active each time.
        if !self.controller.group.records.are_waiting() {
            return true;
        }

        let lane = &mut self.lanes[LANE];
        let result = self.controller.group.records.append_to(lane.log_mut(), &mut cx.io());
        if matches!(result, Err(AppendError::Busy | AppendError::Full)) {
            lane.mark_busy();
        }
        result.is_ok()
    }

    /// Rejects queued changes if the Raft group's records cannot be written soon.
    pub fn refuse_queued_changes(&mut self, cx: &mut Cx<'_>) {
        let refusal = match self.lifecycle.is_stopping() {
            true => STOPPING,
            false if self.controller.group.records.is_disk_full() => refusal_of(AppendError::Full),
            false => return,
        };
        for (requester, _) in std::mem::take(&mut self.controller.requests.queue) {
            self.answer(cx, requester, Decision::Refused(refusal));
        }
    }

    /// Writes a checkpoint so that the log can delete older segments, or postpones it. Returns false if the log is
    /// busy.
    fn write_checkpoint(&mut self, cx: &mut Cx<'_>) -> bool {
        let Controller { metadata, group, .. } = &mut *self.controller;
        let Some(node) = group.node() else { return false };
        let image = metadata.state().image();
        let lane = &mut self.lanes[LANE];
        match lane.log_mut().make_room_for(&mut cx.io(), node.snapshot_record_bytes(image.len())) {
            Ok(()) => group.checkpoint(image),
            Err(AppendError::Busy) => {
                lane.mark_busy();
                return false;
            }
            Err(_) => group.records.postpone_checkpoint(),
        }
        true
    }

    /// Called when all of lane 0's entries up to and including this LSN are durable. Returns true if the Raft group has
    /// work to process.
    pub fn on_durable(&mut self, through: Lsn) -> bool {
        let group = &mut self.controller.group;
        let Some(durable) = group.records.on_durable(through) else { return false };
        if let Some(lsn) = durable.needed_from {
            self.lanes[LANE].log_mut().set_needed_from(lsn);
        }
        if let Some(node) = group.node_mut() {
            node.on_durable(durable.through);
        }
        true
    }

    /// Responds to the requests that the Raft group has decided or dropped.
    pub fn answer_decided(&mut self, cx: &mut Cx<'_>, dropped: Vec<(Proposer, bool)>) {
        for (requester, decision) in std::mem::take(&mut self.controller.requests.replies) {
            self.answer(cx, requester, decision);
        }
        for (proposer, is_lost) in dropped {
            let refusal = match is_lost {
                true => Refusal::new(
                    ErrorCode::NotLeader,
                    "the controller leader changed; the change was not made",
                ),
                false => Refusal::new(
                    ErrorCode::OutcomeUnknown,
                    "the controller leader changed; the outcome is unknown",
                ),
            };
            match proposer {
                Proposer::Unattended => {}
                Proposer::Requester(requester) => {
                    self.answer(cx, requester, Decision::Refused(refusal));
                }
                Proposer::Supervisor(command) => self.controller.on_lane_command_dropped(&command),
            }
        }
    }

    /// Leaves the Raft group. Queued changes fail with `refusal`. Proposed changes may still be committed, so they fail
    /// with `unknown`.
    pub(super) fn leave_group(&mut self, cx: &mut Cx<'_>, refusal: Refusal, unknown: Refusal) {
        let Controller { metadata, group, requests, .. } = &mut *self.controller;
        let proposers = group.leave();
        let queue = std::mem::take(&mut requests.queue);
        // These changes were committed by another leader, but never applied here.
        for (local, _) in requests.take_later_than(metadata.state().version()) {
            self.answer_client(cx, local, Err(unknown));
        }
        for (requester, _) in queue {
            self.answer(cx, requester, Decision::Refused(refusal));
        }
        for proposer in proposers {
            if let Proposer::Requester(requester) = proposer {
                self.answer(cx, requester, Decision::Refused(unknown));
            }
        }
        self.fail_forwarded(cx, |_| true);
        self.answer_rollouts(cx, true);
    }
}

fn refusal_of(error: AppendError) -> Refusal {
    match error {
        AppendError::Full => {
            Refusal::new(ErrorCode::StorageFull, "disk full: no space for metadata")
        }
        AppendError::Stopping => STOPPING,
        AppendError::Recovering => RECOVERING,
        AppendError::TooLarge { .. } => {
            Refusal::new(ErrorCode::InvalidConfig, "too many partitions for one change")
        }
        _ => METADATA_LOST,
    }
}
