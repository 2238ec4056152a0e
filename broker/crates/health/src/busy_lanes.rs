//! Finds each lane's busiest partitions, and builds the remark about hot partitions that share a lane.
//!
//! A partition never leaves its lane, and each lane is led by a single core, so no amount of balancing can separate two
//! hot partitions in the same lane.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog_base::codec::fields;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::LOAD_NOISE;
use corelog_controller::State;
use corelog_protocol::ids::{LaneId, PartitionId};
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

/// Describes the busiest of the lanes that have two hot partitions and carry more than 1.5 times the average load per
/// core.
pub(super) fn remark(state: &State, reports: &[&BrokerReport]) -> Option<String> {
    let mut loads: BTreeMap<LaneId, u128> = BTreeMap::new();
    for part in reports.iter().flat_map(|report| &report.busy_lanes) {
        *loads.entry(part.lane).or_default() += u128::from(load(part.rates));
    }
    let total: u128 = loads.values().sum();
    let cores: usize = reports.iter().map(|report| report.busy_percent.len()).sum();

    let mut heavy: Vec<(LaneId, u128)> = loads.into_iter().collect();
    heavy.retain(|(_, load)| 2 * load * cores as u128 > 3 * total);
    heavy.sort_by_key(|(_, load)| Reverse(*load));

    heavy.into_iter().find_map(|(lane, lane_load)| {
        let partitions = sum_of(lane, reports.iter().copied()).partitions;
        let [(first, first_rates), (second, second_rates), ..] = partitions[..] else { return None };
        // If nearly all of a lane's load comes from one partition, that partition would be just as hot in any other
        // lane.
        let is_shared = lane_load > u128::from(load(first_rates)) * 5 / 4;
        let name = |partition| {
            let topic = state.topic_of(partition)?;
            let index = topic.partitions().position(|(id, _)| id == partition)?;
            Some(format!("{}/{index}", topic.name))
        };
        let (first, second) = (name(first)?, name(second)?);
        (is_shared && load(second_rates) > LOAD_NOISE).then(|| {
            let percent = 100 * lane_load / total;
            format!(
                "the hot partitions {first} and {second} share lane {lane}, so one of {cores} cores has \
                 {percent} % of the load; partitions stay in their lanes, and new ones go to the emptiest"
            )
        })
    })
}
