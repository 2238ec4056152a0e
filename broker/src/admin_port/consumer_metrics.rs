//! Exports the groups that this broker coordinates, and the queues whose first partition it leads. The groups and
//! queues that are furthest behind come first, and the rest are only counted.

use std::sync::Arc;

use corelog::group::RankedGroup;
use corelog_driver::monitor::Results;
use corelog_protocol::message::GROUPS_TOPIC;

use super::clients::LIST_TIME_MAX;
use super::exposition::Exposition;
use super::groups::worst_topics;
use super::http::HttpError;
use super::queues::{QueueList, topic_names};
use super::{Site, families, lock};

/// This broker's groups and queues. Both the metrics and the console's time series need them.
#[derive(Default)]
pub struct OwnConsumers {
    pub groups: Vec<RankedGroup>,
    pub queues: QueueList,
}

impl OwnConsumers {
    /// Returns `None` if the cluster has not responded.
    pub fn cached(site: &Arc<Site>) -> Option<Arc<Self>> {
        let shared = Arc::clone(site);
        site.own_consumers.get(move || Self::load(&shared).ok())
    }

    fn load(site: &Site) -> Result<Self, HttpError> {
        let results = site.monitor.results()?;
        let homes = homes_with_groups(&results);
        let topics = topic_names(&results, &results.reporter.queue_topics);
        drop(results);
        // Keep the client for the next load, because each login adds a line to the audit log. Replace the client after
        // a failure, because the failure may mean that its certificate predates a key rotation.
        let kept = lock(&site.consumers_client).take();
        if homes.is_empty() && topics.is_empty() {
            return Ok(Self::default());
        }
        let session = kept.map_or_else(|| site.clients.open_as_broker(), Ok)?;
        let admin = &session.admin;
        // If a coordinator partition does not respond, it has lost its leader. The next leader will export that
        // partition's groups.
        let by_home: Vec<_> =
            homes.into_iter().map(|home| admin.list_groups_of_home(home)).collect();
        let has_all_homes = by_home.iter().all(Result::is_ok);
        let groups: Vec<_> = by_home.into_iter().flatten().flatten().collect();
        let own = Self {
            groups: admin.rank_groups(&groups, LIST_TIME_MAX)?,
            queues: QueueList::load(admin, &topics),
        };
        if has_all_homes
            && own.queues.unknown_topics.is_empty()
            && own.groups.iter().all(|group| group.topics.is_some())
        {
            *lock(&site.consumers_client) = Some(session);
        }
        Ok(own)
    }

    pub fn write(&self, page: &mut Exposition, count_max: usize) {
        if !self.groups.is_empty()
            || !self.queues.queues.is_empty()
            || !self.queues.unknown_topics.is_empty()
        {
            write_groups(page, &self.groups, count_max);
            write_queues(page, &self.queues, count_max);
        }
    }
}

/// The `__groups` partitions that this broker leads. Empty if the broker coordinates no group.
fn homes_with_groups(results: &Results) -> Vec<u32> {
    let Results { view, reporter, .. } = results;
    let has_groups = reporter.inventories.iter().any(|it| !it.groups.is_empty());
    let Some(topic) = view.topic(GROUPS_TOPIC).filter(|_| has_groups) else { return Vec::new() };
    let is_led_here = |lane| view.lane(lane).is_some_and(|it| it.leader_id() == Some(view.me()));
    let homes = (0..).zip(&topic.assignments);
    homes.filter(|(_, assignment)| is_led_here(assignment.lane)).map(|(home, _)| home).collect()
}

fn write_groups(page: &mut Exposition, all: &[RankedGroup], count_max: usize) {
    page.omitted(families::GROUPS_OMITTED, all.len(), count_max);
    page.family(families::GROUPS_LAG_UNKNOWN)
        .sample(&[], all.iter().filter(|it| it.topics.is_none()).count());
    page.family(families::GROUP_MEMBERS);
    let mut lags = Vec::new();
    for ranked in all.iter().take(count_max) {
        let group = &ranked.group;
        page.sample(&[("group", &group.name)], group.members);
        for (topic, lag) in worst_topics(ranked) {
            lags.push((&group.name, topic, lag));
        }
    }
    page.family(families::GROUP_LAG_RECORDS);
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.records);
    }
    page.family(families::GROUP_LAG_SECONDS);
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.time.as_secs_f64());
    }
    page.family(families::GROUP_LOST_RECORDS);
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.lost);
    }
    page.family(families::GROUP_SKIPPED_RECORDS);
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.skipped);
    }
}

fn write_queues(page: &mut Exposition, all: &QueueList, count_max: usize) {
    page.omitted(families::QUEUES_OMITTED, all.queues.len(), count_max);
    page.family(families::QUEUE_TOPICS_UNKNOWN).sample(&[], all.unknown_topics.len());
    let queues = || all.queues.iter().take(count_max);
    page.family(families::QUEUE_RECORDS);
    for it in queues() {
        for (state, count) in [
            ("waiting", it.jobs.waiting),
            ("delayed", it.jobs.delayed),
            ("leased", it.jobs.leased),
            ("retrying", it.jobs.retrying),
            ("rejecting", it.jobs.rejecting),
        ] {
            page.sample(&[("topic", &it.topic), ("queue", &it.queue), ("state", &state)], count);
        }
    }
    page.family(families::QUEUE_OVERDUE_SECONDS);
    for it in queues() {
        page.sample(&[("topic", &it.topic), ("queue", &it.queue)], it.jobs.overdue_seconds);
    }
    page.family(families::QUEUE_FINISHED_RECORDS_TOTAL);
    for it in queues() {
        for (outcome, count) in [
            ("accepted", it.jobs.accepted),
            ("rejected", it.jobs.rejected),
            ("expired", it.jobs.expired),
            ("canceled", it.jobs.canceled),
        ] {
            page.sample(
                &[("topic", &it.topic), ("queue", &it.queue), ("outcome", &outcome)],
                count,
            );
        }
    }
}
