//! Groups with their lag, and queues with their dead letters. Those that are furthest behind come first.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::group::{GroupState, Lag, RankedGroup, kind_name};
use corelog::queue::QueueStatus;
use corelog::{Admin, Error};
use corelog_driver::monitor::Results;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::GROUPS_TOPIC;
use serde::Serialize;
use serde_json::{Value, json};

use super::Site;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

/// A list is left incomplete after this time. In an outage, each of its rows would wait for a timeout.
pub const LIST_TIME_MAX: Duration = Duration::from_secs(5);
const TOPICS_PER_GROUP_MAX: usize = 10;

/// The topics in which a group is furthest behind, and the sum of the rest as "(other)".
pub fn worst_topics(group: &RankedGroup) -> Vec<(&str, Lag)> {
    let mut topics: Vec<_> =
        group.topics.iter().flatten().map(|(name, lag)| (name.as_str(), *lag)).collect();
    topics.sort_by_key(|(_, lag)| Reverse((lag.time.as_secs(), lag.records)));
    let rest = topics.drain(TOPICS_PER_GROUP_MAX.min(topics.len())..);
    let rest = rest.map(|(_, lag)| lag).reduce(Lag::and);
    topics.extend(rest.map(|lag| ("(other)", lag)));
    topics
}

/// Whether the cluster has ever had a group. If not, a question about groups would create their internal topic.
fn has_groups(site: &Site) -> Result<bool, HttpError> {
    Ok(site.monitor.results()?.view.topic(GROUPS_TOPIC).is_some())
}

fn state_name(state: GroupState) -> String {
    format!("{state:?}").to_lowercase()
}

pub fn groups(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    if !has_groups(site)? {
        return Ok(json!({ "total": 0, "rows": [] }));
    }
    let shared = Arc::clone(site);
    let all = site.group_list.get(move || {
        let session = shared.clients.open_as_broker().ok()?;
        session.admin.rank_groups(&session.admin.list_groups().ok()?, LIST_TIME_MAX).ok()
    });
    let all = all.ok_or(HttpError::Pending)?;
    let (rights, filter) = (viewer.rights(), request.text("filter"));
    let found: Vec<_> = all
        .iter()
        .filter(|it| it.group.name.contains(filter) && rights.on_group(Describe, &it.group.name))
        .collect();
    let rows = request.page(&found)?.iter().map(|&ranked| {
        let mut ranked = ranked.clone();
        if let Some(topics) = &mut ranked.topics {
            topics.retain(|topic, _| rights.on_topic(Describe, topic));
        }
        let (group, lag) = (&ranked.group, ranked.lag());
        let topics: Vec<_> = worst_topics(&ranked).into_iter().map(|(name, _)| name).collect();
        json!({
            "name": group.name, "state": state_name(group.state), "members": group.members, "topics": topics,
            "kind": kind_name(&group.protocol_type),
            "lag": lag.map(|lag| lag.records), "lag_seconds": lag.map(|lag| lag.time.as_secs()),
        })
    });
    Ok(json!({ "total": found.len(), "rows": rows.collect::<Value>() }))
}

pub fn group(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let name = request.text("name");
    viewer.rights().require(Describe, ResourceKind::Group, name)?;
    if !has_groups(site)? {
        return Err(HttpError::NotFound);
    }
    let session = site.clients.open_for(viewer)?;
    let (group, lags) = (session.admin.describe_group(name)?, session.admin.group_lag(name)?);
    let members = group.members.iter().map(|it| {
        json!({
            "id": it.id, "instance": it.instance, "assigned": it.assigned, "revoking": it.revoking,
            "client_id": it.client_id, "client_host": it.client_host,
        })
    });
    let rows = request.page(&lags)?.iter().map(|it| {
        let partition = &it.partition;
        json!({
            "topic": partition.topic, "partition": partition.index, "owner": partition.owner,
            "committed": partition.committed.as_ref().map(|it| it.offset.0), "end": it.end.0, "lag": it.lag,
            "lag_seconds": it.lag_time.map(|time| time.as_secs()),
        })
    });
    let lag = lags.iter().map(Lag::from).fold(Lag::default(), Lag::and);
    Ok(json!({
        "state": state_name(group.state), "lag": lag.records, "lag_seconds": lag.time.as_secs(),
        "kind": kind_name(&group.protocol_type),
        "members": members.collect::<Value>(), "total": lags.len(), "rows": rows.collect::<Value>(),
    }))
}

