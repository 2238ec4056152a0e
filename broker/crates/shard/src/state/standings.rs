//! Runs on shard 0. Exchanges standings and delays with the other brokers, and passes the result to all shards and their
//! logs.

use corelog_control_plane::degraded::Signal;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_step::Cx;
use corelog_step::fitness::Fitness;
use corelog_step::message::ShardMessage;

use super::ShardState;

impl ShardState {
    /// Handles a peer's signal or health report.
    pub(super) fn on_peer_health(&mut self, cx: &mut Cx<'_>, from: BrokerId, message: &[u8]) {
        let now = cx.now.monotonic;
        if let Ok(signal) = Signal::decode(message) {
            if let Some(reply) = self.degraded.on_signal(from, signal, now) {
                self.links.sender(&mut self.connections).send_health(cx, from, &reply.encode());
            }
        } else {
            self.health.on_peer_report(cx, from, message);
        }
    }

    /// Tells the other brokers that this one is about to stop, so that they do not count its absence as a failure.
    pub(super) fn announce_stop(&mut self, cx: &mut Cx<'_>) {
        if cx.config.shard == ShardId(0) {
            self.links
                .sender(&mut self.connections)
                .broadcast_health(cx, &Signal::Stopping.encode());
        }
    }

    /// Called on each replica tick, on every shard.
    pub(super) fn sample_delays(&mut self, cx: &mut Cx<'_>) {
        if !self.delay_sampler.on_tick() {
            return;
        }
        let replicated_bytes = cx.counters.copy_bytes_in + cx.counters.copy_bytes_out;
        let sample = self.delay_sampler.take_sample(self.lanes.take_disk_delay(), replicated_bytes);
        if cx.config.shard == ShardId(0) {
            self.degraded.on_shard_sample(sample);
        } else {
            cx.send_to_shard(ShardId(0), ShardMessage::Delays(sample));
        }
    }

    pub(super) fn on_bucket_failed(&mut self, cx: &mut Cx<'_>) {
        if cx.config.shard == ShardId(0) {
            self.degraded.own_standing.doubt_bucket(cx.now.monotonic);
        } else {
            cx.send_to_shard(ShardId(0), ShardMessage::BucketFailed);
        }
    }

    pub(super) fn tick_standings(&mut self, cx: &mut Cx<'_>) {
        if !cx.config.is_clustered() || self.lifecycle.is_stopping() {
            return;
        }
        let (signals, fitness) = self.degraded.on_tick(cx);
        for signal in signals {
            self.links.sender(&mut self.connections).broadcast_health(cx, &signal.encode());
        }
        if fitness == *cx.fitness {
            return;
        }

        let me = cx.config.broker;
        if fitness.unfit.contains(&me) && !cx.fitness.unfit.contains(&me) {
            let failure = self.degraded.own_standing.bucket_failure().map(ToString::to_string);
            let reason = self
                .degraded
                .own_problem(cx.now.monotonic)
                .or(failure.as_deref())
                .unwrap_or("no majority agrees with its clock");
            tracing::warn!(reason, "this broker is transferring its leaderships to other brokers");
        }
        if let Some(controller) = &mut self.controller {
            controller.set_unfit(&fitness.unfit);
        }
        for shard in cx.other_shards() {
            cx.send_to_shard(shard, ShardMessage::Fitness(fitness.clone()));
        }
        self.on_fitness(cx, fitness);
    }

    /// Applies the latest result of comparing this broker with the others. The replicas see the change on their next
    /// tick.
    pub(super) fn on_fitness(&mut self, cx: &mut Cx<'_>, fitness: Fitness) {
        for lane in self.lanes.iter_mut() {
            lane.log_mut().set_clock_confirmed(fitness.is_clock_confirmed);
        }
        *cx.fitness = fitness;
    }
}
