//! I32: a lane that was created for a pool has only that pool's topics and what an operator has moved there, a pool's shard runs only that pool's lanes, and
//! no lane is open on two shards of a broker.

use std::collections::BTreeSet;

use corelog_controller::State;
use corelog_protocol::ids::LaneId;
use corelog_shard::Shard;

use crate::trace::{Checked, Violation};

/// A dead-letter topic may follow a pool's topic into its lane.
pub fn check_partitions(state: &State) -> Checked {
    for topic in state.topics().values().filter(|topic| topic.other_lanes.is_empty()) {
        for lane in topic.assignments.iter().filter_map(|assignment| state.lane(assignment.lane)) {
            let mut pooled = state.topics().values().filter(|other| other.configs.pool().is_some());
            let is_exempt = topic.name.ends_with(".dead")
                && pooled.any(|other| other.partition_in(lane.id).is_some());
            if lane.class.purpose.made_for() != topic.configs.pool() && !is_exempt {
                let text = format!(
                    "topic {} with the pool {:?} is in {lane:?}",
                    topic.name,
                    topic.configs.pool()
                );
                return Err(Violation::new("I32", text));
            }
        }
    }
    Ok(())
}

/// Compares one process's open logs with its settings, without using the broker's own shard assignment logic.
pub fn check_open_lanes<'a>(shards: impl Iterator<Item = &'a Shard>) -> Checked {
    let mut open: BTreeSet<LaneId> = BTreeSet::new();
    for shard in shards {
        let config = shard.config();
        let pools = &config.options.pools;
        let mut from_last = pools.iter().rev().flat_map(|pool| (0..pool.shards).map(|_| pool.name));
        let own = from_last.nth(usize::from(config.shards - 1 - config.shard.0));

        let lanes: BTreeSet<LaneId> = shard.lane_counters().map(|(lane, _)| lane).collect();
        for lane in lanes.into_iter().filter_map(|lane| shard.view().lane(lane)) {
            let expected = pools.iter().find(|pool| match lane.class.purpose.made_for() {
                Some(name) => pool.name == name,
                None => pool.lanes.contains(&lane.id),
            });
            if expected.map(|pool| pool.name) != own || !open.insert(lane.id) {
                let text = format!(
                    "shard {} of a broker with {pools:?} has opened {lane:?}",
                    config.shard
                );
                return Err(Violation::new("I32", text));
            }
        }
    }
    Ok(())
}
