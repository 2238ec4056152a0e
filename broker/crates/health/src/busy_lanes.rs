//! Finds each lane's busiest partitions, and builds the remark about hot partitions that share a core.
//!
//! Each lane is led by a single core, so balancing the leaders cannot separate two hot partitions in the same lane. Only
//! an operator's move can.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use corelog_base::codec::fields;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::LOAD_NOISE;
use corelog_controller::moves::addable_lanes;
use corelog_controller::topic::is_internal_name;
use corelog_controller::{LaneRecord, State};
use corelog_protocol::command;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, ShardId};
use corelog_protocol::message::{TOPIC_LOADS_MAX, TopicLoad};
use corelog_replica::{Rates, Traffic};

use super::observation::ClusterFacts;
use super::report::BrokerReport;

/// Rates are averaged over this time, so that one large batch does not make a partition hot.
const WINDOW: Nanos = Nanos::from_secs(5);
pub(super) const LANES_MAX: usize = 64;
pub(super) const PARTITIONS_MAX: usize = 10;

/// A lane's traffic per second.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BusyLane {
    pub lane: LaneId,
    pub rates: Traffic,
    /// The lane's partitions with their traffic, busiest first.
    pub partitions: Vec<(PartitionId, Traffic)>,
}

fields!(BusyLane { lane, rates, partitions });

/// Measures the busiest lanes of one broker.
#[derive(Debug, Default)]
pub(super) struct LaneMeter {
    window_start: Option<Monotonic>,
    counts: BTreeMap<LaneId, BTreeMap<PartitionId, Traffic>>,
    /// The result of the last complete window.
    busiest: Vec<BusyLane>,
    topic_loads: Vec<TopicLoad>,
}

impl LaneMeter {
    pub fn add(&mut self, lane: LaneId, partition: PartitionId, traffic: Traffic) {
        *self.counts.entry(lane).or_default().entry(partition).or_default() += traffic;
    }

    /// Ends the window if it is over, and returns the latest result.
    pub fn busiest(&mut self, facts: &ClusterFacts) -> Vec<BusyLane> {
        let now = facts.now.monotonic;
        let elapsed = now - *self.window_start.get_or_insert(now);
        if elapsed >= WINDOW {
            self.window_start = Some(now);
            self.topic_loads = self.sum_by_topic(facts, elapsed);
            self.busiest.clear();
            for (lane, counts) in std::mem::take(&mut self.counts) {
                let mut total = Traffic::default();
                counts.values().for_each(|traffic| total += *traffic);
                let rates =
                    counts.into_iter().map(|(id, traffic)| (id, traffic.per_second(elapsed)));
                let partitions = busiest_first(rates);
                self.busiest.push(BusyLane { lane, rates: total.per_second(elapsed), partitions });
            }
            self.busiest.sort_by_key(|lane| Reverse(load(lane.rates)));
            self.busiest.truncate(LANES_MAX);
        }
        self.busiest.clone()
    }

    pub fn topic_loads(&self) -> &[TopicLoad] {
        &self.topic_loads
    }

    fn sum_by_topic(&self, facts: &ClusterFacts, elapsed: Nanos) -> Vec<TopicLoad> {
        let mut ranked = Vec::new();
        for (&lane, counts) in &self.counts {
            let topics = busiest_topics(
                facts.view.state(),
                counts.iter().map(|(id, traffic)| (*id, *traffic)),
            );
            ranked.extend(topics.into_iter().enumerate().map(|(rank, topic)| (rank, lane, topic)));
        }

        // The list is truncated, so put every lane's busiest topic before any lane's second-busiest topic. Otherwise
        // the lanes of a lightly loaded core could be left out entirely.
        ranked.sort_by_key(|(rank, _, (_, traffic))| (*rank, Reverse(load(*traffic))));
        let loads = ranked.into_iter().take(TOPIC_LOADS_MAX).map(|(_, lane, (topic, traffic))| {
            let Traffic { records_in, bytes_in, bytes_out, .. } = traffic.per_second(elapsed);
            let shard = facts.view.lane_shard(lane, facts.own_record.layout());
            TopicLoad { topic: topic.into(), lane, shard, records_in, bytes_in, bytes_out }
        });
        loads.collect()
    }
}

/// Sums partition traffic by topic name, busiest first.
pub fn busiest_topics(
    state: &State,
    partitions: impl Iterator<Item = (PartitionId, Traffic)>,
) -> Vec<(&str, Traffic)> {
    let mut sums: BTreeMap<&str, Traffic> = BTreeMap::new();
    for (partition, traffic) in partitions {
        if let Some(topic) = state.topic_of(partition) {
            *sums.entry(&topic.name).or_default() += traffic;
        }
    }
    let mut topics: Vec<_> = sums.into_iter().collect();
    topics.sort_by_key(|(_, traffic)| Reverse(load(*traffic)));
    topics
}

fn load(traffic: Traffic) -> u64 {
    let Traffic { bytes_in, records_in, bytes_out, requests } = traffic;
    Rates { bytes_in, records_in, bytes_out, requests }.load(1)
}

fn busiest_first(
    rates: impl IntoIterator<Item = (PartitionId, Traffic)>,
) -> Vec<(PartitionId, Traffic)> {
    let mut partitions: Vec<(PartitionId, Traffic)> = rates.into_iter().collect();
    partitions.sort_by_key(|(_, rates)| Reverse(load(*rates)));
    partitions.truncate(PARTITIONS_MAX);
    partitions
}

