//! The console's data on health, brokers, lanes and tiered storage. Works without a quorum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use corelog::access::Operation::Describe;
use corelog::bucket::BucketStatusReply;
use corelog::cluster::LaneStatus;
use corelog::{BrokerId, LaneId, ShardId};
use corelog_admin::bucket::Bucket;
use corelog_admin::cluster::{Health, Lane};
use corelog_admin::place::wall_ms;
use corelog_admin::{ErrorKind, results};
use corelog_base::io::time::Wall;
use corelog_controller::View;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_driver::monitor::Results;
use corelog_health::Change;
use corelog_health::busy_lanes::busiest_topics;
use corelog_health::report::{BrokerReport, Disk};
use corelog_protocol::message::{GROUPS_TOPIC, TRANSACTIONS_TOPIC};
use corelog_replica::Traffic;

use super::Site;
use super::api::{ListQuery, NoQuery, Page};
use super::http::Result;
use super::viewer::Viewer;

/// Maximum number of topics that the brokers page lists per shard.
const SHARD_TOPICS_MAX: usize = 3;

results! {
    /// Traffic rates per second.
    struct Rates(traffic: Traffic) {
        records_in: u64 = traffic.records_in,
        bytes_in: u64 = traffic.bytes_in,
        bytes_out: u64 = traffic.bytes_out,
    }

    struct HealthChange(time_ms: i64, state: &'static str, summary: &str) {
        time_ms: i64,
        /// The severity of a new problem, or `ended`.
        state: &'static str,
        summary: String = summary.into(),
    }

    struct HealthView(results: &Results, silent: &[BrokerId], traffic: Traffic, topics: usize) {
        #[serde(flatten)]
        health: Health = Health::of(&results.health, silent),
        headline: String = results.health.headline(),
        changes: Vec<HealthChange> = results.changes.iter().map(change).collect(),
        brokers: usize = results.evaluator.brokers.len(),
        reachable: usize = results.evaluator.brokers.len() - silent.len(),
        rates: Rates = Rates::of(traffic),
        topics: usize,
    }

    struct DiskRow(disk: &Disk) {
        path: Box<str> = disk.path.clone(),
        used_bytes: u64 = disk.used_bytes,
        free_bytes: u64 = disk.free_bytes,
        seconds_until_full: Option<u64> = disk.seconds_until_full,
    }

    struct LaneRow(lane: &LaneStatus, state: &'static str, shard: Option<u16>, partitions: u64) {
        #[serde(flatten)]
        lane: Lane = Lane::of(lane),
        state: &'static str,
        /// The leader's shard.
        shard: Option<u16>,
        partitions: u64,
        bytes: Option<u64> = lane.bytes(),
    }


    struct ShardUse(pool: Option<String>, topics: Vec<String>) {
        pool: Option<String>,
        /// The busiest topics of the last few seconds, excluding those that the user may not describe.
        topics: Vec<String>,
    }

    struct BusyPartition(topic: &str, partition: usize, traffic: Traffic) {
        topic: String = topic.into(),
        partition: usize,
        rates: Rates = Rates::of(traffic),
    }

    struct LaneView(traffic: Traffic, partitions: u32, busiest: Vec<BusyPartition>) {
        rates: Rates = Rates::of(traffic),
        partitions: u32,
        /// The busiest partitions of the last few seconds, excluding topics that the user may not describe.
        busiest: Vec<BusyPartition>,
    }

    struct LanesView(page: Page<LaneRow>, has_quorum: bool) {
        #[serde(flatten)]
        page: Page<LaneRow>,
        has_quorum: bool,
    }
}

#[derive(serde::Serialize, schemars::JsonSchema)]
pub struct BrokerRow {
    id: u32,
    address: Option<SocketAddr>,
    rack: Option<String>,
    kafka: Option<String>,
    state: &'static str,
    version: Option<Box<str>>,
    io_backend: Option<Box<str>>,
    /// The lanes that this broker leads. Null if there is no quorum, because the metadata would still list failed
    /// brokers as leaders.
    leads: Option<Vec<u32>>,
    replicas: usize,
    rates: Option<Rates>,
    disks: Vec<DiskRow>,
    shards: usize,
    /// The usage of each shard, in shard order.
    shard_uses: Vec<ShardUse>,
    /// The utilization of each shard in percent, for each of the last few seconds.
    busy: Vec<Option<Vec<u8>>>,
}

pub fn change((time_ms, change): &(i64, Change)) -> HealthChange {
    match change {
        Change::Began(finding) => {
            HealthChange::of(*time_ms, finding.severity.name(), &finding.summary)
        }
        Change::Ended(finding) => HealthChange::of(*time_ms, "ended", &finding.summary),
    }
}

pub fn health(site: &Arc<Site>, viewer: &Viewer, _: NoQuery) -> Result<HealthView> {
    viewer.require_reports()?;
    let results = site.monitor.results()?;
    let mut traffic = Traffic::default();
    let mut silent = Vec::new();
    for (&id, broker) in &results.evaluator.brokers {
        match broker.current_report() {
            Some(report) => traffic += report.rates,
            None => silent.push(id),
        }
    }

    let internal = [GROUPS_TOPIC, TRANSACTIONS_TOPIC, AUDIT_TOPIC]
        .iter()
        .filter_map(|name| results.view.topic(name));
    let topics = results.view.state().topics().size() - internal.count();
    Ok(HealthView::of(&results, &silent, traffic, topics))
}

pub fn bucket_status(results: &Results) -> BucketStatusReply {
    corelog_health::bucket::status(
        results.view.state(),
        results.health.bucket.clone(),
        Wall(wall_ms()),
    )
}

