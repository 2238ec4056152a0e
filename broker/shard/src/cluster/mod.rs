//! The controller: this broker's part in managing the cluster metadata, like a KRaft controller. It runs on shard 0.
//!
//! ```text
//! change → queue → proposed → committed: applied → view to all shards → applied there: client answered
//!     └──► another broker is the controller leader: forwarded to it ─────────┘
//! ```
//! [`state`] has the controller itself, [`requests`] the changes that wait for something, and [`registration`] how
//! brokers join. [`handler`] connects it to clients and to the log of lane 0, which stores the records of the Raft
//! group, and `peers` to other brokers. This file passes events to the handler, and new views to the shards. What the
//! cluster needs is decided in `corelog_controller`.
//!
//! A broker without a cluster is a group of one: a command is committed once it is durable here, and a start needs no
//! election.

mod handler;
mod peers;
mod raft_group;
mod records;
mod registration;
mod requests;
mod state;

use std::sync::Arc;

use corelog_base::io::random::Random;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_controller::Command;
use corelog_controller::membership::member_id;
use corelog_log::Replayed;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, ShardId};
use corelog_replica::LaneReport;
use handler::{ControllerHandler, NotProposed, Progress};
use peers::Received;
pub(crate) use registration::own_record;
pub(crate) use state::Controller;
use state::Proposer;

use crate::lanes::lane::{LaneState, ReplyTarget};
use crate::parts::lifecycle::leads_lanes;
use crate::route::forward::METADATA_LOST;
use crate::step::effect::Effect;
use crate::step::message::{Answer, Change, Refusal, ShardMessage};
use crate::wire::replies::STOPPING;
use crate::{Cx, Parts};

/// Index of lane 0, which stores the metadata, among the lanes of shard 0.
pub(crate) const LANE: usize = 0;

pub(crate) const REMOVED: Refusal =
    Refusal::new(ErrorCode::BrokerRemoved, "this broker was removed from the cluster");
const LINK_LOST: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "lost the connection to the controller leader; the outcome is unknown",
);
const NO_LEADER: Refusal = Refusal {
    code: ErrorCode::NotLeader,
    retry_after_ms: RETRY_AFTER_MS,
    message: "no controller leader is known yet; try again",
};

