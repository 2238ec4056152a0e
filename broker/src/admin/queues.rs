//! Work queues with their jobs. Those that are furthest behind come first.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::queue::{QueuePending, QueueStatus};
use corelog::{Admin, Error};
use corelog_driver::monitor::Results;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::HIDDEN_TOPIC;
use serde::Serialize;
use serde_json::{Value, json};

use super::Site;
use super::actions::{self, Target};
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Request};
use super::viewer::Viewer;

/// The page of a queue lists so many of its oldest unfinished jobs.
const JOBS_MAX: u32 = 50;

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
                    .map(|queue| QueueSum::load(admin, topic, &queue))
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

impl QueueSum {
    pub fn load(admin: &Admin, topic: &str, queue: &str) -> Result<Self, Error> {
        // Asking for one job makes the leaders count the delayed ones.
        Ok(Self::of(topic, queue, &admin.describe_queue(topic, queue, 1)?))
    }

    fn of(topic: &str, queue: &str, partitions: &[QueueStatus]) -> Self {
        let overdue_ms = partitions.iter().map(|status| status.overdue_ms).max();
        let sum = |count: fn(&QueueStatus) -> u64| partitions.iter().map(count).sum();
        let settings = partitions.first().and_then(|it| it.settings.as_ref());
        Self {
            topic: topic.into(),
            queue: queue.into(),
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
        }
    }
}

pub fn queues(site: &Arc<Site>, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    site.require_quorum()?;
    let shared = Arc::clone(site);
    let all = site.queue_list.get(move || {
        let results = shared.monitor.results().ok()?;
        // Only a lane's leader reports its queues. Soon after this broker's start, some have not reported yet.
        let has_reported =
            |id| results.evaluator.brokers.get(&id).is_some_and(|broker| broker.report.is_some());
        if !results
            .view
            .state()
            .lanes()
            .iter()
            .filter_map(|lane| lane.leader_id())
            .all(has_reported)
        {
            return None;
        }
        let reports = results.evaluator.brokers.values().filter_map(|it| it.report.as_ref());
        let topics = topic_names(&results, reports.flat_map(|it| &it.queue_topics));
        drop(results);
        Some(QueueList::load(&shared.clients.open_as_broker().ok()?.admin, &topics))
    });
    let (all, filter) = (all.ok_or(HttpError::Pending)?, request.text("filter"));
    let rights = viewer.rights();
    let is_shown = |topic: &str| rights.on_topic(Describe, topic);
    let found: Vec<_> = all
        .queues
        .iter()
        .filter(|sum| sum.topic.contains(filter) || sum.queue.contains(filter))
        .filter(|it| is_shown(&it.topic) && rights.on_group(Describe, &it.queue))
        .collect();
    let unknown: Vec<_> = all
        .unknown_topics
        .iter()
        .filter(|topic| topic.contains(filter) && is_shown(topic))
        .collect();
    let mut rows: Vec<QueueSum> = request.page(&found)?.iter().map(|&row| row.clone()).collect();
    for row in &mut rows {
        row.dead_letter_topic.take_if(|topic| !rights.on_topic(Describe, topic));
    }
    Ok(json!({ "total": found.len(), "rows": rows, "unknown": unknown }))
}

pub fn queue(site: &Site, request: &Request, viewer: &Viewer) -> Result<Value, HttpError> {
    let (topic, queue) = (request.text("topic"), request.text("queue"));
    viewer.rights().require(Describe, ResourceKind::Topic, topic)?;
    site.require_quorum()?;
    let jobs_per_partition = JOBS_MAX.div_ceil(site.topic(topic)?.settings.partitions);
    let partitions =
        site.clients.open_for(viewer)?.admin.describe_queue(topic, queue, jobs_per_partition)?;
    let mut sum = QueueSum::of(topic, queue, &partitions);
    sum.dead_letter_topic.take_if(|name| name == HIDDEN_TOPIC);
    let job = |partition: u32, job: &QueuePending| {
        json!({
            "partition": partition, "offset": job.offset.0, "deliveries": job.deliveries, "wait_ms": job.wait_ms,
            "state": format!("{:?}", job.state).to_lowercase(),
        })
    };
    let jobs = (0..).zip(&partitions).flat_map(|(partition, status)| {
        status.oldest.iter().map(move |pending| job(partition, pending))
    });
    let settings = partitions.first().and_then(|status| status.settings.as_ref()).map(|settings| {
        json!({
            "lease_ms": settings.lease_ms, "deliveries_max": settings.deliveries_max, "leases_max": settings.leases_max,
            "backoff_ms": settings.backoff_ms, "backoff_ms_max": settings.backoff_ms_max, "delay_ms": settings.delay_ms,
            "order_by_key": settings.order_by_key,
        })
    });
    Ok(json!({
        "sum": sum, "settings": settings, "jobs": jobs.take(JOBS_MAX as usize).collect::<Value>(),
        "actions": actions::allowed(site, viewer, Target::Queue { topic, queue }),
    }))
}