pub fn bucket(site: &Arc<Site>, viewer: &Viewer, _: NoQuery) -> Result<Bucket> {
    viewer.require_reports()?;
    let results = site.monitor.results()?;
    Ok(Bucket::of(&bucket_status(&results)))
}

fn shard_uses(
    view: &View,
    viewer: &Viewer,
    id: BrokerId,
    report: Option<&BrokerReport>,
) -> Vec<ShardUse> {
    let Some(broker) = view.broker_or_single(id) else { return Vec::new() };
    let layout = broker.layout();
    let of_shard = |shard: ShardId| {
        let lanes = report.iter().flat_map(|report| &report.busy_lanes);
        let own = lanes.filter(|busy| view.lane_shard(busy.lane, layout) == shard);
        let mut topics =
            busiest_topics(view.state(), own.flat_map(|busy| busy.partitions.iter().copied()));
        topics.retain(|(name, _)| viewer.rights().on_topic(Describe, name));
        topics.truncate(SHARD_TOPICS_MAX);

        let topics = topics.into_iter().map(|(name, _)| name.to_owned());
        ShardUse::of(layout.pool_of(shard).map(|pool| pool.to_string()), topics.collect())
    };
    (0..broker.shards).map(ShardId).map(of_shard).collect()
}

pub fn brokers(site: &Arc<Site>, viewer: &Viewer, _: NoQuery) -> Result<Vec<BrokerRow>> {
    viewer.require_cluster()?;
    let has_quorum = site.has_quorum()?;
    let results = site.monitor.results()?;
    let state = results.view.state();
    let brokers = results.evaluator.brokers.iter().map(|(&id, broker)| {
        let report = broker.report.as_ref();
        let disks =
            report.iter().flat_map(|report| &report.disks).filter(|disk| !disk.path.is_empty());
        let led = state.lanes().iter().filter(|lane| lane.leader_id() == Some(id));
        BrokerRow {
            id: id.0,
            address: broker.address,
            rack: state.broker(id).map(|record| record.rack.to_string()),
            kafka: results.view.kafka_addresses(id, Default::default()),
            state: match broker.current_report() {
                None => "unreachable",
                Some(_) if state.is_draining(id) => "draining",
                Some(_) if results.evaluator.is_flapping(id) => "flapping",
                Some(_) if results.evaluator.slow_cause(id).is_some() => "slow",
                Some(_) => "up",
            },
            version: report.map(|report| report.activity.version.clone()),
            io_backend: report.map(|report| report.io_backend.clone()),
            leads: has_quorum.then(|| led.map(|lane| lane.id.0).collect()),
            replicas: state.lanes().iter().filter(|lane| lane.replica(id).is_some()).count(),
            rates: broker.current_report().map(|report| Rates::of(report.rates)),
            disks: disks.map(DiskRow::of).collect(),
            shards: report.map_or(0, |report| report.busy_percent.len()),
            shard_uses: shard_uses(&results.view, viewer, id, broker.current_report()),
            busy: results.recent_busy.iter().map(|round| round.get(&id).cloned()).collect(),
        }
    });
    Ok(brokers.collect())
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
pub struct LaneQuery {
    /// Lane number.
    lane: u32,
}

pub fn lane(site: &Arc<Site>, viewer: &Viewer, query: LaneQuery) -> Result<LaneView> {
    viewer.require_cluster()?;
    let id = LaneId(query.lane);
    let view = site.view()?;
    let state = view.state();
    if state.lane(id).is_none() {
        let message = format!("lane {id} does not exist");
        return Err(ErrorKind::NotFound.error(message, "see the list of lanes").into());
    }

    let busy = site.monitor.results()?.evaluator.busy_lane(id);
    let busiest = busy.partitions.iter().filter_map(|&(partition, traffic)| {
        let topic = state.topic_of(partition)?;
        let index = topic.partitions().position(|(id, _)| id == partition)?;
        let is_visible = viewer.rights().on_topic(Describe, &topic.name);
        is_visible.then(|| BusyPartition::of(&topic.name, index, traffic))
    });
    Ok(LaneView::of(busy.rates, state.partition_count_of(id), busiest.collect()))
}

pub fn lanes(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<LanesView> {
    viewer.require_cluster()?;
    let (has_quorum, view) = (site.has_quorum()?, site.view()?);
    let mut lanes = site.clients.open_for(viewer)?.admin.cluster()?.lanes;
    let state = |lane: &LaneStatus| match lane {
        _ if !has_quorum => "unknown",
        LaneStatus { is_serving: false, .. } | LaneStatus { leader: None, .. } => "leaderless",
        _ if !lane.adding.is_empty() || !lane.before.is_empty() => "moving",
        _ if lane.replicas.iter().any(|replica| !replica.is_caught_up) => "degraded",
        _ => "healthy",
    };
    lanes.retain(|lane| lane.lane.0.to_string() == filter || state(lane).contains(&filter));
    let mut partitions = BTreeMap::<LaneId, u64>::new();
    for assignment in view.state().topics().values().flat_map(|topic| &topic.assignments) {
        *partitions.entry(assignment.lane).or_default() += 1;
    }

    let page = Page::of(&lanes, skip, |lane| {
        let lane = if has_quorum {
            lane
        } else {
            &LaneStatus { leader: None, load: None, ..lane.clone() }
        };
        let shard = lane.leader.and_then(|leader| Some(view.shard_on(lane.lane, leader)?.0));
        LaneRow::of(lane, state(lane), shard, partitions.get(&lane.lane).copied().unwrap_or(0))
    });
    Ok(LanesView::of(page, has_quorum))
}