impl Parts {
    /// Borrows what requests to the controller may change. `None` on all shards but 0.
    pub(crate) fn controller(&mut self) -> Option<ControllerHandler<'_>> {
        Some(ControllerHandler {
            lifecycle: &self.lifecycle,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            forwards: &mut self.forwards,
            controller: self.controller.as_mut()?,
        })
    }

    /// Handles a request to change the metadata.
    pub(crate) fn on_change(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget, change: Change) {
        match self.controller() {
            Some(mut controller) => controller.on_change(cx, origin, change),
            None => {
                let refusal = Refusal::new(ErrorCode::NotLeader, "only shard 0 changes metadata");
                self.connections.answer(cx, origin, Answer::Refused(refusal));
            }
        }
    }

    /// Handles a request for the status of the cluster.
    pub(crate) fn on_cluster_status_request(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget) {
        if let Some(mut controller) = self.controller() {
            controller.on_status_request(cx, origin);
        }
    }

    /// Handles a message from the controller of another broker.
    pub(crate) fn on_controller_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        kind: FrameKind,
        control: &[u8],
    ) {
        let Some(mut controller) = self.controller() else {
            cx.counters.peer_frames_dropped += 1;
            return;
        };
        match kind {
            FrameKind::PeerChange => controller.on_peer_change(cx, from, control),
            FrameKind::PeerChangeReply => controller.on_peer_change_reply(cx, from, control),
            FrameKind::PeerSurvey => controller.on_peer_status_request(cx, from, control),
            FrameKind::PeerSurveyReply => controller.on_peer_status_reply(cx, from, control),
            FrameKind::PeerFence => match LaneReport::decode(control) {
                Ok(report) => self.on_lane_report(cx, from, report),
                Err(_) => cx.counters.frames_malformed += 1,
            },
            FrameKind::PeerMetadata => match controller.on_group_message(cx, from, control) {
                Received::Handled => self.process_group_work(cx),
                Received::Ignored => {}
                Received::LostLog => {
                    self.fail_controller(cx);
                    self.publish_view(cx);
                }
            },
            kind => unreachable!("{kind} is for another handler"),
        }
    }

    /// Proposes queued changes and the leader's own commands, as far as the log has space.
    pub(crate) fn run_controller(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller().filter(ControllerHandler::is_open) else {
            return;
        };
        if !handler.append_records(cx) {
            return handler.refuse_queued_changes(cx);
        }
        let first_lanes = handler.controller.first_lanes(cx.config);
        if let Some(command) = first_lanes.filter(|_| !self.lifecycle.is_stopping()) {
            // The log is full. It reports when there is space.
            if self.propose(cx, Proposer::Nobody, &command).is_err() {
                self.lanes[LANE].is_busy = true;
            }
            return;
        }
        self.supervise_lanes(cx);
        self.balance_leaders(cx);
        while let Some(mut handler) = self.controller() {
            match handler.run_next_request(cx) {
                Progress::Wait => break,
                Progress::Answered => {}
                Progress::Proposed => self.process_group_work(cx),
            }
        }
    }

    fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        proposer: Proposer,
        command: &Command,
    ) -> Result<(), NotProposed> {
        let Some(mut handler) = self.controller() else { return Err(NotProposed::Later) };
        handler.propose(cx, proposer, command)?;
        self.process_group_work(cx);
        Ok(())
    }

    /// Handles everything that the group has produced: sends messages, writes records, publishes a changed view, and
    /// answers requests.
    fn process_group_work(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller() else { return };
        let dropped = handler.run_group(cx);
        handler.append_records(cx);
        if handler.controller.metadata.take_changed() {
            self.publish_view(cx);
        }
        if self.controller.as_mut().is_some_and(|it| std::mem::take(&mut it.members_changed)) {
            // The members have changed, and so perhaps the brokers to which this one connects.
            self.connections.links.invalidate_links();
            if self.controller.as_ref().is_some_and(Controller::has_left_group) {
                self.leave_cluster(cx);
            }
        }
        if let Some(mut handler) = self.controller() {
            handler.answer_decided(cx, dropped);
        }
    }

    /// Sends a view of the current state to all shards.
    pub(crate) fn publish_view(&mut self, cx: &mut Cx<'_>) {
        let Some(controller) = &mut self.controller else { return };
        let view = Arc::new(controller.metadata.next_view());
        for to in (1..cx.config.shards).map(ShardId) {
            let message = Box::new(ShardMessage::View(Arc::clone(&view)));
            cx.effects.push(Effect::SendToShard { to, message });
        }
        let version = view.version();
        self.on_view(cx, view);
        self.on_view_applied(cx, cx.config.shard, version);
    }

    pub(crate) fn on_view_applied(&mut self, cx: &mut Cx<'_>, shard: ShardId, version: u64) {
        if let Some(mut handler) = self.controller() {
            handler.controller.requests.on_view_applied(shard, version);
            handler.answer_applied_changes(cx);
        }
    }

    /// Recovery has found an entry that is not a record batch.
    pub(crate) fn on_replayed(&mut self, cx: &mut Cx<'_>, lane: usize, entry: &Replayed) {
        let is_metadata = self.lanes[lane].id == LaneId::METADATA;
        if let Some(controller) = self.controller.as_mut().filter(|_| is_metadata) {
            controller.replay(entry.kind, cx.memory.piece(entry.body));
        }
        cx.memory.release(entry.body.slot);
    }

    /// Recovery has replayed all of lane 0.
    pub(crate) fn on_metadata_recovered(&mut self, cx: &mut Cx<'_>, is_corrupt: bool) {
        let random = Random::new(cx.random.next_u64());
        let Some(mut handler) = self.controller() else { return };
        handler.controller.end_recovery(cx.config, is_corrupt, random);
        // Committed commands are applied first. Then the only member of a group elects itself.
        handler.run_group(cx);
        if !cx.config.is_clustered()
            && let Some(node) = handler.controller.group.node_mut()
        {
            node.campaign();
        }
        handler.run_group(cx);
        let metadata = &mut handler.controller.metadata;
        if metadata.is_failed() || metadata.state().version() > 0 {
            metadata.take_changed();
            self.publish_view(cx);
        }
    }

    /// All entries of lane 0 through this LSN are durable.
    pub(crate) fn on_metadata_durable(&mut self, cx: &mut Cx<'_>, through: Lsn) {
        if self.controller().is_some_and(|mut handler| handler.on_durable(through)) {
            self.process_group_work(cx);
        }
    }

    /// One tick of the group has passed.
    pub(crate) fn tick_controller(&mut self, cx: &mut Cx<'_>) {
        let Some(controller) = &mut self.controller else { return };
        controller.on_tick();
        self.process_group_work(cx);
        let command = self.controller().and_then(|mut handler| handler.register_broker(cx));
        if let Some(command) = command {
            _ = self.propose(cx, Proposer::Nobody, &command);
        }
        if self.controller().is_some_and(|mut handler| handler.propose_members(cx)) {
            self.process_group_work(cx);
        }
        self.transfer_group_leadership(cx);
        if let Some(mut handler) = self.controller() {
            handler.controller.requests.forwarded.on_tick();
            handler.fail_forwarded(cx, |request| request.ticks_left == 0);
        }
    }

    /// Transfers the leadership of the metadata's group to another broker. That is due if this broker stops, drains
    /// or was removed, and leads no lane any more. It is also due if its disk has stalled.
    fn transfer_group_leadership(&mut self, cx: &mut Cx<'_>) {
        let is_done_here = self.lifecycle.must_not_lead(cx) && !leads_lanes(cx);
        let directory = self.lanes[LANE].log.config().directory;
        let is_directory_stalled = self.is_directory_stalled(directory);
        let must_leave = self.lifecycle.is_transferring() || cx.view.is_self_removed();
        let leading =
            self.controller.as_mut().filter(|it| it.is_leading() && it.is_transfer_tick());
        let Some(controller) = leading else { return };
        let is_stalled = is_directory_stalled || controller.group.is_disk_stalled();
        if !is_stalled && (!is_done_here || controller.group.has_proposals()) {
            return;
        }
        if let Some(to) = controller.successor(is_stalled || must_leave) {
            if let Some(node) = controller.group.node_mut() {
                // Fails if this broker does not lead any more.
                _ = node.transfer_leader(to);
            }
            self.process_group_work(cx);
        }
    }

    /// Sends a report of a replica on this broker to the controller leader. Without a known leader the report is
    /// lost; replicas repeat it while it holds.
    pub(crate) fn report_lane(&mut self, cx: &mut Cx<'_>, report: LaneReport) {
        let Some(mut handler) = self.controller() else {
            let message = Box::new(ShardMessage::LaneReport(report));
            return cx.effects.push(Effect::SendToShard { to: ShardId(0), message });
        };
        if handler.controller.is_leading() {
            self.on_lane_report(cx, cx.config.broker, report);
        } else if let Some(leader) = handler.controller.leader_elsewhere() {
            handler.send(cx, leader, FrameKind::PeerFence, &report.encode());
        }
    }

    fn on_lane_report(&mut self, cx: &mut Cx<'_>, from: BrokerId, report: LaneReport) {
        let leading = self.controller.as_mut().filter(|controller| controller.is_leading());
        if let Some(command) = leading.and_then(|it| it.on_lane_report(from, report)) {
            // If this fails, the leader of the lane reports again.
            _ = self.propose(cx, Proposer::Nobody, &command);
        }
    }

    /// Proposes the commands that are due for lanes.
    fn supervise_lanes(&mut self, cx: &mut Cx<'_>) {
        let commands = self.controller.as_mut().map(Controller::due_lane_commands);
        let mut are_refused = false;
        for command in commands.into_iter().flatten() {
            tracing::debug!(?command, "proposing a lane command");
            let proposer = Proposer::Supervisor(command.clone());
            are_refused = are_refused || self.propose(cx, proposer, &command).is_err();
            if let Some(controller) = self.controller.as_mut().filter(|_| are_refused) {
                controller.on_lane_command_dropped(&command);
            }
        }
    }

    /// Transfers a lane to a less loaded broker, if that is due.
    fn balance_leaders(&mut self, cx: &mut Cx<'_>) {
        if self.lifecycle.must_not_lead(cx) {
            return;
        }
        let command = self.controller.as_mut().and_then(Controller::next_balancing_transfer);
        let Some(command) = command else { return };
        // If this fails, the next check proposes it again.
        if self.propose(cx, Proposer::Nobody, &command).is_ok() {
            cx.counters.leaders_balanced += 1;
            tracing::info!(?command, "transferring a lane to balance load");
        }
    }

    /// The process of a broker has exited. Its lanes get other leaders without waiting for `detect`. If it was the
    /// controller leader, an election starts at once.
    pub(crate) fn on_broker_exited(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        let Some(controller) = &mut self.controller else { return };
        tracing::debug!(%broker, "broker process exited");
        controller.on_broker_exited(broker);
        self.process_group_work(cx);
    }

    /// A broker has restarted. If its previous process was the controller leader, an election starts at once. For its
    /// lanes, the new process itself reports that it does not lead them.
    pub(crate) fn on_former_process_ended(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        if let Some(node) = self.controller.as_mut().and_then(|it| it.group.node_mut()) {
            tracing::debug!(%broker, "broker restarted");
            node.on_peer_exited(member_id(broker));
            self.process_group_work(cx);
        }
    }

    /// The connection to shard 0 of a broker is lost, and messages in flight with it.
    pub(crate) fn on_metadata_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        let Some(controller) = &mut self.controller else { return };
        controller.on_send_failed(member_id(broker), true);
        self.process_group_work(cx);
        if let Some(mut handler) = self.controller() {
            handler.fail_forwarded(cx, |request| request.leader == broker);
        }
    }

    /// The directory of the metadata has failed, or the metadata cannot be read.
    pub(crate) fn fail_controller(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller() else { return };
        handler.controller.metadata.fail();
        let unknown = Refusal::new(
            ErrorCode::StorageFailed,
            "the data directory of the metadata failed; the outcome is unknown",
        );
        handler.leave_group(cx, METADATA_LOST, unknown);
    }

    /// Leaves the group when the broker stops: the log of lane 0 has stopped, or `is_silent` tells not to wait for
    /// it. A leader that cannot write but still sends heartbeats would prevent the election of another one.
    pub(crate) fn stop_controller(&mut self, cx: &mut Cx<'_>, is_silent: bool) {
        let Some(mut handler) = self.controller() else { return };
        let is_log_stopped = handler.lanes[LANE].state == LaneState::Stopped;
        if handler.controller.group.node().is_some() && (is_silent || is_log_stopped) {
            let unknown = Refusal::new(
                ErrorCode::OutcomeUnknown,
                "the broker stopped before the change was committed; the outcome is unknown",
            );
            handler.leave_group(cx, STOPPING, unknown);
        }
    }

    /// Leaves the Raft group for good, because this broker was removed from the cluster. It has seen that in its own
    /// state, or other brokers have reported it.
    pub(crate) fn leave_cluster(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller() else { return };
        if !handler.controller.metadata.remove_self() {
            return;
        }
        let unknown = Refusal::new(
            ErrorCode::OutcomeUnknown,
            "this broker was removed from the cluster; the outcome is unknown",
        );
        handler.leave_group(cx, REMOVED, unknown);
        self.publish_view(cx);
        self.connections.links.invalidate_links();
        let broker = cx.config.broker;
        tracing::warn!(%broker, "this broker was removed from the cluster and can be stopped");
    }

    /// True if a broker was removed and its vote is not needed any more, so that this one does not connect to it.
    /// Always false without membership in the group.
    pub(crate) fn is_gone(&self, cx: &Cx<'_>, broker: BrokerId) -> bool {
        let members = self.controller.as_ref().map(Controller::members);
        let may_vote = members.is_some_and(|known| {
            known.is_none_or(|members| members.all().contains(&member_id(broker)))
        });
        cx.view.state().is_removed(broker) && !may_vote
    }

    /// True if this broker was removed and its vote is not needed any more.
    pub(crate) fn has_left(&self, cx: &Cx<'_>) -> bool {
        let has_left = self.controller.as_ref().is_none_or(|it| it.metadata.is_removed());
        cx.view.is_self_removed() && has_left
    }
}
