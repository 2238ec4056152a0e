//! Automatically balances lane leaders according to their load. At each check, the controller leader transfers at most
//! one lane from an overloaded core to another broker. This is pure logic that takes facts and returns at most one
//! command.
//!
//! The balancer compares cores, not brokers. A lane's number determines its shard, so two busy lanes can share one core
//! while the next is idle.
//!
//! ```text
//! core A: 60 + 40    core B: 10    core C: 10    mean 40. A has 90 more than C: above a quarter of the mean
//!      same at the next check: the 40 go to B    A then has 60, 40 less than before: above a tenth
//! core A: 60         core B: 50    core C: 10    no transfer lowers the higher load of two cores by a tenth,
//!                                                so nothing changes
//! ```
//! Balancing is slow on purpose. It pauses while any lane is being transferred or any load is unknown. An imbalance has
//! to persist for two checks, and the count restarts after each transfer. A transfer works as if an operator had
//! requested it: nothing is lost, and the target broker becomes the preferred leader. As long as the loads stay the
//! same, a transfer is never undone, because each transfer reduces the higher of the two cores' loads.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{BALANCE_INTERVAL_NS, LOAD_NOISE};
use corelog_protocol::ids::{BrokerId, LaneId, ShardId};
use corelog_protocol::pool::PoolName;

use super::command::Command;
use super::failover::Failover;
use super::lane::LaneRecord;
use super::operation::transfer;
use super::state::State;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BalanceConfig {
    /// Time between checks.
    pub every: Nanos,
    /// Differences in load per core are ignored if they are below this many bytes per second.
    pub noise: u64,
}

impl Default for BalanceConfig {
    fn default() -> Self {
        Self { every: Nanos(BALANCE_INTERVAL_NS), noise: LOAD_NOISE }
    }
}

/// Balances lane leaders as described in the module docs. Used only while this broker is the controller leader.
#[derive(Clone, Debug)]
pub struct Balancer {
    config: BalanceConfig,
    next_check: Monotonic,
    /// The cores that were overloaded at the last check.
    overloaded: Vec<Core>,
}

impl Balancer {
    pub fn new(config: BalanceConfig) -> Self {
        Self { config, next_check: Monotonic(0) + config.every, overloaded: Vec::new() }
    }

    /// Forgets earlier checks. Called when this broker becomes the controller leader.
    pub fn reset(&mut self, now: Monotonic) {
        self.next_check = now + self.config.every;
        self.overloaded.clear();
    }

    /// Time of the next check.
    pub fn next_check(&self) -> Monotonic {
        self.next_check
    }

    /// Checks the loads, and returns a command to propose. If the command is not proposed, the next check returns it
    /// again.
    pub fn check(&mut self, now: Monotonic, state: &State, failover: &Failover) -> Option<Command> {
        self.next_check = now + self.config.every;
        let before = std::mem::take(&mut self.overloaded);
        let spread = LoadDistribution::of(state, failover, now)?;
        // Each pool is balanced separately. Otherwise a busy pool would hide an imbalance among the ordinary cores.
        let pools: BTreeSet<_> = spread.cores.keys().map(|core| pool_of(state, *core)).collect();
        let overloaded: Vec<Core> =
            pools.into_iter().flat_map(|pool| spread.overloaded(pool, self.config.noise)).collect();
        let mut lasting = overloaded.iter().filter(|core| before.contains(core));
        let Some((lane, to)) =
            lasting.find_map(|core| spread.best_transfer(*core, self.config.noise))
        else {
            self.overloaded = overloaded;
            return None;
        };
        transfer(state, lane, to, failover, now).ok()
    }
}

/// A shard of a broker.
type Core = (BrokerId, ShardId);

/// Loads of all cores and lanes.
struct LoadDistribution<'a> {
    state: &'a State,
    /// All cores on the brokers that are eligible to lead.
    cores: BTreeMap<Core, u64>,
    lanes: Vec<LaneCost<'a>>,
}

struct LaneCost<'a> {
    lane: &'a LaneRecord,
    load: u64,
    /// True if the lane can be transferred: all followers are caught up, and no reassignment is in progress.
    is_movable: bool,
}

