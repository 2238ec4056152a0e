//! Exports the groups that this broker coordinates, and the queues whose first partition it leads. Those that are
//! furthest behind come first, and the rest is counted.

use corelog::group::RankedGroup;
use corelog_driver::monitor::Results;
use corelog_protocol::message::GROUPS_TOPIC;

use super::Site;
use super::consumers::{self, LIST_TIME_MAX, QueueList};
use super::exposition::Exposition;
use super::http::HttpError;

/// Asks the cluster, and returns the metrics as text.
pub fn load(site: &Site) -> Result<String, HttpError> {
    let count_max = site.settings.series_max as usize;
    let results = site.monitor.results()?;
    let homes = homes_with_groups(&results);
    let topics = consumers::topic_names(&results, &results.reporter.queue_topics);
    drop(results);
    let mut page = Exposition::default();
    if homes.is_empty() && topics.is_empty() {
        return Ok(page.text);
    }
    let session = site.clients.open_as_broker()?;
    let admin = &session.admin;
    // A home that does not answer has lost its leader, and the next leader exports its groups.
    let groups: Vec<_> =
        homes.into_iter().flat_map(|home| admin.list_groups_of_home(home)).flatten().collect();
    write_groups(&mut page, &admin.rank_groups(&groups, LIST_TIME_MAX)?, count_max);
    write_queues(&mut page, &QueueList::load(admin, &topics), count_max);
    Ok(page.text)
}

/// The partitions of the topic `__groups` that this broker leads. None if it coordinates no group.
fn homes_with_groups(results: &Results) -> Vec<u32> {
    let Results { view, reporter, .. } = results;
    let has_groups = reporter.inventories.iter().any(|it| !it.groups.is_empty());
    let Some(topic) = view.topic(GROUPS_TOPIC).filter(|_| has_groups) else { return Vec::new() };
    let is_led_here = |lane| view.lane(lane).is_some_and(|it| it.leader_id() == Some(view.me()));
    let homes = (0..).zip(&topic.assignments);
    homes.filter(|(_, assignment)| is_led_here(assignment.lane)).map(|(home, _)| home).collect()
}

fn write_groups(page: &mut Exposition, all: &[RankedGroup], count_max: usize) {
    page.omitted("groups", all.len(), count_max);
    page.family("groups_lag_unknown", "Groups whose lag could not be looked up in time.")
        .sample(&[], all.iter().filter(|it| it.topics.is_none()).count());
    page.family("group_members", "Members of a consumer group.");
    let mut lags = Vec::new();
    for ranked in all.iter().take(count_max) {
        let group = &ranked.group;
        page.sample(&[("group", &group.name)], group.members);
        for (topic, lag) in consumers::worst_topics(ranked) {
            lags.push((&group.name, topic, lag));
        }
    }
    page.family(
        "group_lag_records",
        "Records behind a group's committed offsets. Its further topics are summed up as (other).",
    );
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.records);
    }
    page.family(
        "group_lag_seconds",
        "Age of the oldest record behind a group's committed offsets.",
    );
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.time.as_secs_f64());
    }
    page.family(
        "group_lost_records",
        "Records that were deleted before a group read them, since its last reset.",
    );
    for (group, topic, lag) in &lags {
        page.sample(&[("group", group), ("topic", topic)], lag.lost);
    }
}

fn write_queues(page: &mut Exposition, all: &QueueList, count_max: usize) {
    page.omitted("queues", all.queues.len(), count_max);
    page.family("queue_topics_unknown", "Topics whose queues could not be looked up in time.")
        .sample(&[], all.unknown_topics.len());
    let queues = || all.queues.iter().take(count_max);
    page.family("queue_records", "Unfinished records of a queue.");
    for it in queues() {
        for (state, count) in [
            ("waiting", it.waiting),
            ("delayed", it.delayed),
            ("leased", it.leased),
            ("retrying", it.retrying),
            ("rejecting", it.rejecting),
        ] {
            page.sample(&[("topic", &it.topic), ("queue", &it.queue), ("state", &state)], count);
        }
    }
    page.family(
        "queue_overdue_seconds",
        "Time for which the oldest due record of a queue has waited for a worker.",
    );
    for it in queues() {
        page.sample(&[("topic", &it.topic), ("queue", &it.queue)], it.overdue_seconds);
    }
    page.family("queue_finished_records_total", "Finished records since the creation of a queue.");
    for it in queues() {
        for (outcome, count) in [
            ("accepted", it.accepted),
            ("rejected", it.rejected),
            ("expired", it.expired),
            ("canceled", it.canceled),
        ] {
            page.sample(
                &[("topic", &it.topic), ("queue", &it.queue), ("outcome", &outcome)],
                count,
            );
        }
    }
}
