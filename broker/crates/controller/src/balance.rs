//! Automatic balancing of lane leaders by load. At each check, the controller leader transfers at most one lane from
//! the most loaded broker to another one. Pure: facts in, at most one command out.
//!
//! All loads are per core: on a broker with two cores, each has half of the broker's load.
//!
//! ```text
//! broker 1: 60 + 40    broker 2: 10    broker 3: 10    mean 40. Broker 1 has 90 more than broker 3: above a quarter of the mean
//!        same at the next check: the 40 go to 2        broker 1 then has 60, 40 less than before: above a tenth
//! broker 1: 60         broker 2: 50    broker 3: 10    no transfer lowers the higher load of the two brokers by a tenth,
//!                                                      so nothing changes
//! ```
//! Balancing is slow on purpose. It pauses while any lane is in transfer or any load is unknown. An imbalance has to
//! persist for two checks, also after each transfer. A transfer works as if an operator had ordered it: nothing is
//! lost, and its target becomes the preferred leader. The same figures can never undo it, because the higher load of
//! the two brokers has decreased.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{BALANCE_INTERVAL_NS, LOAD_NOISE};
use corelog_protocol::ids::{BrokerId, LaneId};

use super::command::Command;
use super::failover::Failover;
use super::lane::LaneRecord;
use super::operation::transfer;
use super::state::State;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BalanceConfig {
    /// Time between checks.
    pub every: Nanos,
    /// Smaller differences of load per core are ignored, in bytes per second.
    pub noise: u64,
}

impl Default for BalanceConfig {
    fn default() -> Self {
        Self { every: Nanos(BALANCE_INTERVAL_NS), noise: LOAD_NOISE }
    }
}

/// Balances lane leaders, see the top of this file. Used only while this broker is the controller leader.
#[derive(Clone, Debug)]
pub struct Balancer {
    config: BalanceConfig,
    next_check: Monotonic,
    /// The overloaded broker of the last check.
    overloaded: Option<BrokerId>,
}

impl Balancer {
    pub fn new(config: BalanceConfig) -> Self {
        Self { config, next_check: Monotonic(0) + config.every, overloaded: None }
    }

    /// Forgets earlier checks, when this broker becomes the controller leader.
    pub fn reset(&mut self, now: Monotonic) {
        self.next_check = now + self.config.every;
        self.overloaded = None;
    }

    /// Time of the next check.
    pub fn next_check(&self) -> Monotonic {
        self.next_check
    }

    /// Checks the loads. Returns a command to propose. If it is not proposed, the next check returns it again.
    pub fn check(&mut self, now: Monotonic, state: &State, failover: &Failover) -> Option<Command> {
        self.next_check = now + self.config.every;
        let before = self.overloaded.take();
        let spread = LoadDistribution::of(state, failover, now)?;
        let burdened = spread.overloaded(self.config.noise)?;
        let best = spread.best_transfer(burdened, self.config.noise);
        let Some((lane, to)) = best.filter(|_| before == Some(burdened)) else {
            self.overloaded = Some(burdened);
            return None;
        };
        transfer(state, lane, to, failover, now).ok()
    }
}

/// Loads of all brokers and lanes.
struct LoadDistribution<'a> {
    /// All brokers that could lead.
    brokers: BTreeMap<BrokerId, BrokerLoad>,
    lanes: Vec<LaneCost<'a>>,
}

#[derive(Clone, Copy)]
struct BrokerLoad {
    total: u64,
    cores: u64,
}

impl BrokerLoad {
    /// Load per core if the broker has this total load.
    fn by_core(self, total: u64) -> u64 {
        total / self.cores
    }
}

struct LaneCost<'a> {
    lane: &'a LaneRecord,
    load: u64,
    /// True if the lane can be transferred: all followers are caught up, and no reassignment is in progress.
    is_movable: bool,
}

impl<'a> LoadDistribution<'a> {
    /// Collects all loads. `None` while a lane is in transfer or about to be, or while a load is unknown.
    fn of(state: &'a State, failover: &Failover, now: Monotonic) -> Option<Self> {
        if state.brokers().any(|broker| failover.brokers.should_not_lead(broker.id, now, state)) {
            return None;
        }

        let could_lead = |id: BrokerId| failover.brokers.could_lead(id, now);
        let able = state.brokers().filter(|broker| could_lead(broker.id));
        let bearer = |cores: u16| BrokerLoad { total: 0, cores: u64::from(cores.max(1)) };
        let mut bearers: BTreeMap<BrokerId, BrokerLoad> =
            able.map(|broker| (broker.id, bearer(broker.shards))).collect();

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
            let total = &mut bearers.get_mut(&leader)?.total;
            *total = total.saturating_add(load);
            let keep_up = progress.followers.iter().all(|follower| follower.is_caught_up);
            let is_free = keep_up && lane.target_replicas.is_none();
            lanes.push(LaneCost { lane, load, is_movable: is_free });
        }
        Some(Self { brokers: bearers, lanes })
    }

    /// The broker with the highest load per core, if it exceeds the lowest one by more than a quarter of the mean.
    /// `None` if the whole cluster is nearly idle: then an operator may have distributed the lanes by number.
    fn overloaded(&self, noise: u64) -> Option<BrokerId> {
        let total = self.brokers.values().fold(0, |sum: u64, load| sum.saturating_add(load.total));
        if total <= noise.saturating_mul(self.brokers.len() as u64) {
            return None;
        }
        let by_core = || self.brokers.iter().map(|(id, load)| (load.by_core(load.total), *id));
        let least = by_core().map(|(load, _)| load).min()?;
        let (most, burdened) = by_core().max_by_key(|(load, _)| *load)?;
        let sum: u128 = by_core().map(|(load, _)| u128::from(load)).sum();
        let difference = most - least;
        // 4 x difference > mean
        let is_skewed = 4 * u128::from(difference) * self.brokers.len() as u128 > sum;
        (is_skewed && difference > noise).then_some(burdened)
    }

    /// The transfer from this broker that leaves the lowest load on the more loaded of the two brokers. `None` if
    /// that is not at least a tenth below the current load of this broker.
    fn best_transfer(&self, from: BrokerId, noise: u64) -> Option<(LaneId, BrokerId)> {
        let gives = *self.brokers.get(&from)?;
        let most = gives.by_core(gives.total);
        let of_it =
            self.lanes.iter().filter(|cost| cost.is_movable && cost.lane.leader_id() == Some(from));
        let transfers = of_it.flat_map(|cost| {
            let targets = cost.lane.replicas.iter().map(|replica| replica.broker);
            targets.filter(|to| *to != from).filter_map(|to| {
                let gets = *self.brokers.get(&to)?;
                let comes_to = gets.by_core(gets.total.saturating_add(cost.load));
                let stays = gives.by_core(gives.total.saturating_sub(cost.load));
                Some((comes_to.max(stays), cost.lane.id, to))
            })
        });
        let (after, lane, to) = transfers.min()?;
        let gain = most.saturating_sub(after);
        let is_worth_it = gain > noise && u128::from(gain) * 10 >= u128::from(most);
        is_worth_it.then_some((lane, to))
    }
}

#[cfg(test)]
mod tests;
