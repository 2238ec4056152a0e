//! The console's topic list, with cluster-wide sizes and rates, and the partition list of a topic.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::{Admin, BrokerId, PartitionPlace, Position, ShardId, TopicSettings};
use corelog_admin::topic::{self, OffsetLookup, Partition};
use corelog_admin::{results, units};
use corelog_controller::topic::{Topic, is_internal_name};
use corelog_controller::{ConfigKey, View};
use corelog_protocol::ids::TopicId;
use corelog_replica::Traffic;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Site;
use super::actions::{self, Actions, Target};
use super::api::Page;
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Result};
use super::overview::Rates;
use super::viewer::Viewer;

/// A topic's page lists these configs even if they have their default values.
const MAIN_CONFIGS: [&str; 5] = [
    "cleanup.policy",
    "retention.ms",
    "retention.bytes",
    "max.message.bytes",
    "message.timestamp.type",
];

results! {
    struct TopicRow(topic: &Topic, view: &View, usage: &Usage) {
        #[serde(flatten)]
        topic: topic::Topic = settings_of(topic, view),
        /// Size summed over all reachable replicas, excluding deleted records. Null if unknown or hidden.
        live_bytes: Option<u64> = usage.size(topic),
        rates: Option<Rates> = usage.rates(topic).map(Rates::of),
        /// `retention_ms`, formatted the way it would be entered.
        retention_text: String = units::age(topic.settings.retention_ms),
        retention_bytes_text: String = topic.settings.retention_bytes.map_or("unlimited".into(), units::bytes),
    }

    struct TopicsView(page: Page<TopicRow>, has_quorum: bool, actions: Actions) {
        #[serde(flatten)]
        page: Page<TopicRow>,
        has_quorum: bool,
        /// The changes that the user may make.
        actions: Actions,
    }

    struct TopicView(site: &Site, topic: &Topic, row: TopicRow, has_quorum: bool, actions: Actions) {
        #[serde(flatten)]
        row: TopicRow,
        /// The default values of the main configs, and of all configs that are set.
        config_defaults: BTreeMap<&'static str, String> = ConfigKey::all()
            .filter(|key| MAIN_CONFIGS.contains(&key.name()) || topic.configs.get(*key).is_some())
            .map(|key| (key.name(), default_of(site, key)))
            .collect(),
        has_quorum: bool,
        /// The changes that the user may make.
        actions: Actions,
    }

    struct PartitionRow(partition: Partition, live_bytes: Option<u64>) {
        #[serde(flatten)]
        partition: Partition,
        /// Size of the replica on this broker.
        live_bytes: Option<u64>,
    }

    struct PartitionsView(page: Page<PartitionRow>, has_quorum: bool) {
        #[serde(flatten)]
        page: Page<PartitionRow>,
        has_quorum: bool,
    }
}

