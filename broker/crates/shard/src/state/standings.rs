//! Runs on shard 0. Exchanges standings and delays with the other brokers, and passes the result to all shards and their
//! logs.

use corelog_control_plane::degraded::{Signal, are_signals_exchanged};
use corelog_control_plane::standings::Standing;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_step::Cx;
use corelog_step::fitness::Fitness;
use corelog_step::message::ShardMessage;

use super::ShardState;

impl ShardState {
    /// Handles a peer's signal, standing or health report.
    pub(super) fn on_peer_health(&mut self, cx: &mut Cx<'_>, from: BrokerId, message: &[u8]) {
        let now = cx.now.monotonic;
        if let Ok(signal) = Signal::decode(message) {
            if let Some(reply) = self.degraded.on_signal(from, signal, now) {
                self.links.sender(&mut self.connections).send_health(cx, from, &reply.encode());
            }
        } else if let Ok(standing) = Standing::decode(message) {
            self.standings.on_standing(from, standing, now);
        } else {
            self.health.on_peer_report(cx, from, message);
        }
    }

    /// Tells the other brokers that this one is about to stop, so that they do not count its absence as a failure.
    pub(super) fn announce_stop(&mut self, cx: &mut Cx<'_>) {
        if cx.config.shard == ShardId(0) && are_signals_exchanged(cx) {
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
            self.standings.doubt_bucket(cx.now.monotonic);
        } else {
            cx.send_to_shard(ShardId(0), ShardMessage::BucketFailed);
        }
    }

    pub(super) fn tick_standings(&mut self, cx: &mut Cx<'_>) {
        if !cx.config.is_clustered() || self.lifecycle.is_stopping() {
            return;
        }
        let now = cx.now.monotonic;
        if let Some(signal) = self.degraded.on_tick(cx) {
            self.links.sender(&mut self.connections).broadcast_health(cx, &signal.encode());
        }

        let own_problem = self.degraded.own_problem(now);
        let mut fitness = self.standings.on_tick(cx, own_problem.is_some());
        fitness.unfit.extend(self.degraded.flapping_peers(now).map(|(broker, _)| broker));
        if let Some(standing) = self.standings.take_due(cx) {
            self.links.sender(&mut self.connections).broadcast_health(cx, &standing.encode());
        }
        if fitness == *cx.fitness {
            return;
        }

        let me = cx.config.broker;
        if fitness.unfit.contains(&me) && !cx.fitness.unfit.contains(&me) {
            let failure = self.standings.own_bucket_failure(now).map(ToString::to_string);
            let reason =
                own_problem.or(failure.as_deref()).unwrap_or("no majority agrees with its clock");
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
