//! The console's list of topics, with sizes and rates of the whole cluster, and the partitions of one topic.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::engine::PartitionOffsets;
use corelog::{Admin, Position};
use corelog_admin::units;
use corelog_controller::ConfigKey;
use corelog_controller::topic::{Topic, is_internal_name};
use corelog_protocol::ids::TopicId;
use corelog_replica::Traffic;
use serde_json::{Value, json};

use super::actions::{self, Target};
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Request};
use super::viewer::Viewer;
use super::{Site, overview};

/// A topic's page lists these configs also if they have their defaults.
const MAIN_CONFIGS: [&str; 5] = [
    "cleanup.policy",
    "retention.ms",
    "retention.bytes",
    "max.message.bytes",
    "message.timestamp.type",
];

pub fn list(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let (usage, view, filter) = (Usage::load(site, viewer)?, site.view()?, request.text("filter"));
    let mut topics: Vec<_> = view.state().topics().values().collect();
    topics.retain(|topic| {
        !is_internal_name(&topic.name)
            && topic.name.contains(filter)
            && viewer.rights().on_topic(Describe, &topic.name)
    });
    topics.sort_unstable_by_key(|&topic| &topic.name);
    match request.text("sort") {
        "size" => topics.sort_by_cached_key(|topic| Reverse(usage.size(topic))),
        "rate" => topics
            .sort_by_cached_key(|topic| Reverse(usage.rates(topic).map(|rates| rates.bytes_in))),
        _ => {}
    }
    Ok(json!({
        "total": topics.len(), "rows": request.page(&topics)?.iter().map(|topic| usage.topic_json(topic)).collect::<Value>(),
        "has_quorum": site.has_quorum()?, "actions": actions::allowed(site, viewer, Target::Topics),
    }))
}

pub fn topic(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let (name, rights) = (request.text("topic"), viewer.rights());
    rights.require(Describe, ResourceKind::Topic, name)?;
    let topic = site.topic(name)?;
    let mut answer = Usage::load(site, viewer)?.topic_json(&topic);
    answer["has_quorum"] = json!(site.has_quorum()?);
    let configs = ConfigKey::all()
        .filter(|key| MAIN_CONFIGS.contains(&key.name()) || topic.configs.get(*key).is_some());
    let config = |key: ConfigKey| json!({ "name": key.name(), "value": topic.configs.value(key), "default": key.default_value() });
    answer["configs"] = configs.map(config).collect();
    answer["actions"] = json!(actions::allowed(site, viewer, Target::Topic(name)));
    Ok(answer)
}

/// A page of a topic's partitions. Leaders and offsets are null if they are unknown.
pub fn partitions(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let name = request.text("topic");
    viewer.rights().require(Describe, ResourceKind::Topic, name)?;
    let (view, topic, has_quorum) = (site.view()?, site.topic(name)?, site.has_quorum()?);
    let all: Vec<_> = (0..).zip(topic.partitions()).collect();
    let page = request.page(&all)?;
    let first = page.first().map_or(0, |(index, _)| *index);
    let offsets = match has_quorum {
        true => partition_offsets(
            &site.clients.open_for(viewer)?.admin,
            &topic,
            first..first + page.len() as u32,
            Position::End,
        ),
        false => Vec::new(),
    };
    let inventories = Arc::clone(&site.monitor.results()?.reporter.inventories);
    let sees_usage = viewer.require_cluster().is_ok();
    let rows = page.iter().enumerate().map(|(row, (index, (id, assignment)))| {
        let (lane, offsets) = (view.lane(assignment.lane), offsets.get(row).copied().flatten());
        let replicas = lane.into_iter().flat_map(|lane| lane.replicas.iter()).map(|replica| replica.broker.0);
        let is_here = lane.is_some_and(|lane| lane.replica(view.me()).is_some());
        let live = inventories.iter().flat_map(|inventory| &inventory.partitions).filter(|(other, _)| other == id);
        json!({
            "partition": index, "lane": assignment.lane.0, "replicas": replicas.collect::<Value>(),
            "leader": lane.and_then(|lane| lane.leader_id()).filter(|_| has_quorum).map(|leader| leader.0),
            "start": offsets.map(|offsets| offsets.log_start.0), "end": offsets.map(|offsets| offsets.committed_end.0),
            "bytes": (is_here && sees_usage).then(|| live.map(|(_, bytes)| bytes).sum::<u64>()),
        })
    });
    Ok(json!({ "total": all.len(), "rows": rows.collect::<Value>(), "has_quorum": has_quorum }))
}

/// Looks up the offsets of partitions, for a limited time. `None`: no answer.
pub fn partition_offsets(
    admin: &Admin,
    topic: &Topic,
    partitions: Range<u32>,
    at: Position,
) -> Vec<Option<PartitionOffsets>> {
    let (begun, mut failed_lanes) = (Instant::now(), BTreeSet::new());
    let look_up = |index: u32| {
        // A lane without a leader costs one timeout, and not one for each of its partitions.
        let lane = topic.assignments.get(index as usize)?.lane;
        if failed_lanes.contains(&lane) || begun.elapsed() > LIST_TIME_MAX {
            return None;
        }
        admin.offsets(&topic.name, index, at).inspect_err(|_| _ = failed_lanes.insert(lane)).ok()
    };
    partitions.map(look_up).collect()
}

/// Sizes and rates of all topics. `None`: unknown, or the viewer may not see reports about the cluster.
#[derive(Default)]
struct Usage {
    sizes: Option<Arc<BTreeMap<TopicId, u64>>>,
    rates: Option<BTreeMap<TopicId, Traffic>>,
}

impl Usage {
    fn load(site: &Arc<Site>, viewer: &Viewer) -> Result<Self, HttpError> {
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

    fn topic_json(&self, topic: &Topic) -> Value {
        let settings = topic.settings;
        json!({
            "name": topic.name, "partitions": settings.partitions, "bytes": self.size(topic),
            "rates": self.rates(topic).map(overview::rates), "policy": settings.cleanup.policy.name(),
            "retention": units::age(settings.retention_ms), "retention_bytes": units::bytes(settings.retention_bytes),
        })
    }
}

/// Adds up the replicas on all brokers that answer. `None` if none does.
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
