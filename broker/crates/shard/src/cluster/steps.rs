//! The controller's steps at a start, at a tick, when other brokers come and go, and at an end.
//!
//! Many steps give the Raft group input. The caller then lets the group work, since that may change the view of all shards.

use corelog_api::Refusal;
use corelog_api::refusal::{METADATA_LOST, REMOVED, STOPPING};
use corelog_base::io::random::Random;
use corelog_controller::Command;
use corelog_controller::membership::member_id;
use corelog_controller::view::View;
use corelog_log::RecoveryReport;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_replica::LaneReport;

use super::registration::own_record;
use super::{ControllerHandler, LANE, NotProposed, Proposer};
use crate::Cx;
use crate::lanes::lane::LaneState;
use crate::step::lifecycle::leads_lanes;

impl ControllerHandler<'_> {
    /// Recovery has replayed all of lane 0. Returns whether there is a view to publish.
    pub fn on_recovered(
        &mut self,
        cx: &mut Cx<'_>,
        report: &RecoveryReport,
        random: Random,
    ) -> bool {
        self.controller.end_recovery(cx.config, report, random);
        // Committed commands are applied first. Then the only member of a group elects itself.
        self.run_group(cx);
        if !cx.config.is_clustered()
            && let Some(node) = self.controller.group.node_mut()
        {
            node.campaign();
        }
        self.run_group(cx);
        let metadata = &mut self.controller.metadata;
        let has_view = metadata.is_failed() || metadata.state().version() > 0;
        if has_view {
            metadata.take_changed();
        }
        has_view
    }

    /// Proposes the command that creates the first lanes, stores the first admin, or names certificates. `None` if none is due.
    pub fn propose_first_commands(&mut self, cx: &mut Cx<'_>) -> Option<Result<(), NotProposed>> {
        let controller = &mut *self.controller;
        let command = controller
            .first_lanes(cx.config)
            .or_else(|| controller.first_admin(cx.config))
            .or_else(|| controller.next_naming(cx.config));
        let command = command.filter(|_| !self.lifecycle.is_stopping())?;
        let result = self.propose(cx, Proposer::Unattended, &command);
        if result.is_err() {
            // The log is full. It reports when there is space.
            self.lanes[LANE].mark_busy();
        }
        Some(result)
    }

    /// Whether the state has changed since the last call, so that the shards need a new view.
    pub fn take_state_changed(&mut self) -> bool {
        self.controller.metadata.take_changed()
    }

    /// Returns the view to publish.
    pub fn next_view(&mut self, cx: &Cx<'_>) -> View {
        let view = self.controller.metadata.next_view();
        if cx.config.is_clustered() { view } else { view.with_single_broker(own_record(cx.config)) }
    }

    pub fn on_view_applied(&mut self, cx: &mut Cx<'_>, shard: ShardId, version: u64) {
        self.controller.requests.on_view_applied(shard, version);
        self.answer_applied_changes(cx);
    }

    /// Has the links computed again if the members of the group have changed. Returns whether that change has ended this
    /// broker's membership.
    pub fn follow_members(&mut self) -> bool {
        if !std::mem::take(&mut self.controller.members_changed) {
            return false;
        }
        self.links.invalidate_links();
        self.controller.has_left_group()
    }

    /// Counts a tick for the requests that were forwarded to the leader, and fails those that are overdue.
    pub fn expire_forwarded(&mut self, cx: &mut Cx<'_>) {
        self.controller.requests.forwarded.on_tick();
        self.fail_forwarded(cx, |request| request.ticks_left == 0);
    }

    /// Transfers the leadership of the metadata's group to another broker. That is due if this broker stops, drains or
    /// was removed, and leads no lane any more. It is also due if its disk has stalled. True if the group has to work.
    pub fn transfer_group_leadership(&mut self, cx: &Cx<'_>) -> bool {
        let controller = &mut *self.controller;
        if !controller.is_leading() || !controller.is_transfer_tick() {
            return false;
        }
        let directory = self.lanes[LANE].log().config().directory;
        let is_stalled =
            self.lanes.is_directory_stalled(directory) || controller.group.is_disk_stalled();
        // The leader of the group takes the restore points, which need the bucket and the time.
        let is_unfit = cx.fitness.unfit.contains(&cx.config.broker);
        let is_done_here = is_unfit || self.lifecycle.must_not_lead(cx) && !leads_lanes(cx);
        if !is_stalled && (!is_done_here || controller.group.has_proposals()) {
            return false;
        }
        let must_leave = self.lifecycle.is_transferring() || cx.view.is_self_removed();
        let Some(successor) = controller.successor(is_stalled || must_leave, &cx.fitness.unfit)
        else {
            return false;
        };
        if let Some(node) = controller.group.node_mut() {
            // Fails if this broker does not lead any more.
            _ = node.transfer_leader(successor);
        }
        true
    }

    /// Takes the report of a replica on this broker to the controller leader. Returns the command that it calls for, if
    /// this broker leads. Without a known leader the report is lost; replicas repeat it while it holds.
    pub fn on_own_lane_report(&mut self, cx: &mut Cx<'_>, report: LaneReport) -> Option<Command> {
        if self.controller.is_leading() {
            return self.controller.on_lane_report(cx.config, cx.config.broker, report);
        }
        let leader = self.controller.leader_elsewhere()?;
        self.send(cx, leader, FrameKind::PeerFence, &report.encode());
        None
    }

    /// A broker has restarted. If its previous process was the controller leader, an election starts at once. True if the
    /// group has to work.
    pub fn on_former_process_ended(&mut self, broker: BrokerId) -> bool {
        let Some(node) = self.controller.group.node_mut() else { return false };
        tracing::debug!(%broker, "broker restarted");
        node.on_peer_exited(member_id(broker));
        true
    }

    /// The link to shard 0 of a broker is lost, and messages in flight with it. The group has to work.
    pub fn on_link_lost(&mut self, broker: BrokerId) {
        self.controller.on_send_failed(member_id(broker), true);
        self.controller.on_link_lost(broker);
        if let Some(first_start) = &mut self.controller.first_start {
            first_start.on_link_lost(broker);
        }
    }

    /// Fails the requests that were forwarded to this broker.
    pub fn fail_forwarded_to(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        self.fail_forwarded(cx, |request| request.leader == broker);
    }

    /// The directory of the metadata has failed, or the metadata cannot be read.
    pub fn fail(&mut self, cx: &mut Cx<'_>) {
        self.controller.metadata.fail();
        let unknown = Refusal::new(
            ErrorCode::StorageFailed,
            "the data directory of the metadata failed; the outcome is unknown",
        );
        self.leave_group(cx, METADATA_LOST, unknown);
    }

    /// Leaves the group when the broker stops: once the log of lane 0 has stopped, or at once if `is_overdue`. A leader
    /// that cannot write but still sends heartbeats would prevent the election of another one.
    pub fn stop(&mut self, cx: &mut Cx<'_>, is_overdue: bool) {
        let is_log_stopped = self.lanes[LANE].state() == LaneState::Stopped;
        if self.controller.group.node().is_some() && (is_overdue || is_log_stopped) {
            let message =
                "the broker stopped before the change was committed; the outcome is unknown";
            self.leave_group(cx, STOPPING, Refusal::new(ErrorCode::OutcomeUnknown, message));
        }
    }

    /// Leaves the Raft group for good, because this broker was removed from the cluster. False if it has done so before.
    pub fn leave_cluster(&mut self, cx: &mut Cx<'_>) -> bool {
        if !self.controller.metadata.remove_self() {
            return false;
        }
        let message = "this broker was removed from the cluster; the outcome is unknown";
        self.leave_group(cx, REMOVED, Refusal::new(ErrorCode::OutcomeUnknown, message));
        true
    }
}
