//! A shard's startup, its lanes, and its shutdown.
//!
//! **Startup**: shard 0 replays the redo journals, recovers the metadata, and sends it to the other shards. Then each
//! shard recovers its lanes and reports that it is ready.
//!
//! **New metadata** opens and closes lanes (`placement.rs`) and partitions.
//!
//! **Shutdown** has two phases:
//! 1. Controlled shutdown, in a cluster only: the broker transfers its leaderships to other brokers and keeps serving,
//!    for at most `STOP_DRAIN_MS`.
//! 2. Stop: refuse new requests, answer those in flight, make the logs durable, and close the connections. Requests
//!    that are still unanswered after `STOP_GRACE_MS` are abandoned.

use std::sync::Arc;

use corelog_base::io::disk::DiskDone;
use corelog_control_plane::Controller;
use corelog_controller::view::View;
use corelog_lanes::lane::{Lane, LaneState};
use corelog_protocol::ids::{LaneId, ShardId};
use corelog_step::effect::Effect;
use corelog_step::lifecycle::{StopStage, leads_lanes};
use corelog_step::message::ShardMessage;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;
use super::bucket::bucket_access;

impl ShardState {
    pub(super) fn on_start(&mut self, cx: &mut Cx<'_>) {
        self.lifecycle.on_start(cx.now.monotonic);
        if cx.config.shard == ShardId(0) {
            self.controller = Some(Controller::new(cx.config));
            self.make_lane(cx, LaneId::METADATA, cx.config.metadata_directory, false);
            self.lanes.journals_mut().begin_replay(cx);
        } else if cx.view.version() > 0 {
            // The metadata arrived before `Event::Start`.
            let view = std::mem::take(cx.view);
            self.lifecycle.set_has_view(false);
            self.on_view(cx, view);
        }
    }

    /// Called when a disk request of the journal replay completes. The metadata is recovered after the replay.
    pub(super) fn on_replay_disk(&mut self, cx: &mut Cx<'_>, done: DiskDone) {
        let Some(failed) = self.lanes.journals_mut().on_replay_disk(cx, done) else { return };
        for directory in failed {
            self.fail_directory_everywhere(cx, directory);
        }
        let log = self.lanes[LaneIndex(0)].log_mut();
        if log.failure().is_none() && !self.lifecycle.is_stopping() {
            log.start(&mut cx.io());
        }
    }

    /// When all lanes have finished recovery, reports that the shard is ready to accept connections. Reports this only
    /// once.
    pub(super) fn check_ready(&mut self, cx: &mut Cx<'_>) {
        if self.lifecycle.is_ready() || !self.lifecycle.is_started() {
            return;
        }

        // The driver deletes its copy of the recovered metadata once the broker is ready, so wait until the controller
        // has made that metadata durable.
        let is_stored = cx.config.recovered_metadata.is_none()
            || self.controller.as_ref().is_none_or(Controller::is_durable);
        if !is_stored {
            return;
        }

        if cx.config.is_clustered() {
            // In a cluster, brokers must be able to connect before a leader exists, and thus before there is a view.
            let is_recovered = |lane: &Lane| lane.state() != LaneState::Recovering;
            if self.controller.is_none() || self.lanes.iter().next().is_some_and(is_recovered) {
                self.lifecycle.on_ready();
                cx.effects.push(Effect::Ready);
            }
            return;
        }
        if !self.lifecycle.has_view() {
            return;
        }
        let is_known = self.lifecycle.are_lanes_created() || cx.view.is_incomplete();
        let is_recovered = self.lanes.iter().all(|lane| lane.state() != LaneState::Recovering);
        if is_known && is_recovered {
            self.lifecycle.on_ready();
            cx.effects.push(Effect::Ready);
        }
    }

    /// Applies new metadata: adds and removes lanes and partitions, and reports the version to shard 0.
    pub(super) fn on_view(&mut self, cx: &mut Cx<'_>, view: Arc<View>) {
        let version = view.version();
        let is_first = !self.lifecycle.has_view();
        // If a view only reports that the metadata is incomplete or that this broker was removed, it has no new
        // version. It must still be applied.
        let is_change_of_state =
            view.is_incomplete() || view.is_self_removed() && !cx.view.is_self_removed();
        if !is_first && version <= cx.view.version() && !is_change_of_state {
            return;
        }
        cx.counters.views_applied += 1;
        self.lifecycle.set_has_view(true);
        let old = std::mem::replace(cx.view, view);
        if cx.config.shard == ShardId(0)
            && let Some(own) = cx.view.broker(cx.config.broker)
            && own.life == cx.config.life
        {
            cx.counters.age_registered = u64::from(own.age);
        }
        if let Some(access) = bucket_access(cx) {
            for lane in self.lanes.data_lanes() {
                self.lanes[lane].log_mut().set_bucket(access.clone());
            }
        }
        if !cx.view.state().has_same_lanes(old.state()) || self.placement.is_unsettled() {
            self.place_lanes(cx);
        }
        let new = Arc::clone(cx.view);
        let lanes = new.lanes_changed_since(&old);
        for id in new.topics_changed_since(&old) {
            self.assignment().follow_topic(cx, old.state(), id);
            // Workers that are waiting for the jobs of a deleted topic are refused in the queues' next run.
            if let Some(deleted) = new.state().deleted_topics().get(id) {
                for (partition, _) in deleted.topic.partitions() {
                    self.queues.wake(partition, cx.now.monotonic);
                }
            }
        }
        self.assignment().follow_seals(cx, old.state());
        self.apply_view_to_lanes(cx, &lanes);
        for lane in self.lanes.data_lanes() {
            self.wake_parked(cx, lane);
        }
        self.groups.on_view(&new, cx.now.monotonic);
        self.coordinators.on_view(&new, cx.now.monotonic);
        if new.security_version() != old.security_version() {
            self.intake.begin_review(self.connections.sessions());
        }
        if new.is_self_removed() && !old.is_self_removed() {
            self.intake.dismiss_clients();
        }
        if cx.config.shard != ShardId(0) {
            cx.send_to_shard(ShardId(0), ShardMessage::ViewApplied { version });
        }
    }

