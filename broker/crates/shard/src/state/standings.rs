//! Runs on shard 0. Exchanges standings with the other brokers, and passes the result to all shards and their logs.

use corelog_protocol::ids::{BrokerId, ShardId};

use super::ShardState;
use crate::Cx;
use crate::cluster::standings::Standing;
use crate::step::fitness::Fitness;
use crate::step::message::ShardMessage;

impl ShardState {
    /// Handles a peer's standing or health report.
    pub(super) fn on_peer_health(&mut self, cx: &mut Cx<'_>, from: BrokerId, message: &[u8]) {
        match Standing::decode(message) {
            Ok(standing) => self.standings.on_standing(from, standing, cx.now.monotonic),
            Err(_) => self.health.on_peer_report(cx, from, message),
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
        let fitness = self.standings.on_tick(cx);
        if let Some(standing) = self.standings.take_due(cx) {
            self.links.sender(&mut self.connections).broadcast_health(cx, &standing.encode());
        }
        if fitness == *cx.fitness {
            return;
        }

        let me = cx.config.broker;
        if fitness.unfit.contains(&me) && !cx.fitness.unfit.contains(&me) {
            let failure = self.standings.own_bucket_failure(cx.now.monotonic);
            let reason =
                failure.map_or("no majority agrees with its clock".into(), ToString::to_string);
            tracing::warn!(reason, "this broker is transferring its leaderships to other brokers");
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
