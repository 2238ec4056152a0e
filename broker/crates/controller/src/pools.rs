//! Keeps the lanes in line with the pools that the brokers have registered.
//!
//! A pool has no record of its own: it exists as long as any broker has registered it. `corelog_protocol::pool` defines
//! the terms, and the rule that assigns shards.
//!
//! A lane that a broker lists in a pool that it was not made for is marked as *given*. That mark can change at any
//! time, so it steers only placement and plans, and never the lane's shard.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::LaneId;
use corelog_protocol::pool::PoolName;

use crate::add_lanes::{LaneLimits, brokers_for_new_lanes, shard_total, spread};
use crate::{BrokerRecord, Command, Observed, State};

/// Returns the next command that the pools need. The command either adds lanes, so that each of a pool's shards has a
/// lane to lead, or records that the brokers have listed an ordinary lane in a pool.
pub fn next_command(state: &State, observed: Observed<'_>, limits: LaneLimits) -> Option<Command> {
    if !state.has_minimum_version() || state.lanes().is_empty() {
        return None;
    }
    let all: Vec<&BrokerRecord> = match observed.cluster {
        Some(_) => state.brokers().collect(),
        None => vec![observed.own],
    };
    let available = brokers_for_new_lanes(state, observed);
    let add = |pool, wanted| spread(state, observed.usage, limits, &available, pool, wanted);

    // If brokers list a lane in different pools, the last one wins, and a health check reports the conflict.
    let mut listed: BTreeMap<LaneId, PoolName> = BTreeMap::new();
    let mut names = BTreeSet::new();
    for pool in all.iter().flat_map(|broker| &broker.options.pools) {
        listed.extend(pool.lanes.iter().map(|lane| (*lane, pool.name)));
        names.insert(pool.name);
    }

    for lane in state.lanes().iter().filter(|lane| lane.class.purpose.made_for().is_none()) {
        let pool = listed.get(&lane.id).copied();
        if pool == lane.pool() {
            continue;
        }
        if state.lanes_for(None).any(|other| other.id != lane.id) {
            return Some(Command::LaneGive { lane: lane.id, pool });
        }
        // New topics need an ordinary lane, so add a second ordinary lane before giving the last one to a pool.
        if let Some(command) = add(None, 2) {
            return Some(command);
        }
    }

    names.into_iter().find_map(|name| add(Some(name), shard_total(&available, Some(name))))
}
