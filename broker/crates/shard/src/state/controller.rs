//! Passes events to the controller on shard 0, and distributes its new views to all shards. On other shards, nearly all
//! of this is a no-op. In this file, "the group" means the metadata Raft group.

use std::sync::Arc;

use corelog_api::{Caller, Refusal};
use corelog_base::io::random::Random;
use corelog_base::limits::CLUSTER_VERSION_0_7;
use corelog_control_plane::{
    Controller, ControllerHandler, NotProposed, Progress, Proposer, Received,
};
use corelog_controller::{Change, Command};
use corelog_log::{RecoveryReport, Replayed};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, ShardId};
use corelog_replica::{LaneReport, Loss};
use corelog_step::message::ShardMessage;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;

const NOT_SHARD_ZERO: Refusal =
    Refusal::new(ErrorCode::NotLeader, "only shard 0 has the controller");

impl ShardState {
    /// Handles a request to change the metadata.
    pub(super) fn on_change(&mut self, cx: &mut Cx<'_>, caller: Caller, change: Change) {
        match self.controller() {
            Some(mut handler) => handler.on_change(cx, caller, change),
            None => self.connections.refuse(cx, caller, NOT_SHARD_ZERO),
        }
    }

    /// Requests a change on the broker's own behalf, from any shard. There is no reply, so the caller asks again if
    /// necessary.
    pub(super) fn propose_change(&mut self, cx: &mut Cx<'_>, change: Change) {
        match self.controller() {
            Some(mut handler) => handler.on_change(cx, Caller::Broker, change),
            None => cx.send_to_shard(ShardId(0), ShardMessage::Propose(change)),
        }
    }