/// The records of a queue by state, over all partitions.
#[derive(Clone, Debug, Serialize)]
pub struct QueueSum {
    pub topic: String,
    pub queue: String,
    /// Never delivered, and not known to be delayed.
    pub waiting: u64,
    pub delayed: u64,
    pub leased: u64,
    pub retrying: u64,
    pub rejecting: u64,
    pub accepted: u64,
    pub rejected: u64,
    pub expired: u64,
    pub canceled: u64,
    /// Time for which the next record has been due. 0 if there is none.
    pub overdue_seconds: u64,
    dead_letter_topic: Option<String>,
}

/// The queues of some topics.
#[derive(Debug, Default)]
pub struct QueueList {
    /// Sorted by the time for which the next record has been due, then by the number of waiting records, descending.
    pub queues: Vec<QueueSum>,
    /// The topics that gave no answer in time.
    pub unknown_topics: Vec<String>,
}

/// Names of those topics that still exist, sorted.
pub fn topic_names<'a>(
    results: &Results,
    ids: impl IntoIterator<Item = &'a TopicId>,
) -> Vec<String> {
    let names = ids
        .into_iter()
        .filter_map(|id| Some(results.view.state().topic_with_id(*id)?.name.to_string()));
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

impl QueueList {
    pub fn load(admin: &Admin, topics: &[String]) -> Self {
        let (mut list, begun) = (Self::default(), Instant::now());
        for topic in topics {
            let describe = || -> Result<Vec<_>, Error> {
                admin
                    .list_queues(topic)?
                    .into_iter()
                    .map(|queue| queue_sum(admin, topic, queue))
                    .collect()
            };
            match (begun.elapsed() < LIST_TIME_MAX).then(describe) {
                Some(Ok(queues)) => list.queues.extend(queues),
                _ => list.unknown_topics.push(topic.clone()),
            }
        }
        list.queues.sort_by_key(|queue| Reverse((queue.overdue_seconds, queue.waiting)));
        list
    }
}

fn queue_sum(admin: &Admin, topic: &str, queue: String) -> Result<QueueSum, Error> {
    let partitions = admin.describe_queue(topic, &queue, 1)?;
    let overdue_ms = partitions.iter().map(|status| status.overdue_ms).max();
    let sum = |count: fn(&QueueStatus) -> u64| partitions.iter().map(count).sum();
    let settings = partitions.first().and_then(|it| it.settings.as_ref());
    Ok(QueueSum {
        topic: topic.into(),
        queue,
        waiting: sum(|it| it.waiting.saturating_sub(it.delayed)),
        delayed: sum(|it| it.delayed),
        leased: sum(|it| it.leased),
        retrying: sum(|it| it.retrying),
        rejecting: sum(|it| it.rejecting),
        accepted: sum(|it| it.accepted),
        rejected: sum(|it| it.rejected),
        expired: sum(|it| it.expired),
        canceled: sum(|it| it.canceled),
        overdue_seconds: overdue_ms.unwrap_or(0) / 1_000,
        dead_letter_topic: settings.map(|it| it.dead_letter_topic.clone()),
    })
}

pub fn queues(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let shared = Arc::clone(site);
    let all = site.queue_list.get(move || {
        let results = shared.monitor.results().ok()?;
        let reports = results.evaluator.brokers.values().filter_map(|it| it.report.as_ref());
        let topics = topic_names(&results, reports.flat_map(|it| &it.queue_topics));
        drop(results);
        Some(QueueList::load(&shared.clients.open_as_broker().ok()?.admin, &topics))
    });
    let (all, filter) = (all.ok_or(HttpError::Pending)?, request.text("filter"));
    let rights = viewer.rights();
    let is_shown = |topic: &str| topic.contains(filter) && rights.on_topic(Describe, topic);
    let found: Vec<_> = all
        .queues
        .iter()
        .filter(|it| is_shown(&it.topic) && rights.on_group(Describe, &it.queue))
        .collect();
    let unknown: Vec<_> = all.unknown_topics.iter().filter(|it| is_shown(it)).collect();
    let mut rows: Vec<QueueSum> = request.page(&found)?.iter().map(|&row| row.clone()).collect();
    for row in &mut rows {
        row.dead_letter_topic.take_if(|topic| !rights.on_topic(Describe, topic));
    }
    Ok(json!({ "total": found.len(), "rows": rows, "unknown": unknown }))
}
