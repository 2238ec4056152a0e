//! I32: a lane that was created for a pool has only that pool's topics, what an operator has moved there, and their
//! dead letters. A pool's shard runs only that pool's lanes, and no lane is open on two shards of a broker.

use std::collections::BTreeSet;

use corelog_controller::{State, Topic};
use corelog_protocol::ids::LaneId;
use corelog_shard::Shard;

use crate::trace::{Checked, Violation};

/// Checks the topics that no operator has moved. A dead-letter topic may follow a queue into a pool's lane.
pub fn check_partitions(state: &State) -> Checked {
    for topic in state.topics().values().filter(|topic| topic.other_lanes.is_empty()) {
        for lane in topic.assignments.iter().filter_map(|assignment| state.lane(assignment.lane)) {
            let is_exempt = is_dead_letter_topic(topic) && may_have_dead_letters(state, lane.id);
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

fn is_dead_letter_topic(topic: &Topic) -> bool {
    topic.name.ends_with(".dead")
}

/// True if a topic other than a dead-letter topic has or had a partition in this lane, or is moving one there. Former
/// lanes count, because the dead letters of a queue stay behind when its partition moves.
fn may_have_dead_letters(state: &State, lane: LaneId) -> bool {
    let mut sources = state.topics().values().filter(|topic| !is_dead_letter_topic(topic));
    sources.any(|topic| {
        topic.partition_in(lane).is_some()
            || topic.other_lanes.iter().any(|&(_, other)| other == lane)
    })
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
