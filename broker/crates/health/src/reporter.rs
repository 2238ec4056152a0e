//! Combines the observations of a broker's shards into its report, and tracks the traffic per partition and per lane.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{LaneId, PartitionId, ShardId, TopicId};
use corelog_protocol::message::{DirectorySpace, TopicLoad};
use corelog_replica::Traffic;

use super::activity::{Activity, Backlogs};
use super::busy_lanes::LaneMeter;
use super::disk_quotas::PartitionSizes;
use super::follower_lags::FollowerLags;
use super::observation::{ClusterFacts, Follower, Inventory, Observation, Totals};
use super::report::{BrokerReport, Disk, Fault, TOPICS_MAX};
use super::shares::{ResourceUse, Shortages};

/// A short-lived event stays in the report this long, so that a scraper that runs every 15 s sees it.
const RECENT: Nanos = Nanos::from_secs(16);

#[derive(Debug, Default)]
pub struct Reporter {
    /// The traffic since startup of each existing partition. Partitions without traffic are omitted.
    pub partitions: BTreeMap<PartitionId, Traffic>,
    /// Traffic since startup, including that of deleted partitions.
    pub lanes: BTreeMap<LaneId, Traffic>,
    /// The voting replicas of the lanes that this broker leads.
    pub followers: Vec<Follower>,
    /// The latest inventory of each shard.
    pub inventories: Arc<[Inventory]>,
    /// The shared resources of each shard.
    pub resources: Vec<ResourceUse>,
    shortages: Shortages,
    reserve_bytes: u64,
    disks: Vec<Disk>,
    partition_sizes: PartitionSizes,
    /// The topics that have queues and whose first partition this broker leads. A report includes only the start of
    /// this list.
    pub queue_topics: Vec<TopicId>,
    /// The backlogs of groups and queues. The admin port's sampler supplies them, because computing them requires
    /// client requests.
    pub backlogs: Backlogs,
    /// Time and totals of the previous report.
    previous: (Monotonic, Vec<Totals>),
    view_version: u64,
    /// When each short-lived event will be dropped from the report.
    recent: BTreeMap<Fault, Monotonic>,
    follower_lags: FollowerLags,
    lane_meter: LaneMeter,
}

impl Reporter {
    pub fn new(reserve_bytes: u64) -> Self {
        Self { reserve_bytes, ..Self::default() }
    }

    /// Builds this broker's report. `shards` must be in shard order, and must include inventories on the first call.
    pub fn report(&mut self, facts: &ClusterFacts, mut shards: Vec<Observation>) -> BrokerReport {
        let now = facts.now.monotonic;
        let led_bytes = self.partition_sizes.measure(facts, &shards);
        if let Some(all) = shards.iter_mut().map(|shard| shard.inventory.take()).collect() {
            self.on_inventories(facts, all);
        }

        self.follower_lags.update(now, shards.iter().flat_map(|shard| &shard.followers));

        let totals = shards.iter().map(|shard| shard.totals.clone()).collect();
        let (then, before) = std::mem::replace(&mut self.previous, (now, totals));
        let mut report = BrokerReport {
            wall_ms: facts.now.wall.0 as u64,
            membership: facts.membership,
            healing: facts.healing,
            disks: self.disks.clone(),
            led_bytes,
            queue_topics: self.queue_topics.iter().copied().take(TOPICS_MAX).collect(),
            faults: self.follower_lags.faults(now),
            out_of_sync: self.follower_lags.out_of_sync(now),
            activity: Activity {
                version: env!("CARGO_PKG_VERSION").into(),
                backlogs: self.backlogs.clone(),
                ..Activity::default()
            },
            ..BrokerReport::default()
        };
        self.followers = shards.iter().flat_map(|shard| &shard.followers).copied().collect();
        self.count_traffic(facts, &shards, now - then, &mut report);

        self.resources = shards.iter().flat_map(|shard| &shard.resources).cloned().collect();
        report.shortages = self.shortages.update(now, &self.resources);

        for (at, shard) in shards.into_iter().enumerate() {
            let is = shard.totals;
            let was = before.get(at).cloned().unwrap_or_default();
            let busy = (is.work.busy_us - was.work.busy_us) * 100
                / (is.work.sampled_us - was.work.sampled_us).max(1);
            report.busy_percent.push(busy.min(100) as u8);
            if is.connections_refused > was.connections_refused {
                self.recent.insert(Fault::RecentlyRefusedConnections, now + RECENT);
            }
            if is.forwarded_produces > was.forwarded_produces
                && let Some(pool) = facts.own_record.layout().pool_of(ShardId(at as u16))
            {
                self.recent.insert(Fault::PoolForwarded { pool }, now + RECENT);
            }
            if is.repairs > was.repairs {
                self.recent.insert(Fault::RecentlyRepaired, now + RECENT);
            }
            report.activity.shards.push(is.work);
            report.activity.slowest.extend(shard.slowest);
            report.served.extend(shard.served);
            report.faults.extend(shard.faults);
            if let Some(part) = shard.bucket {
                report.bucket.get_or_insert_default().add(part);
            }
        }

        report.activity.slowest.sort_by_key(|request| Reverse(request.total_us));
        self.recent.retain(|_, until| now < *until);
        report.faults.extend(self.recent.keys().cloned());
        report.faults.extend(
            self.inventories.iter().flat_map(|inventory| &inventory.consumer_faults).cloned(),
        );
        report.truncate();
        report
    }