/// Describes a topic from this broker's metadata, which needs no quorum.
fn settings_of(topic: &Topic, view: &View) -> topic::Topic {
    let lane = topic.assignments.first().and_then(|assignment| view.lane(assignment.lane));
    let settings = TopicSettings {
        partitions: topic.settings.partitions,
        replicas: lane.map_or(1, |lane| lane.replicas.len() as u8),
        retention_ms: topic.settings.retention_ms,
        retention_bytes: topic.settings.retention_bytes,
        cleanup: topic.settings.cleanup,
    };
    let configs = topic.configs.iter().map(|(key, value)| (key.name().into(), value.into()));
    topic::Topic::of(topic.id, &topic.name, settings, configs.collect(), view.state().owns_bucket())
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TopicsQuery {
    filter: String,
    skip: usize,
    /// `size` or `rate`. Sorts by name by default.
    sort: String,
}

pub fn list(
    site: &Arc<Site>,
    viewer: &Viewer,
    TopicsQuery { filter, skip, sort }: TopicsQuery,
) -> Result<TopicsView> {
    let usage = Usage::load(site, viewer)?;
    let view = site.view()?;
    let mut topics: Vec<_> = view.state().topics().values().collect();
    topics.retain(|topic| {
        !is_internal_name(&topic.name)
            && topic.name.contains(&filter)
            && viewer.rights().on_topic(Describe, &topic.name)
    });
    topics.sort_unstable_by_key(|&topic| &topic.name);
    match sort.as_str() {
        "size" => topics.sort_by_cached_key(|topic| Reverse(usage.size(topic))),
        "rate" => topics
            .sort_by_cached_key(|topic| Reverse(usage.rates(topic).map(|rates| rates.bytes_in))),
        _ => {}
    }

    let page = Page::of(&topics, skip, |topic| TopicRow::of(topic, &view, &usage));
    Ok(TopicsView::of(page, site.has_quorum()?, actions::allowed(site, viewer, Target::Topics)))
}

// Unlike an operation's input, this struct accepts unknown fields, because the console sends all parameters of the
// current page.
#[derive(Deserialize, JsonSchema)]
pub struct TopicQuery {
    /// Name of the topic.
    topic: String,
}

fn default_of(site: &Site, key: ConfigKey) -> String {
    match (key, site.default_message_bytes_max) {
        (ConfigKey::MAX_MESSAGE_BYTES, Some(bytes)) => bytes.to_string(),
        _ => key.default_value().into(),
    }
}

pub fn topic(site: &Arc<Site>, viewer: &Viewer, query: TopicQuery) -> Result<TopicView> {
    viewer.rights().require(Describe, ResourceKind::Topic, &query.topic)?;
    let topic = site.topic(&query.topic)?;
    let row = TopicRow::of(&topic, &*site.view()?, &Usage::load(site, viewer)?);
    let actions = actions::allowed(site, viewer, Target::Topic(&query.topic));
    Ok(TopicView::of(site, &topic, row, site.has_quorum()?, actions))
}

#[derive(Deserialize, JsonSchema)]
pub struct PartitionsQuery {
    topic: String,
    #[serde(default)]
    skip: usize,
}

/// A page of a topic's partitions. Leaders and offsets are null if they are unknown.
pub fn partitions(
    site: &Arc<Site>,
    viewer: &Viewer,
    query: PartitionsQuery,
) -> Result<PartitionsView> {
    viewer.rights().require(Describe, ResourceKind::Topic, &query.topic)?;
    let topic = site.topic(&query.topic)?;
    let view = site.view()?;
    let has_quorum = site.has_quorum()?;
    let session = site.clients.open_for(viewer)?;
    let mut lookup = OffsetLookup::new(&session, &query.topic, LIST_TIME_MAX);
    let inventories = Arc::clone(&site.monitor.results()?.reporter.inventories);

    let all = (0..)
        .zip(topic.partitions())
        .filter_map(|(number, (id, assignment))| Some((number, id, view.lane(assignment.lane)?)));
    let page = Page::of(&all.collect::<Vec<_>>(), query.skip, |&(number, id, lane)| {
        let broker = lane.leader_id().filter(|_| has_quorum).unwrap_or(BrokerId(0));
        let shard = view.shard_on(lane.id, broker).unwrap_or(ShardId(0));
        let place =
            PartitionPlace { partition: id, lane: lane.id, broker, shard, epoch: lane.epoch };
        let bounds = match has_quorum {
            true => lookup.ask(number, &place, Position::End),
            false => Err(HttpError::NoQuorum.to_string()),
        };
        let replicas = lane.replicas.iter().map(|replica| replica.broker.0).collect();

        let has_size = lane.replica(view.me()).is_some() && viewer.require_cluster().is_ok();
        let live = inventories
            .iter()
            .flat_map(|inventory| &inventory.partitions)
            .filter(|(other, _)| *other == id);
        let live_bytes = has_size.then(|| live.map(|(_, bytes)| bytes).sum());
        PartitionRow::of(Partition::of(number, &place, replicas, bounds), live_bytes)
    });
    Ok(PartitionsView::of(page, has_quorum))
}

/// Sizes and rates of all topics. A value is `None` if it is unknown, or if the viewer may not see cluster reports.
#[derive(Default)]
pub struct Usage {
    sizes: Option<Arc<BTreeMap<TopicId, u64>>>,
    rates: Option<BTreeMap<TopicId, Traffic>>,
}

impl Usage {
    fn load(site: &Arc<Site>, viewer: &Viewer) -> Result<Self> {
        if viewer.require_cluster().is_err() {
            return Ok(Self::default());
        }
        let shared = Arc::clone(site);
        let sizes = site.topic_bytes.get(move || live_bytes(&shared));
        let results = site.monitor.results()?;
        let mut rates: BTreeMap<TopicId, Traffic> = BTreeMap::new();
        let reports =
            results.evaluator.brokers.values().filter_map(|broker| broker.current_report());
        for &(id, traffic) in reports.flat_map(|report| &report.topic_rates) {
            *rates.entry(id).or_default() += traffic;
        }
        Ok(Self { sizes, rates: Some(rates) })
    }

    fn size(&self, topic: &Topic) -> Option<u64> {
        Some(self.sizes.as_ref()?.get(&topic.id).copied().unwrap_or(0))
    }

    fn rates(&self, topic: &Topic) -> Option<Traffic> {
        Some(self.rates.as_ref()?.get(&topic.id).copied().unwrap_or_default())
    }
}

/// Sums the replica sizes on all brokers that respond. Returns `None` if none does.
fn live_bytes(site: &Site) -> Option<BTreeMap<TopicId, u64>> {
    let mut sums = None;
    for (_, spaces) in site.ask_brokers(Admin::topic_space).ok()? {
        let Ok(spaces) = spaces else { continue };
        let sums = sums.get_or_insert_with(BTreeMap::new);
        for space in spaces {
            *sums.entry(space.topic).or_default() += space.live;
        }
    }
    sums
}
