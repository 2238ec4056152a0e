//! Work queues with their jobs. Those that are furthest behind come first.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use corelog::access::Operation::Describe;
use corelog::access::ResourceKind;
use corelog::queue::{QueuePending, QueueStatus};
use corelog::{Admin, Error};
use corelog_admin::queue::{JobCounts, Name, QueueDescription, QueueSettings};
use corelog_admin::results;
use corelog_driver::monitor::Results;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::HIDDEN_TOPIC;

use super::Site;
use super::actions::{self, Actions, Target};
use super::api::{ListQuery, Page};
use super::clients::LIST_TIME_MAX;
use super::http::{HttpError, Result};
use super::viewer::Viewer;

/// Maximum number of unfinished jobs on a queue's page. The oldest are listed first.
const JOBS_MAX: u32 = 50;

results! {
    /// The jobs of a queue by state, over all partitions.
    struct QueueSum(topic: &str, queue: &str, partitions: &[QueueStatus]) {
        topic: String = topic.into(),
        queue: String = queue.into(),
        #[serde(flatten)]
        jobs: JobCounts = JobCounts::of(partitions),
        /// The queue's dead-letter topic. Null if the user may not see it, and empty if the queue has none.
        dead_letter_topic: Option<String> =
            partitions.first().and_then(|status| Some(status.settings.as_ref()?.dead_letter_topic.clone())),
    }

    struct QueuesView(page: Page<QueueSum>, unknown: Vec<String>) {
        #[serde(flatten)]
        page: Page<QueueSum>,
        /// The topics for which no response arrived in time.
        unknown: Vec<String>,
    }

    struct QueueView(sum: QueueSum, partitions: &[QueueStatus], actions: Actions) {
        sum: QueueSum,
        settings: QueueSettings = QueueDescription::of(partitions).settings,
        jobs: Vec<JobRow> = (0..)
            .zip(partitions)
            .flat_map(|(number, status)| status.oldest.iter().map(move |job| JobRow::of(number, job)))
            .take(JOBS_MAX as usize)
            .collect(),
        /// The changes that the user may make.
        actions: Actions,
    }

    struct JobRow(partition: u32, job: &QueuePending) {
        partition: u32,
        offset: u64 = job.offset.0,
        deliveries: u32 = job.deliveries,
        /// Time remaining in the job's lease or backoff.
        wait_ms: u64 = job.wait_ms,
        state: String = format!("{:?}", job.state).to_lowercase(),
    }
}

/// The queues of some topics.
#[derive(Debug, Default)]
pub struct QueueList {
    /// The queues, with the most overdue next record first. Among equally overdue queues, the one with the most waiting
    /// records comes first.
    pub queues: Vec<QueueSum>,
    /// The topics for which no response arrived in time.
    pub unknown_topics: Vec<String>,
}

/// Returns the sorted names of the given topics, skipping any that no longer exist.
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
        list.queues.sort_by_key(|queue| Reverse((queue.jobs.overdue_seconds, queue.jobs.waiting)));
        list
    }
}

impl QueueSum {
    pub fn load(admin: &Admin, topic: &str, queue: &str) -> Result<Self, Error> {
        // The leaders count the delayed jobs only if the request asks for jobs, so ask for one job.
        Ok(Self::of(topic, queue, &admin.describe_queue(topic, queue, 1)?))
    }
}

pub fn queues(
    site: &Arc<Site>,
    viewer: &Viewer,
    ListQuery { filter, skip }: ListQuery,
) -> Result<QueuesView> {
    site.require_quorum()?;
    let shared = Arc::clone(site);
    let all = site.queue_list.get(move || {
        let results = shared.monitor.results().ok()?;
        // Only a lane's leader reports its queues. Shortly after this broker starts, some leaders have not reported
        // yet.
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
    let all = all.ok_or(HttpError::Pending)?;
    let rights = viewer.rights();
    let is_shown = |topic: &str| rights.on_topic(Describe, topic);
    let found: Vec<_> = all
        .queues
        .iter()
        .filter(|sum| sum.topic.contains(&filter) || sum.queue.contains(&filter))
        .filter(|it| is_shown(&it.topic) && rights.on_group(Describe, &it.queue))
        .collect();
    let unknown: Vec<_> = all
        .unknown_topics
        .iter()
        .filter(|topic| topic.contains(&filter) && is_shown(topic))
        .cloned()
        .collect();
    let page = Page::of(&found, skip, |&sum| {
        let mut row = sum.clone();
        row.dead_letter_topic.take_if(|topic| !is_shown(topic));
        row
    });
    Ok(QueuesView::of(page, unknown))
}

pub fn queue(site: &Arc<Site>, viewer: &Viewer, name: Name) -> Result<QueueView> {
    let Name { topic, queue } = &name;
    viewer.rights().require(Describe, ResourceKind::Topic, topic)?;
    site.require_quorum()?;
    let jobs_per_partition = JOBS_MAX.div_ceil(site.topic(topic)?.settings.partitions);
    let partitions =
        site.clients.open_for(viewer)?.admin.describe_queue(topic, queue, jobs_per_partition)?;
    let mut sum = QueueSum::of(topic, queue, &partitions);
    sum.dead_letter_topic.take_if(|name| name == HIDDEN_TOPIC);
    Ok(QueueView::of(
        sum,
        &partitions,
        actions::allowed(site, viewer, Target::Queue { topic, queue }),
    ))
}