    /// The busiest topics of each lane on this broker.
    pub fn topic_loads(&self) -> Vec<TopicLoad> {
        self.lane_meter.topic_loads().to_vec()
    }

    fn on_inventories(&mut self, facts: &ClusterFacts, all: Arc<[Inventory]>) {
        let reserve_bytes = self.reserve_bytes;
        let disk =
            |path: &String| Disk { path: path.as_str().into(), reserve_bytes, ..Disk::default() };
        self.disks = facts.directories.iter().map(disk).collect();
        for (at, disk) in self.disks.iter_mut().enumerate() {
            let parts = || all.iter().filter_map(|inventory| inventory.directories.get(at));
            let free = parts().map(|part| part.free).min().unwrap_or(0);
            let mut sum = DirectorySpace { free, ..DirectorySpace::default() };
            parts().for_each(|part| sum.add(*part));
            disk.used_bytes = sum.live + sum.dead + sum.reserved;
            disk.live_bytes = sum.live;
            disk.free_bytes = free;
            disk.seconds_until_full = sum.seconds_until_full().map(|seconds| seconds.max(1));
        }
        let state = facts.view.state();
        let partitions = all.iter().flat_map(|inventory| &inventory.partitions).map(|(id, _)| *id);
        let with_queues = partitions.filter(|id| *id == id.queue_state()).filter_map(|id| {
            let topic = state.topic_of(id.without_queue_state())?;
            let (first, assignment) = topic.partitions().next()?;
            let is_led_here = state.lane(assignment.lane)?.leader_id() == Some(facts.me);
            (first.queue_state() == id && is_led_here).then_some(topic.id)
        });
        self.queue_topics = with_queues.collect();
        if std::mem::replace(&mut self.view_version, state.version()) != state.version() {
            self.partitions.retain(|id, _| state.topic_of(*id).is_some());
        }
        self.inventories = all;
    }

    fn count_traffic(
        &mut self,
        facts: &ClusterFacts,
        shards: &[Observation],
        elapsed: Nanos,
        report: &mut BrokerReport,
    ) {
        let mut new: BTreeMap<TopicId, Traffic> = BTreeMap::new();
        for &(partition, traffic) in shards.iter().flat_map(|shard| &shard.traffic) {
            if let Some(topic) = facts.view.state().topic_of(partition)
                && let Some(assignment) = topic.assignment(partition)
            {
                *new.entry(topic.id).or_default() += traffic;
                *self.partitions.entry(partition).or_default() += traffic;
                *self.lanes.entry(assignment.lane).or_default() += traffic;
                self.lane_meter.add(assignment.lane, partition, traffic);
            }
        }
        report.busy_lanes = self.lane_meter.busiest(facts);
        let mut sum = Traffic::default();
        for (id, traffic) in new {
            sum += traffic;
            report.topic_rates.push((id, traffic.per_second(elapsed)));
        }
        report.rates = sum.per_second(elapsed);
        report.topic_rates.sort_by_key(|(_, rates)| Reverse(rates.bytes_in + rates.bytes_out));
    }
}
