//! The controller's steps at startup, on each tick, when other brokers join or leave, and at shutdown.
//!
//! Many steps feed input to the Raft group. The caller must run the group afterwards. The steps do not run it
//! themselves, because running the group may change every shard's view.

use corelog_api::Refusal;
use corelog_api::refusal::{METADATA_LOST, REMOVED, STOPPING};
use corelog_base::io::random::Random;
use corelog_controller::Command;
use corelog_controller::membership::member_id;
use corelog_controller::view::View;
use corelog_lanes::lane::LaneState;
use corelog_log::RecoveryReport;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_replica::LaneReport;
use corelog_step::Cx;
use corelog_step::lifecycle::leads_lanes;

use super::registration::own_record;
use super::{ControllerHandler, LANE, NotProposed, Proposer};

impl ControllerHandler<'_> {
    /// Called when recovery has replayed all of lane 0. Returns whether there is a view to publish.
    pub fn on_recovered(
        &mut self,
        cx: &mut Cx<'_>,
        report: &RecoveryReport,
        random: Random,
    ) -> bool {
        self.controller.end_recovery(cx.config, report, random);
        // Apply the committed commands first. Then, if this broker is the group's only member, the broker elects
        // itself.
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

    /// Proposes the command that creates the first lanes, raises old data's version, stores the first admin, or puts the
    /// brokers' `tls.principal` into effect. Returns `None` if no such command is due.
    pub fn propose_first_commands(&mut self, cx: &mut Cx<'_>) -> Option<Result<(), NotProposed>> {
        let controller = &mut *self.controller;
        let command = controller
            .first_lanes(cx.config)
            .or_else(|| controller.minimum_version())
            .or_else(|| controller.first_admin(cx.config))
            .or_else(|| controller.next_naming(cx.config));
        let command = command.filter(|_| !self.lifecycle.is_stopping())?;
        let result = self.propose(cx, Proposer::Unattended, &command);
        if result.is_err() {
            // The log is full, and will report when it has space again.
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

    /// Triggers a recomputation of the links if the Raft membership has changed. Returns true if the change removed
    /// this broker from the group.
    pub fn follow_members(&mut self) -> bool {
        if !std::mem::take(&mut self.controller.members_changed) {
            return false;
        }
        self.links.invalidate_links();
        self.controller.has_left_group()
    }

    /// Advances the timers of the forwarded requests by one tick, and fails the requests that are overdue.
    pub fn expire_forwarded(&mut self, cx: &mut Cx<'_>) {
        self.controller.requests.forwarded.on_tick();
        self.fail_forwarded(cx, |request| request.ticks_left == 0);
    }

    /// Transfers the metadata leadership to another broker. A transfer is due if this broker is stopping, draining or
    /// removed, and no longer leads any lane. It is also due if this broker's disk has stalled. Returns true if the
    /// Raft group needs to run.
    pub fn transfer_group_leadership(&mut self, cx: &Cx<'_>) -> bool {
        let controller = &mut *self.controller;
        if !controller.is_leading() || !controller.is_transfer_tick() {
            return false;
        }
        let directory = self.lanes[LANE].log().config().directory;
        let is_stalled =
            self.lanes.is_directory_stalled(directory) || controller.group.is_disk_stalled();
        // The Raft leader creates the restore points, which depend on the bucket and the clock.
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
            // Fails if this broker is no longer the leader.
            _ = node.transfer_leader(successor);
        }
        true
    }

    /// Delivers a local replica's report to the controller leader. If this broker is the leader, returns the command
    /// that the report calls for. If no leader is known, the report is dropped; replicas resend a report for as long as
    /// it applies.
    pub fn on_own_lane_report(&mut self, cx: &mut Cx<'_>, report: LaneReport) -> Option<Command> {
        if self.controller.is_leading() {
            return self.controller.on_lane_report(cx, cx.config.broker, report);
        }
        let leader = self.controller.leader_elsewhere()?;
        self.send(cx, leader, FrameKind::PeerFence, &report.encode());
        None
    }

    /// Called when a broker has restarted. If its previous process was the controller leader, an election starts
    /// immediately. Returns true if the Raft group needs to run.
    pub fn on_former_process_ended(&mut self, broker: BrokerId) -> bool {
        let Some(node) = self.controller.group.node_mut() else { return false };
        tracing::debug!(%broker, "broker restarted");
        node.on_peer_exited(member_id(broker));
        true
    }

    /// Called when the link to a broker's shard 0 is lost. Any messages in flight are lost too. The caller must then
    /// run the Raft group.
    pub fn on_link_lost(&mut self, broker: BrokerId) {
        self.controller.on_send_failed(member_id(broker), true);
        self.controller.on_link_lost(broker);
        if let Some(first_start) = &mut self.controller.first_start {
            first_start.on_link_lost(broker);
        }
    }

    /// Fails the requests that were forwarded to `broker`.
    pub fn fail_forwarded_to(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        self.fail_forwarded(cx, |request| request.leader == broker);
    }

    /// Called when the metadata directory has failed, or the metadata cannot be read.
    pub fn fail(&mut self, cx: &mut Cx<'_>) {
        self.controller.metadata.fail();
        let unknown = Refusal::new(
            ErrorCode::StorageFailed,
            "the data directory of the metadata failed; the outcome is unknown",
        );
        self.leave_group(cx, METADATA_LOST, unknown);
    }

    /// Leaves the Raft group at shutdown, once lane 0's log has stopped, or immediately if `is_overdue`. Otherwise a
    /// leader that can no longer write would keep sending heartbeats and prevent a new election.
    pub fn stop(&mut self, cx: &mut Cx<'_>, is_overdue: bool) {
        let is_log_stopped = self.lanes[LANE].state() == LaneState::Stopped;
        if self.controller.group.node().is_some() && (is_overdue || is_log_stopped) {
            let message =
                "the broker stopped before the change was committed; the outcome is unknown";
            self.leave_group(cx, STOPPING, Refusal::new(ErrorCode::OutcomeUnknown, message));
        }
    }

    /// Leaves the Raft group permanently, because this broker was removed from the cluster. Returns false if it has
    /// already left.
    pub fn leave_cluster(&mut self, cx: &mut Cx<'_>) -> bool {
        if !self.controller.metadata.remove_self() {
            return false;
        }
        let message = "this broker was removed from the cluster; the outcome is unknown";
        self.leave_group(cx, REMOVED, Refusal::new(ErrorCode::OutcomeUnknown, message));
        true
    }
}