    pub(super) fn on_stop(&mut self, cx: &mut Cx<'_>) {
        if !self.lifecycle.begin_transfers(cx.now.monotonic) {
            return;
        }
        self.announce_stop(cx);
        self.offer_transfers(cx);
        self.progress_controlled_shutdown(cx);
    }

    /// Stops the broker once it no longer leads anything, or when the timeout expires. Returns true if this call
    /// stopped the broker.
    pub(super) fn progress_controlled_shutdown(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(until) = self.lifecycle.transfers_until() else { return false };
        let has_others = self.links.links_up() > 0;
        let leads = leads_lanes(cx) || cx.config.is_clustered() && self.is_leading_metadata();
        // All shards stop together, on a message from shard 0.
        let follows_shard_zero = cx.config.is_clustered() && cx.config.shard != ShardId(0);
        if cx.now.monotonic < until && (follows_shard_zero || has_others && leads) {
            return false;
        }
        self.stop_now(cx);
        true
    }

    /// Ends the controlled shutdown, and begins to stop.
    pub(super) fn stop_now(&mut self, cx: &mut Cx<'_>) {
        if self.lifecycle.is_stopping() {
            return;
        }
        if cx.config.shard == ShardId(0) {
            for shard in cx.other_shards() {
                cx.send_to_shard(shard, ShardMessage::Stop);
            }
        }
        self.begin_stop(cx);
    }

    fn begin_stop(&mut self, cx: &mut Cx<'_>) {
        // Run the queues once more, so that the log records the jobs that workers have accepted since the last turn.
        cx.work.begin_last_slice();
        self.run_queues(cx);
        self.lifecycle.begin_stop(cx);
        if let Some(mut controller) = self.controller() {
            controller.answer_applied_changes(cx);
        }
        self.fetches.force_complete_all();
        self.watches().answer_all(cx);
        self.refuse_unaudited(cx);
        self.unconfirmed.wake();
        for lane in self.lanes.iter_mut() {
            // Producers that wait for space are refused now.
            lane.clear_busy();
            lane.log_mut().stop_for_restart(&mut cx.io());
        }
    }

    /// Advances the shutdown as far as possible in this step.
    pub(super) fn progress_stop(&mut self, cx: &mut Cx<'_>) {
        let Some(stopping) = self.lifecycle.stopping() else { return };
        let is_late = cx.now.monotonic >= stopping.deadline;
        let must_exit_group = cx.now.monotonic >= stopping.group_exit_at;
        let mut stage = stopping.stage;
        if stage == StopStage::Stopped {
            return;
        }
        if let Some(mut handler) = self.controller() {
            handler.stop(cx, must_exit_group);
        }
        let are_logs_stopped = self.lanes.iter().all(|lane| lane.state() == LaneState::Stopped)
            && self.lanes.close_votes(cx)
            && self.lanes.close_journals(cx)
            && self.placement.is_idle();
        if are_logs_stopped || is_late {
            // Nothing more can be committed. This shard does not wait for its own forwarded requests first, because the
            // other shard may in turn be waiting for these replies.
            self.groups().close_all(cx);
            self.queues().close_all(cx);
            self.coordinators().close_all(cx);
            self.participants.close_all(cx, &mut self.connections);
            // Poll the exchanges now, because their connections may be closed below. A Kafka request's result becomes a
            // response only when its exchange is polled.
            cx.work.begin_last_slice();
            self.answer_exchanges(cx);
        }
        let is_answered = self.forwards.is_empty()
            && self.fetches.is_empty()
            && self.connections.exchanges().runnable_count() == 0
            && self.unconfirmed.is_empty()
            && self.lanes.iter().all(|lane| lane.waiting().is_empty())
            && self.controller.as_ref().is_none_or(|controller| controller.is_idle());
        // A hung disk never completes its operations. Clients are disconnected at the deadline, so that they turn to
        // other brokers.
        if stage == StopStage::Answering && (are_logs_stopped && is_answered || is_late) {
            stage = StopStage::Disconnecting;
            self.connections.close_all(cx);
        }
        let is_alone = self.connections.sessions().count() == 0 || is_late;
        if stage == StopStage::Disconnecting && are_logs_stopped && is_alone {
            stage = StopStage::Stopped;
            cx.effects.push(Effect::Stopped);
        }
        self.lifecycle.set_stop_stage(stage);
    }

    /// After this broker has been removed, disconnects its clients so that they reconnect to other brokers. Requests in
    /// progress are answered first, and no new ones are accepted.
    pub(super) fn disconnect_clients(&mut self, cx: &mut Cx<'_>) {
        let is_answered = || {
            self.forwards.is_empty()
                && self.unconfirmed.is_empty()
                && self.controller.as_ref().is_none_or(|controller| !controller.has_callers())
        };
        if !self.intake.are_clients_dismissed() || !is_answered() {
            return;
        }
        if self.controller.is_some() && !self.links.has_given_up() {
            let broker = cx.config.broker;
            tracing::error!(
                %broker,
                "this broker was removed from the cluster: disconnecting clients; only an empty data directory can join under its number"
            );
        }
        self.intake.close_clients(cx, self.connections.sessions_mut());
    }
}
