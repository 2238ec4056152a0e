//! Exports replica lag, and the traffic and size of each topic, partition and lane.
//!
//! At most `admin.series_max` items of each kind are exported: those with the most bytes transferred and stored. That
//! order changes slowly, so the series are stable.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use corelog_controller::view::View;
use corelog_driver::monitor::Results;
use corelog_health::observation::{Follower, Inventory};
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_replica::Traffic;

use super::exposition::Exposition;
use super::families::{self, Family};

/// A copy of the monitor's figures.
pub struct Usage {
    view: Arc<View>,
    partitions: BTreeMap<PartitionId, Traffic>,
    lanes: BTreeMap<LaneId, Traffic>,
    followers: Vec<Follower>,
    inventories: Arc<[Inventory]>,
}

#[derive(Clone, Copy, Default)]
struct Used {
    traffic: Traffic,
    stored_bytes: u64,
}

/// The metric families for one kind of subject, such as topics.
struct Kind {
    /// The metric families, in the order of [`COLUMNS`].
    columns: [Family; 4],
    omitted: Family,
}

const COLUMNS: [fn(&Used) -> u64; 4] = [
    |used| used.traffic.records_in,
    |used| used.traffic.bytes_in,
    |used| used.traffic.bytes_out,
    |used| used.stored_bytes,
];

const TOPICS: Kind = Kind {
    columns: [
        families::TOPIC_PRODUCED_RECORDS_TOTAL,
        families::TOPIC_PRODUCED_BYTES_TOTAL,
        families::TOPIC_FETCHED_BYTES_TOTAL,
        families::TOPIC_STORED_BYTES,
    ],
    omitted: families::TOPICS_OMITTED,
};

const PARTITIONS: Kind = Kind {
    columns: [
        families::PARTITION_PRODUCED_RECORDS_TOTAL,
        families::PARTITION_PRODUCED_BYTES_TOTAL,
        families::PARTITION_FETCHED_BYTES_TOTAL,
        families::PARTITION_STORED_BYTES,
    ],
    omitted: families::PARTITIONS_OMITTED,
};

const LANES: Kind = Kind {
    columns: [
        families::LANE_PRODUCED_RECORDS_TOTAL,
        families::LANE_PRODUCED_BYTES_TOTAL,
        families::LANE_FETCHED_BYTES_TOTAL,
        families::LANE_STORED_BYTES,
    ],
    omitted: families::LANES_OMITTED,
};

impl Usage {
    pub fn copy(results: &Results) -> Self {
        let reporter = &results.reporter;
        Self {
            view: Arc::clone(&results.view),
            partitions: reporter.partitions.clone(),
            lanes: reporter.lanes.clone(),
            followers: reporter.followers.clone(),
            inventories: Arc::clone(&reporter.inventories),
        }
    }

    pub fn write(&self, page: &mut Exposition, count_max: usize) {
        let mut by_id = with_traffic(&self.partitions);
        for &(id, bytes) in self.inventories.iter().flat_map(|it| &it.partitions) {
            by_id.entry(id).or_default().stored_bytes += bytes;
        }
        let mut topics: BTreeMap<&str, Used> = BTreeMap::new();
        let mut partitions = BTreeMap::new();
        let mut lanes = with_traffic(&self.lanes);
        for (id, used) in by_id {
            let Some(topic) = self.view.state().topic_of(id) else { continue };
            let (Some(index), Some(assignment)) = (topic.index_of(id), topic.assignment(id)) else {
                continue;
            };
            let sum = topics.entry(&topic.name).or_default();
            sum.traffic += used.traffic;
            sum.stored_bytes += used.stored_bytes;
            partitions.insert((&topic.name, index), used);
            lanes.entry(assignment.lane).or_default().stored_bytes += used.stored_bytes;
        }
        write_kind(page, &TOPICS, topics, count_max, |name| [("topic", name)]);
        write_kind(page, &PARTITIONS, partitions, count_max, |(name, index)| {
            [("topic", name), ("partition", index)]
        });
        write_kind(page, &LANES, lanes, count_max, |lane| [("lane", &lane.0)]);
        self.write_replica_lags(page, count_max);
    }

    /// Exports the replicas that are furthest behind.
    fn write_replica_lags(&self, page: &mut Exposition, count_max: usize) {
        let lag =
            |replica: &Follower| Some(replica.leader_end.0.saturating_sub(replica.durable_end?.0));
        let mut lags: Vec<_> =
            self.followers.iter().filter_map(|replica| Some((replica, lag(replica)?))).collect();
        lags.sort_by_key(|(_, entries)| Reverse(*entries));
        page.omitted(families::REPLICAS_OMITTED, lags.len(), count_max);
        page.family(families::REPLICA_LAG_ENTRIES);
        for (replica, entries) in lags.into_iter().take(count_max) {
            page.sample(&[("lane", &replica.lane.0), ("broker", &replica.broker)], entries);
        }
    }
}

fn with_traffic<K: Ord + Copy>(traffic: &BTreeMap<K, Traffic>) -> BTreeMap<K, Used> {
    traffic.iter().map(|(&key, &traffic)| (key, Used { traffic, stored_bytes: 0 })).collect()
}

/// Writes the families of one kind of subject, such as topics.
fn write_kind<K, const N: usize>(
    page: &mut Exposition,
    kind: &Kind,
    subjects: BTreeMap<K, Used>,
    count_max: usize,
    labels: impl Fn(&K) -> [(&'static str, &dyn Display); N],
) {
    let mut subjects: Vec<_> = subjects.into_iter().collect();
    subjects.sort_by_key(|(_, used)| {
        Reverse(used.traffic.bytes_in + used.traffic.bytes_out + used.stored_bytes)
    });
    page.omitted(kind.omitted, subjects.len(), count_max);
    for (family, value) in kind.columns.into_iter().zip(COLUMNS) {
        page.family(family);
        for (key, used) in subjects.iter().take(count_max) {
            page.sample(&labels(key), value(used));
        }
    }
}
