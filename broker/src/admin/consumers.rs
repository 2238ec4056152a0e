//! Groups with their lag, and queues with their dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog::group::{GroupState, GroupSummary};
use corelog::queue::QueueStatus;
use corelog::{Admin, Error};
use corelog_driver::monitor::Results;
use corelog_health::report::BrokerReport;
use corelog_protocol::message::GROUPS_TOPIC;
use serde::Serialize;
use serde_json::{Value, json};

use super::Site;
use super::http::{HttpError, Request};

/// A list is left incomplete after this time. In an outage, each of its rows would wait for a timeout.
const LIST_TIME_MAX: Duration = Duration::from_secs(5);
const TOPICS_PER_GROUP_MAX: usize = 10;

/// Returns the lag of each group by topic. `None`: it is unknown.
pub fn lags(admin: &Admin, groups: &[GroupSummary]) -> Vec<Option<BTreeMap<String, u64>>> {
    let begun = Instant::now();
    let lag = |group: &GroupSummary| {
        let mut topics = BTreeMap::new();
        for it in (begun.elapsed() < LIST_TIME_MAX).then(|| admin.group_lag(&group.name))?.ok()? {
            let topic = it.partition.topic;
            let has_room = topics.len() < TOPICS_PER_GROUP_MAX || topics.contains_key(&topic);
            *topics.entry(if has_room { topic } else { "(other)".into() }).or_default() += it.lag;
        }
        Some(topics)
    };
    groups.iter().map(lag).collect()
}

/// Whether the cluster has ever had a group. If not, a question about groups would create their internal topic.
fn has_groups(site: &Site) -> Result<bool, HttpError> {
    Ok(site.monitor.results()?.view.topic(GROUPS_TOPIC).is_some())
}

fn state_name(state: GroupState) -> String {
    format!("{state:?}").to_lowercase()
}

pub fn groups(site: &Arc<Site>, request: &Request) -> Result<Value, HttpError> {
    if !has_groups(site)? {
        return Ok(json!({ "total": 0, "rows": [] }));
    }
    let shared = Arc::clone(site);
    let all = site.group_list.get(move || shared.clients.open().ok()?.admin.list_groups().ok());
    let all = all.ok_or(HttpError::Pending)?;
    let mut found: Vec<_> =
        all.iter().filter(|it| it.name.contains(request.text("filter"))).cloned().collect();
    found.sort_by_key(|it| it.state != GroupState::Stuck);
    let page = request.page(&found)?;
    let rows = page.iter().zip(lags(&site.clients.open()?.admin, page)).map(|(it, lags)| {
        json!({ "name": it.name, "state": state_name(it.state), "members": it.members, "lags": lags })
    });
    Ok(json!({ "total": found.len(), "rows": rows.collect::<Value>() }))
}

pub fn group(site: &Site, request: &Request) -> Result<Value, HttpError> {
    if !has_groups(site)? {
        return Err(HttpError::NotFound);
    }
    let (session, name) = (site.clients.open()?, request.text("name"));
    let (group, lags) = (session.admin.describe_group(name)?, session.admin.group_lag(name)?);
    let members = group.members.iter().map(|it| {
        json!({ "id": it.id, "instance": it.instance, "assigned": it.assigned, "revoking": it.revoking })
    });
    let rows = request.page(&lags)?.iter().map(|it| {
        let partition = &it.partition;
        json!({
            "topic": partition.topic, "partition": partition.index, "owner": partition.owner,
            "committed": partition.committed.as_ref().map(|it| it.offset.0), "end": it.end.0, "lag": it.lag,
        })
    });
    Ok(json!({
        "state": state_name(group.state), "lag": lags.iter().map(|it| it.lag).sum::<u64>(),
        "members": members.collect::<Value>(), "total": lags.len(), "rows": rows.collect::<Value>(),
    }))
}

/// The records of a queue by state, over all partitions.
#[derive(Debug, Serialize)]
pub struct QueueSum {
    pub topic: String,
    pub queue: String,
    pub waiting: u64,
    pub leased: u64,
    pub retrying: u64,
    pub rejecting: u64,
    pub accepted: u64,
    pub rejected: u64,
    pub expired: u64,
    dead_letter_topic: Option<String>,
}

/// Names of the topics with queues in these reports, sorted.
pub fn queue_topics<'a>(
    results: &Results,
    reports: impl IntoIterator<Item = &'a BrokerReport>,
) -> Vec<String> {
    let ids = reports.into_iter().flat_map(|it| &it.queue_topics);
    let names =
        ids.filter_map(|id| Some(results.view.state().topic_with_id(*id)?.name.to_string()));
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the queues of these topics, and the topics that gave no answer.
pub fn queue_sums(admin: &Admin, topics: &[String]) -> (Vec<QueueSum>, Vec<String>) {
    let (mut sums, mut unknown, begun) = (Vec::new(), Vec::new(), Instant::now());
    for topic in topics {
        let describe = || -> Result<Vec<_>, Error> {
            admin
                .list_queues(topic)?
                .into_iter()
                .map(|queue| queue_sum(admin, topic, queue))
                .collect()
        };
        match (begun.elapsed() < LIST_TIME_MAX).then(describe) {
            Some(Ok(queues)) => sums.extend(queues),
            _ => unknown.push(topic.clone()),
        }
    }
    (sums, unknown)
}

fn queue_sum(admin: &Admin, topic: &str, queue: String) -> Result<QueueSum, Error> {
    let partitions = admin.describe_queue(topic, &queue, 0)?;
    let sum = |count: fn(&QueueStatus) -> u64| partitions.iter().map(count).sum();
    let settings = partitions.first().and_then(|it| it.settings.as_ref());
    Ok(QueueSum {
        topic: topic.into(),
        queue,
        waiting: sum(|it| it.waiting),
        leased: sum(|it| it.leased),
        retrying: sum(|it| it.retrying),
        rejecting: sum(|it| it.rejecting),
        accepted: sum(|it| it.accepted),
        rejected: sum(|it| it.rejected),
        expired: sum(|it| it.expired),
        dead_letter_topic: settings.map(|it| it.dead_letter_topic.clone()),
    })
}

pub fn queues(site: &Site, request: &Request) -> Result<Value, HttpError> {
    let results = site.monitor.results()?;
    let mut topics = queue_topics(
        &results,
        results.evaluator.brokers.values().filter_map(|it| it.report.as_ref()),
    );
    drop(results);
    topics.retain(|it| it.contains(request.text("filter")));
    let (rows, unknown) = queue_sums(&site.clients.open()?.admin, request.page(&topics)?);
    Ok(json!({ "total": topics.len(), "rows": rows, "unknown": unknown }))
}
