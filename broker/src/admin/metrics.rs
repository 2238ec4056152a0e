//! The page `/metrics`. A broker exports its own work, so sums over brokers count nothing twice. Only the health and
//! the numbers of brokers and topics describe the whole cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_controller::State;
use corelog_driver::monitor::{Results, shard_status};
use corelog_health::Condition;
use corelog_health::observation::Inventory;
use corelog_health::report::{BrokerReport, Disk};
use corelog_protocol::ids::TopicId;
use corelog_replica::Traffic;

use super::exposition::Exposition;
use super::http::HttpError;
use super::{Site, consumers, shard_metrics};

/// Name and help of a family, and how to read its value from a row.
type Column<T> = (&'static str, &'static str, fn(&T) -> u64);

pub fn page(site: &Arc<Site>) -> Result<String, HttpError> {
    let mut page = Exposition::default();
    let results = site.monitor.results()?;
    write_health(&mut page, &results);
    write_disks(&mut page, own_report(&results).map_or(&[], |it| &it.disks));
    let (shards, view) = (results.shards.clone(), Arc::clone(&results.view));
    let traffic = results.reporter.topics.clone();
    let inventories = Arc::clone(&results.reporter.inventories);
    // The walk over all partitions must not delay the evaluation or the probes.
    drop(results);
    write_topics(
        &mut page,
        view.state(),
        &traffic,
        &inventories,
        site.settings.series_max as usize,
    );
    shard_metrics::write(&mut page, &shard_status(&shards)?);
    let shared = Arc::clone(site);
    let consumers = site.consumer_metrics.get(move || consumer_metrics(&shared).ok());
    Ok(page.text + consumers.as_deref().map_or("", String::as_str))
}

fn own_report(results: &Results) -> Option<&BrokerReport> {
    results.evaluator.brokers.get(&results.health.broker)?.report.as_ref()
}

fn write_health(page: &mut Exposition, results: &Results) {
    let Results { evaluator, health, view, .. } = results;
    page.family("build_info", "Number and version of this broker.")
        .sample(&[("broker", &health.broker), ("version", &env!("CARGO_PKG_VERSION"))], 1);
    page.family("health_state", "Health of the cluster: 0 healthy, 1 degraded, 2 critical.")
        .sample(&[], health.severity().map_or(0, |it| it as u8 + 1));
    page.family("health_findings", "Current problems of the cluster, as this broker sees them.");
    for &condition in Condition::ALL {
        page.sample(&[("condition", &condition.name())], evaluator.count(condition));
    }
    page.family("ready", "Whether this broker is ready for clients.")
        .sample(&[], u8::from(evaluator.unready().is_none()));
    page.family("peer_reachable", "Whether this broker gets the reports of a broker.");
    for (id, broker) in &evaluator.brokers {
        page.sample(&[("peer", id)], u8::from(broker.current_report().is_some()));
    }
    page.family(
        "peer_clock_offset_seconds",
        "Distance by which a broker's clock is ahead of this one's.",
    );
    for (id, broker) in evaluator.brokers.iter().filter(|(_, it)| it.current_report().is_some()) {
        page.sample(&[("peer", id)], broker.clock_ahead_ms as f64 / 1e3);
    }
    page.family("topics", "Topics of the cluster.").sample(&[], view.state().topics().size());
}

fn write_disks(page: &mut Exposition, disks: &[Disk]) {
    let columns: [Column<Disk>; 2] = [
        ("disk_used_bytes", "Size of the logs in a data directory.", |it| it.used_bytes),
        ("disk_free_bytes", "Free space above the reserve.", |it| it.free_bytes),
    ];
    for (name, help, value) in columns {
        page.family(name, help);
        disks.iter().for_each(|disk| page.sample(&[("directory", &disk.path)], value(disk)));
    }
    page.family(
        "disk_until_full_seconds",
        "Time until the free space is used up. Absent if the data does not grow.",
    );
    for (path, seconds) in disks.iter().filter_map(|it| Some((&it.path, it.seconds_until_full?))) {
        page.sample(&[("directory", path)], seconds);
    }
}

#[derive(Default)]
struct TopicUse {
    traffic: Traffic,
    stored_bytes: u64,
}