impl<'a> LoadDistribution<'a> {
    /// Collects all loads. Returns `None` while a lane is being transferred or is about to be, or while a load is
    /// unknown.
    fn of(state: &'a State, failover: &Failover, now: Monotonic) -> Option<Self> {
        let is_closed_for_move = |id: BrokerId| {
            failover.brokers.should_not_lead(id, now, state) || failover.brokers.is_unfit(id)
        };
        if state.brokers().any(|broker| is_closed_for_move(broker.id)) {
            return None;
        }

        let could_lead = |id: BrokerId| failover.brokers.could_lead(id, now);
        let mut cores: BTreeMap<Core, u64> = BTreeMap::new();
        for broker in state.brokers().filter(|broker| could_lead(broker.id)) {
            cores.extend((0..broker.shards).map(|shard| ((broker.id, ShardId(shard)), 0)));
        }

        let mut lanes = Vec::new();
        for lane in state.lanes().iter().filter(|lane| lane.is_replicated()) {
            let leader = lane.leader_id()?;
            let goes_back =
                leader != lane.preferred_leader() && could_lead(lane.preferred_leader());
            // A reassignment does not count as a transfer: it may take hours.
            let is_moving = lane.transfer.is_some() && lane.target_replicas.is_none();
            if is_moving || lane.previous_replicas.is_some() || goes_back {
                return None;
            }

            let progress = failover.progress(lane, now)?;
            let load = failover.load(lane.id).filter(|load| load.epoch == lane.epoch)?;
            let load = load.rates.load(lane.replicas.len() - 1);
            let total = cores.get_mut(&core_of(state, lane.id, leader)?)?;
            *total = total.saturating_add(load);
            let keep_up = progress.followers.iter().all(|follower| follower.is_caught_up);
            let is_free = keep_up && lane.target_replicas.is_none();
            lanes.push(LaneCost { lane, load, is_movable: is_free });
        }
        Some(Self { state, cores, lanes })
    }

    /// Returns the overloaded cores, busiest first. A core is overloaded if its load is within a tenth of the highest
    /// load, and also exceeds the lowest load by more than a quarter of the mean.
    ///
    /// Returns no cores if the whole cluster is nearly idle, because an operator may then have distributed the lanes by
    /// count rather than by load.
    fn overloaded(&self, pool: Option<PoolName>, noise: u64) -> Vec<Core> {
        let mut loads = self.cores.clone();
        loads.retain(|core, _| pool_of(self.state, *core) == pool);
        let sum: u128 = loads.values().map(|load| u128::from(*load)).sum();
        let brokers = loads.keys().map(|(broker, _)| broker).collect::<BTreeSet<_>>().len();
        if sum <= u128::from(noise) * brokers as u128 {
            return Vec::new();
        }

        let count = loads.len() as u128;
        let least = loads.values().copied().min().unwrap_or(0);
        let most = loads.values().copied().max().unwrap_or(0);
        let is_overloaded = |load: u64| {
            let difference = load - least;
            // 4 x difference > mean
            let is_skewed = 4 * u128::from(difference) * count > sum;
            is_skewed && difference > noise && most - load <= most / 10
        };
        let mut cores: Vec<(&Core, &u64)> = loads.iter().collect();
        cores.retain(|(_, load)| is_overloaded(**load));
        cores.sort_by_key(|(_, load)| Reverse(**load));
        cores.into_iter().map(|(core, _)| *core).collect()
    }

    /// Finds the best transfer away from this core. Each candidate is rated by the load that the busier of the two
    /// cores would have afterwards. Returns `None` unless that load is at least a tenth below this core's current load.
    fn best_transfer(&self, from: Core, noise: u64) -> Option<(LaneId, BrokerId)> {
        let most = *self.cores.get(&from)?;
        let is_led_there = |lane: &LaneRecord| {
            lane.leader_id().and_then(|leader| core_of(self.state, lane.id, leader)) == Some(from)
        };
        let of_it = self.lanes.iter().filter(|cost| cost.is_movable && is_led_there(cost.lane));
        let transfers = of_it.flat_map(|cost| {
            let targets = cost.lane.replicas.iter().map(|replica| replica.broker);
            targets.filter(|to| *to != from.0).filter_map(|to| {
                let target = core_of(self.state, cost.lane.id, to)?;
                let gets = self
                    .cores
                    .get(&target)
                    .filter(|_| pool_of(self.state, target) == pool_of(self.state, from))?;
                let after = gets.saturating_add(cost.load).max(most.saturating_sub(cost.load));
                Some((after, cost.lane.id, to))
            })
        });
        let (after, lane, to) = transfers.min()?;
        let gain = most.saturating_sub(after);
        let is_worth_it = gain > noise && u128::from(gain) * 10 >= u128::from(most);
        is_worth_it.then_some((lane, to))
    }
}

/// The core on which the broker would lead the lane.
fn core_of(state: &State, lane: LaneId, broker: BrokerId) -> Option<Core> {
    Some((broker, state.lane(lane)?.shard_in(state.broker(broker)?.layout())))
}

fn pool_of(state: &State, (broker, shard): Core) -> Option<PoolName> {
    state.broker(broker)?.layout().pool_of(shard)
}

#[cfg(test)]
mod tests;
