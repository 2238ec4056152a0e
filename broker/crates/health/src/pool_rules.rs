//! Finds the pools that do not protect their topics as the settings promise.

use std::collections::BTreeMap;

use corelog_base::io::time::Nanos;
use corelog_controller::{BrokerRecord, LaneRecord};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::pool::PoolName;

use super::Condition;
use super::evaluation::Evaluation;
use super::holds::Symptom;
use super::report::Membership;
use super::wording::listed;

/// The time allowed after a restart for clients to find their shards and for the controller to begin its moves.
const SETTLING: Nanos = Nanos::from_secs(30);

pub fn apply(cx: &mut Evaluation<'_>) {
    let facts = cx.facts;
    if facts.membership != Membership::Member {
        return;
    }

    for broker in facts.view.brokers_or_single() {
        check_shards(cx, broker);
        check_listed_lanes(cx, broker);
        check_disks(cx, broker);
    }
}

/// Reports the lanes that a broker runs on shards outside the lane's pool. Empty lanes do not count, so the problem for
/// a removed pool clears when the pool's last topic is gone.
fn check_shards(cx: &mut Evaluation<'_>, broker: &BrokerRecord) {
    let state = cx.facts.view.state();
    let mut outside: BTreeMap<PoolName, Vec<LaneId>> = BTreeMap::new();
    for lane in state.lanes() {
        if let Some(pool) = lane.pool()
            && lane.replica(broker.id).is_some()
            && state.partition_count_of(lane.id) > 0
            && broker.layout().pool_running(lane.id, lane.class) != Some(pool)
        {
            outside.entry(pool).or_default().push(lane.id);
        }
    }

    for (pool, lanes) in outside {
        let summary = format!(
            "{} runs {} outside the pool {pool:?}, together with other topics",
            cx.broker(broker.id),
            cx.lanes(&lanes)
        );
        let advice =
            "give that broker the pool, with the same `lanes` as the others, and restart it";
        cx.add(Condition::PoolMissing, format!("{}/{pool}", broker.id), summary, advice);
    }
}

fn check_listed_lanes(cx: &mut Evaluation<'_>, broker: &BrokerRecord) {
    let state = cx.facts.view.state();
    for pool in &broker.options.pools {
        let is_available =
            |lane: &LaneRecord| lane.class.purpose.made_for().is_none_or(|name| name == pool.name);
        let wrong: Vec<_> =
            pool.lanes.iter().filter(|id| !state.lane(**id).is_some_and(is_available)).collect();
        if wrong.is_empty() {
            continue;
        }

        let summary = format!(
            "{} cannot give {} to the pool {:?}: the number is unknown, or belongs to another pool",
            cx.broker(broker.id),
            listed("lane", wrong.iter()),
            pool.name
        );
        let advice = "correct `lanes` in its `pools`, and restart it; `corelog topic describe` shows a topic's lanes";
        cx.add(
            Condition::PoolMissing,
            format!("{}/{}/lanes", broker.id, pool.name),
            summary,
            advice,
        );
    }
}

/// Reports replicas that are on the wrong disk for their pool. The controller moves such replicas automatically, so a
/// problem here means that the controller cannot move them.
fn check_disks(cx: &mut Evaluation<'_>, broker: &BrokerRecord) {
    let with_disk: Vec<PoolName> = broker
        .options
        .pools
        .iter()
        .filter(|pool| pool.disk.is_some())
        .map(|pool| pool.name)
        .collect();
    if with_disk.is_empty() {
        return;
    }

    let mut misplaced = Vec::new();
    for lane in cx.facts.view.state().lanes() {
        let Some(placement) = lane.placement(broker.id) else { continue };
        if placement.disk_move.is_some() {
            return;
        }
        let wanted = lane.pool().filter(|pool| with_disk.contains(pool));
        if broker.layout().pool_of_disk(placement.directory.0) != wanted {
            misplaced.push(lane.id);
        }
    }

    if !misplaced.is_empty() && cx.holds.has_lasted(Symptom::WrongDisk(broker.id), SETTLING) {
        let summary = format!(
            "{} cannot move {} to the data directory that its pools require",
            cx.broker(broker.id),
            cx.lanes(&misplaced)
        );
        let advice = "make room on that disk, or replace it if it has failed: see `corelog cluster status --all`";
        cx.add(Condition::PoolNotIsolated, format!("{}/disk", broker.id), summary, advice);
    }
}

pub fn on_forwarded(cx: &mut Evaluation<'_>, broker: BrokerId, pool: PoolName) {
    if cx.holds.has_lasted(Symptom::ForwardedToPool(broker), SETTLING) {
        let summary = format!(
            "producers reach the pool {pool:?} of {} through another shard, whose load delays them",
            cx.broker(broker)
        );
        let advice =
            "set `kafka.nodes = \"shards\"`, so that Kafka clients connect to the pool's shards";
        cx.add(Condition::PoolNotIsolated, format!("{broker}/pool/{pool}"), summary, advice);
    }
}