/// Exports the topics with the most bytes moved and stored. That order changes slowly, so the series are stable.
fn write_topics(
    page: &mut Exposition,
    state: &State,
    traffic: &BTreeMap<TopicId, Traffic>,
    inventories: &[Inventory],
    count_max: usize,
) {
    let moved = traffic.iter().map(|(&id, &traffic)| (id, TopicUse { traffic, stored_bytes: 0 }));
    let mut topics: BTreeMap<TopicId, TopicUse> = moved.collect();
    for &(partition, bytes) in inventories.iter().flat_map(|it| &it.partitions) {
        if let Some(topic) = state.topic_of(partition) {
            topics.entry(topic.id).or_default().stored_bytes += bytes;
        }
    }
    let mut topics: Vec<_> = topics.into_iter().collect();
    topics.sort_by_key(|(_, it)| {
        Reverse(it.traffic.bytes_in + it.traffic.bytes_out + it.stored_bytes)
    });
    page.family(
        "topics_omitted",
        "Topics in use that have no series, because of admin.series_max.",
    )
    .sample(&[], topics.len().saturating_sub(count_max));
    let columns: [Column<TopicUse>; 4] = [
        ("topic_produced_records_total", "Records appended as leader.", |it| it.traffic.records_in),
        ("topic_produced_bytes_total", "Bytes of batches appended as leader.", |it| {
            it.traffic.bytes_in
        }),
        ("topic_fetched_bytes_total", "Bytes of batches served to consumers.", |it| {
            it.traffic.bytes_out
        }),
        ("topic_stored_bytes", "Live bytes of this broker's replicas.", |it| it.stored_bytes),
    ];
    for (name, help, value) in columns {
        page.family(name, help);
        for (topic, used) in topics
            .iter()
            .take(count_max)
            .filter_map(|(id, it)| Some((state.topic_with_id(*id)?, it)))
        {
            page.sample(&[("topic", &topic.name)], value(used));
        }
    }
}

/// Exports the groups that this broker coordinates, and the queues whose first partition it leads.
fn consumer_metrics(site: &Site) -> Result<String, HttpError> {
    let count_max = site.settings.series_max as usize;
    let results = site.monitor.results()?;
    let inventories = Arc::clone(&results.reporter.inventories);
    let topics = consumers::queue_topics(&results, own_report(&results));
    drop(results);
    let mut groups: Vec<_> = inventories.iter().flat_map(|it| &it.groups).cloned().collect();
    groups.sort_by_key(|it| it.members == 0);
    groups.truncate(count_max);
    let mut page = Exposition::default();
    if groups.is_empty() && topics.is_empty() {
        return Ok(page.text);
    }
    let session = site.clients.open()?;
    page.family("group_members", "Members of a consumer group.");
    groups.iter().for_each(|it| page.sample(&[("group", &it.name)], it.members));
    page.family(
        "group_lag_records",
        "Records behind a group's committed offsets. Its further topics are summed up as (other).",
    );
    for (group, lags) in groups.iter().zip(consumers::lags(&session.admin, &groups)) {
        for (topic, lag) in lags.into_iter().flatten() {
            page.sample(&[("group", &group.name), ("topic", &topic)], lag);
        }
    }
    let mut queues =
        consumers::queue_sums(&session.admin, &topics[..topics.len().min(count_max)]).0;
    queues.truncate(count_max);
    page.family("queue_records", "Unfinished records of a queue.");
    for it in &queues {
        for (state, count) in [
            ("waiting", it.waiting),
            ("leased", it.leased),
            ("retrying", it.retrying),
            ("rejecting", it.rejecting),
        ] {
            page.sample(&[("topic", &it.topic), ("queue", &it.queue), ("state", &state)], count);
        }
    }
    page.family("queue_finished_records_total", "Finished records since the creation of a queue.");
    for it in &queues {
        for (outcome, count) in
            [("accepted", it.accepted), ("rejected", it.rejected), ("expired", it.expired)]
        {
            page.sample(
                &[("topic", &it.topic), ("queue", &it.queue), ("outcome", &outcome)],
                count,
            );
        }
    }
    Ok(page.text)
}