/// The sum of all brokers' reports about a lane. The leader's report alone is not enough, because followers serve
/// readers too, and the lane may have just changed its leader.
pub(super) fn sum_of<'a>(
    lane: LaneId,
    reports: impl Iterator<Item = &'a BrokerReport>,
) -> BusyLane {
    let mut rates = Traffic::default();
    let mut partitions: BTreeMap<PartitionId, Traffic> = BTreeMap::new();
    for part in reports.flat_map(|report| &report.busy_lanes).filter(|part| part.lane == lane) {
        rates += part.rates;
        for &(partition, traffic) in &part.partitions {
            *partitions.entry(partition).or_default() += traffic;
        }
    }
    BusyLane { lane, rates, partitions: busiest_first(partitions) }
}

/// A lane's leader, and the lane's shard there.
type Core = (BrokerId, ShardId);

fn core_of(facts: &ClusterFacts, lane: LaneId) -> Option<Core> {
    let record = facts.view.lane(lane)?;
    let leader = record.leader_id().unwrap_or(record.preferred_leader());
    let layout = facts.view.broker(leader).unwrap_or(&facts.own_record).layout();
    Some((leader, facts.view.lane_shard(lane, layout)))
}

/// Describes the busiest of the cores that have two hot partitions and more than 1.5 times the average load.
pub(super) fn remark(facts: &ClusterFacts, reports: &[&BrokerReport]) -> Option<String> {
    let state = facts.view.state();
    let lanes = || reports.iter().flat_map(|report| &report.busy_lanes);
    let mut loads: BTreeMap<Core, u128> = BTreeMap::new();
    for (core, lane) in lanes().filter_map(|lane| Some((core_of(facts, lane.lane)?, lane))) {
        *loads.entry(core).or_default() += u128::from(load(lane.rates));
    }
    let total: u128 = loads.values().sum();
    let cores: usize = reports.iter().map(|report| report.busy_percent.len()).sum();

    let mut heavy: Vec<(Core, u128)> = loads.clone().into_iter().collect();
    heavy.retain(|(_, load)| 2 * load * cores as u128 > 3 * total);
    heavy.sort_by_key(|(_, load)| Reverse(*load));

    heavy.into_iter().find_map(|(core, core_load)| {
        let own = lanes().map(|lane| lane.lane).filter(|lane| core_of(facts, *lane) == Some(core));
        let own = BTreeSet::from_iter(own).into_iter();
        let partitions = busiest_first(own.flat_map(|lane| sum_of(lane, reports.iter().copied()).partitions));
        let [(first, first_rates), (second, second_rates), ..] = partitions[..] else { return None };
        // If nearly all of a core's load comes from one partition, that partition would be just as hot on any other.
        if core_load <= u128::from(load(first_rates)) * 5 / 4 || load(second_rates) <= LOAD_NOISE {
            return None;
        }

        // The rates are a few seconds old, so one of the two may have moved since, or be moving now.
        let describe = |partition| {
            let topic = state.topic_of(partition)?;
            let lane = topic.assignment(partition)?.lane;
            let name = format!("{}/{}", topic.name, topic.index_of(partition)?);
            let is_moving = state.moves().started_for(partition).is_some();
            (core_of(facts, lane) == Some(core) && !is_moving).then_some((name, lane))
        };
        let ((first_name, lane), (second_name, second_lane)) = (describe(first)?, describe(second)?);
        let shared = if lane == second_lane { format!("lane {lane}") } else { "a core".into() };
        let advice = [second, first].into_iter().find_map(|id| move_to_idle_core(facts, &loads, id));
        Some(format!(
            "the hot partitions {first_name} and {second_name} share {shared}, so one of {cores} cores has {} % of the \
             load; {}",
            100 * core_load / total,
            advice.as_deref().unwrap_or("no idle core has a lane that could take one of them"),
        ))
    })
}

/// The command that moves a partition to the least loaded core of its pool, if that has less than half the load.
fn move_to_idle_core(
    facts: &ClusterFacts,
    loads: &BTreeMap<Core, u128>,
    partition: PartitionId,
) -> Option<String> {
    let state = facts.view.state();
    let load_of = |lane| Some(loads.get(&core_of(facts, lane)?).copied().unwrap_or(0));
    let topic = state.topic_of(partition).filter(|topic| !is_internal_name(&topic.name))?;
    let source = state.lane(topic.assignment(partition)?.lane)?;
    let source_load = load_of(source.id)?;

    let is_better = |lane: &&LaneRecord| {
        load_of(lane.id).is_some_and(|load| 2 * load < source_load)
            && lane.replicas.len() >= source.replicas.len()
            && !topic.has_other_lane(partition, lane.id)
    };
    let lanes = state.lanes_for(source.pool()).filter(is_better);
    let best = lanes
        .map(|lane| lane.id)
        .min_by_key(|lane| (load_of(*lane), state.partition_count_of(*lane)));

    // If the partition has been in all lanes of the idle cores, the move can add a lane.
    let shard_of = |lane| facts.view.lane_shard(lane, facts.own_record.layout());
    let has_used_lanes = topic.lanes_of(partition).count() > 1 && source.pool().is_none();
    let new =
        addable_lanes(state).find(|lane| has_used_lanes && shard_of(*lane) != shard_of(source.id));
    let target = best.or(new)?;
    let (name, number) = (&topic.name, topic.index_of(partition)?);
    Some(format!(
        "separate them with {command}",
        command =
            command!("corelog topic move {} --partition {} --to-lane {}", name, number, target)
    ))
}