    /// Handles a cluster status request.
    pub(super) fn on_cluster_status_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        lanes_after: LaneId,
    ) {
        match self.controller() {
            Some(mut handler) => handler.on_status_request(cx, caller, lanes_after),
            None => self.connections.refuse(cx, caller, NOT_SHARD_ZERO),
        }
    }

    /// Acts on a message from another broker's controller. `None` means that this shard has no controller.
    pub(super) fn after_controller_message(&mut self, cx: &mut Cx<'_>, received: Option<Received>) {
        match received {
            None => cx.counters.peer_frames_dropped += 1,
            Some(Received::Done) => {}
            Some(Received::GroupInput) => self.process_group_work(cx),
            // If the proposal fails, the lane's leader sends its report again.
            Some(Received::Propose(command)) => {
                _ = self.propose(cx, Proposer::Unattended, &command)
            }
            Some(Received::LostLog) => {
                self.fail_controller(cx);
                self.publish_view(cx);
            }
        }
    }

    /// Proposes the queued changes and the leader's own commands, as long as the log has space.
    pub(super) fn run_controller(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller().filter(ControllerHandler::is_open) else {
            return;
        };
        if !handler.append_records(cx) {
            return handler.refuse_queued_changes(cx);
        }
        // Nothing else can be decided until the first lanes exist. If there is a cluster key, the first admin must
        // exist too.
        match handler.propose_first_commands(cx) {
            Some(Ok(())) => return self.process_group_work(cx),
            Some(Err(_)) => return,
            None => {}
        }
        self.end_overdue_seal(cx);
        if self.is_leading_metadata() && !cx.view.state().is_too_old() {
            self.supervise_lanes(cx);
            self.balance_leaders(cx);
            self.heal(cx);
            self.follow_pools(cx);
            self.add_lanes_for_partitions(cx);
        }
        while let Some(mut handler) = self.controller() {
            match handler.run_next_request(cx) {
                Progress::Wait => break,
                Progress::Answered => {}
                Progress::Proposed => self.process_group_work(cx),
            }
        }
    }

    pub(super) fn propose(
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
    /// replies to requests. The replies come last, because they must wait for the view.
    pub(super) fn process_group_work(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller() else { return };
        let dropped = handler.run_group(cx);
        handler.append_records(cx);
        if handler.take_state_changed() {
            self.publish_view(cx);
        }
        let is_removed = self.controller().is_some_and(|mut handler| handler.follow_members());
        if is_removed {
            self.leave_cluster(cx);
        }
        if let Some(mut handler) = self.controller() {
            handler.answer_decided(cx, dropped);
        }

        // The group may have confirmed the view, and some requests are waiting for that confirmation.
        self.unconfirmed.wake();
    }

    /// Sends a view of the current state to all shards.
    pub(super) fn publish_view(&mut self, cx: &mut Cx<'_>) {
        let Some(mut handler) = self.controller() else { return };
        let view = Arc::new(handler.next_view(cx));
        for shard in cx.other_shards() {
            cx.send_to_shard(shard, ShardMessage::View(Arc::clone(&view)));
        }
        // Recheck the requests that await confirmation. The view may show that this broker has failed or was removed,
        // and in that case no controller tick would wake them.
        self.unconfirmed.wake();
        let version = view.version();
        self.on_view(cx, view);
        self.on_view_applied(cx, cx.config.shard, version);
    }

    pub(super) fn on_view_applied(&mut self, cx: &mut Cx<'_>, shard: ShardId, version: u64) {
        if let Some(mut handler) = self.controller() {
            handler.on_view_applied(cx, shard, version);
        }
    }

    /// Called when recovery finds an entry other than a record batch.
    pub(super) fn on_replayed(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, entry: &Replayed) {
        let is_metadata = self.lanes[lane].id() == LaneId::METADATA;
        if let Some(controller) = self.controller.as_mut().filter(|_| is_metadata) {
            controller.replay(entry.kind, cx.memory.piece(entry.body));
        }
        cx.memory.release(entry.body.slot);
    }

    /// Called when recovery has replayed all of lane 0.
    pub(super) fn on_metadata_recovered(&mut self, cx: &mut Cx<'_>, report: &RecoveryReport) {
        let random = Random::new(cx.random.next_u64());
        if self.controller().is_some_and(|mut handler| handler.on_recovered(cx, report, random)) {
            self.publish_view(cx);
        }
        let is_empty =
            self.controller.as_ref().is_some_and(|controller| controller.is_at_first_start());
        cx.counters.is_empty = u64::from(is_empty);
    }

    /// Called when all entries of lane 0 through this LSN are durable.
    pub(super) fn on_metadata_durable(&mut self, cx: &mut Cx<'_>, through: Lsn) {
        if self.controller().is_some_and(|mut handler| handler.on_durable(through)) {
            self.process_group_work(cx);
        }
    }

    /// Called on each Raft tick.
    pub(super) fn tick_controller(&mut self, cx: &mut Cx<'_>) {
        let Some(controller) = &mut self.controller else { return };
        controller.on_tick();
        if let Some(mut handler) = self.controller() {
            handler.found_if_due(cx);
        }
        self.process_group_work(cx);
        let command = self.controller().and_then(|mut handler| handler.register_broker(cx));
        if let Some(command) = command {
            _ = self.propose(cx, Proposer::Unattended, &command);
        }
        if self.controller().is_some_and(|mut handler| handler.propose_members(cx)) {
            self.process_group_work(cx);
        }
        if self.controller().is_some_and(|mut handler| handler.transfer_group_leadership(cx)) {
            self.process_group_work(cx);
        }
        if let Some(mut handler) = self.controller() {
            handler.expire_forwarded(cx);
            handler.answer_unapplied_changes(cx);
            handler.continue_rollouts(cx);
        }
    }

    /// Delivers a local replica's report to the controller leader.
    pub(super) fn report_lane(&mut self, cx: &mut Cx<'_>, mut report: LaneReport) {
        // An older controller knows nothing of accepted losses, and elects a leader if it hears of none.
        if let LaneReport::FenceAnswered(answer) = &mut report
            && answer.loss == Loss::Accepted
            && cx.view.state().settings().version < CLUSTER_VERSION_0_7
        {
            answer.loss = Loss::None;
        }
        let Some(mut handler) = self.controller() else {
            return cx.send_to_shard(ShardId(0), ShardMessage::LaneReport(report));
        };
        if let Some(command) = handler.on_own_lane_report(cx, report) {
            // If the proposal fails, the lane's leader sends its report again.
            _ = self.propose(cx, Proposer::Unattended, &command);
        }
    }

    /// Proposes the commands that are due for lanes.
    fn supervise_lanes(&mut self, cx: &mut Cx<'_>) {
        let commands = self.controller.as_mut().map(Controller::due_lane_commands);
        let mut commands = commands.unwrap_or_default().into_iter().peekable();
        while let Some(command) = commands.peek() {
            tracing::debug!(?command, "proposing a lane command");
            if self.propose(cx, Proposer::Supervisor(Box::new(command.clone())), command).is_err() {
                break;
            }
            commands.next();
        }
        // To keep the commands in order, stop proposing at the first refusal. The remaining commands will become due
        // again.
        if let Some(controller) = &mut self.controller {
            commands.for_each(|command| controller.on_lane_command_dropped(&command));
        }
    }

    /// Transfers a lane to a less loaded broker, if that is due.
    fn balance_leaders(&mut self, cx: &mut Cx<'_>) {
        if self.lifecycle.must_not_lead(cx) {
            return;
        }
        let command = self.controller.as_mut().and_then(Controller::next_balancing_transfer);
        let Some(command) = command else { return };
        // If the proposal fails, the next check proposes the command again.
        if self.propose(cx, Proposer::Unattended, &command).is_ok() {
            cx.counters.leaders_balanced += 1;
            tracing::info!(?command, "transferring a lane to balance load");
        }
    }

    fn end_overdue_seal(&mut self, cx: &mut Cx<'_>) {
        let command = self.controller.as_mut().and_then(|it| it.due_unseal(cx.now.monotonic));
        if let Some(command) = command
            && self.propose(cx, Proposer::Unattended, &command).is_ok()
        {
            cx.counters.move_seals_timed_out += 1;
            tracing::warn!(?command, "a move has not switched lanes in time: resuming its writes");
        }
    }

    fn follow_pools(&mut self, cx: &mut Cx<'_>) {
        let controller = self.controller.as_mut().filter(|_| !self.lifecycle.is_stopping());
        let command = controller.and_then(|controller| controller.due_pool_command(cx.config));
        // If this fails, the command is proposed again after the next disk report.
        if let Some(command) = command
            && self.propose(cx, Proposer::Unattended, &command).is_ok()
        {
            tracing::info!(?command, "changing the lanes for a pool");
        }
    }

    fn add_lanes_for_partitions(&mut self, cx: &mut Cx<'_>) {
        let controller = self.controller.as_mut().filter(|_| !self.lifecycle.is_stopping());
        let Some(command) = controller.and_then(|controller| controller.due_lanes(cx.config))
        else {
            return;
        };
        // If this fails, the command is proposed again after the next metadata change.
        if self.propose(cx, Proposer::Unattended, &command).is_ok() {
            tracing::info!("adding a lane for each shard, because all lanes have many partitions");
        }
    }

    /// Starts the next self-healing steps, if any are due.
    fn heal(&mut self, cx: &mut Cx<'_>) {
        let Some(controller) = &mut self.controller else { return };
        if self.lifecycle.is_transferring() || self.lifecycle.is_stopping() {
            return;
        }
        for command in controller.due_healing_commands(cx) {
            // If the proposal fails, a later check proposes the command again.
            if self.propose(cx, Proposer::Unattended, &command).is_ok() {
                cx.counters.healing_steps += 1;
            }
        }
    }

    /// Called when a broker's process has exited. Its lanes get new leaders without waiting for the `detect` timeout.
    /// If that broker was the controller leader, an election starts immediately.
    pub(super) fn on_broker_exited(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        let Some(controller) = &mut self.controller else { return };
        tracing::debug!(%broker, "broker process exited");
        controller.on_broker_exited(broker);
        self.process_group_work(cx);
    }

    /// Called when a broker has restarted. The new process itself reports that it no longer leads its lanes.
    pub(super) fn on_former_process_ended(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        if self.controller().is_some_and(|mut handler| handler.on_former_process_ended(broker)) {
            self.process_group_work(cx);
        }
    }

    /// Called when the connection to a broker's shard 0 is lost. Any messages in flight are lost too.
    pub(super) fn on_metadata_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        let Some(mut handler) = self.controller() else { return };
        handler.on_link_lost(broker);
        self.process_group_work(cx);
        if let Some(mut handler) = self.controller() {
            handler.fail_forwarded_to(cx, broker);
        }
    }

    /// Called when the metadata directory has failed, or the metadata cannot be read.
    pub(super) fn fail_controller(&mut self, cx: &mut Cx<'_>) {
        if let Some(mut handler) = self.controller() {
            handler.fail(cx);
        }
        self.unconfirmed.wake();
    }

    /// Called when this broker has been removed from the cluster, according to either its own state or other brokers.
    /// Also called when this process gives up because another running process already has its broker id.
    pub(super) fn leave_cluster(&mut self, cx: &mut Cx<'_>) {
        if !self.controller().is_some_and(|mut handler| handler.leave_cluster(cx)) {
            return;
        }
        self.publish_view(cx);
        self.links.invalidate_links();
        let broker = cx.config.broker;
        if !self.links.has_given_up() {
            tracing::warn!(%broker, "this broker was removed from the cluster and can be stopped");
        }
    }
}
