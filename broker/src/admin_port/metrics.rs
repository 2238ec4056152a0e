//! The `/metrics` page. Each broker exports metrics only for its own work, so a sum over brokers counts nothing twice.
//! The only cluster-wide metrics are health, disk quotas, tiered storage state, and the broker and topic counts.

use std::sync::Arc;
use std::time::SystemTime;

use corelog::ShardId;
use corelog::cluster::HealingState;
use corelog_driver::audit::AuditCounts;
use corelog_driver::keys::Keyring;
use corelog_driver::log_queue;
use corelog_driver::monitor::{Results, shard_status};
use corelog_health::Condition;
use corelog_health::report::{BrokerReport, Disk, SlowCause};

use super::consumer_metrics::OwnConsumers;
use super::exposition::Exposition;
use super::families::{self, Family};
use super::http::HttpError;
use super::usage_metrics::Usage;
use super::{Site, account_metrics, bucket_metrics, overview, shard_metrics};

/// A family, and how to read its value from a row.
type Column<T> = (Family, fn(&T) -> u64);

pub fn page(site: &Arc<Site>) -> Result<String, HttpError> {
    let mut page = Exposition::default();
    let results = site.monitor.results()?;
    write_health(&mut page, &results);
    write_pools(&mut page, &results);
    write_disks(&mut page, own_report(&results).map_or(&[], |it| &it.disks));
    account_metrics::write(&mut page, &results, site.settings.series_max as usize);
    write_disk_quotas(&mut page, &results);
    if let Some(own) = own_report(&results).and_then(|report| report.bucket.as_ref()) {
        bucket_metrics::write(&mut page, &overview::bucket_status(&results), own);
    }
    if let Some(keyring) = &results.keyring {
        write_certificates(&mut page, keyring);
        write_audit(&mut page, site.monitor.audit().counts());
    }
    let (shards, usage) = (results.shards.clone(), Usage::copy(&results));
    // Release the results first, because the scan over all partitions must not delay the health evaluation or the
    // probes.
    drop(results);
    usage.write(&mut page, site.settings.series_max as usize);
    shard_metrics::write(&mut page, &shard_status(&shards)?);
    if let Some(consumers) = OwnConsumers::cached(site) {
        consumers.write(&mut page, site.settings.series_max as usize);
    }
    Ok(page.text)
}

fn own_report(results: &Results) -> Option<&BrokerReport> {
    results.evaluator.brokers.get(&results.health.broker)?.report.as_ref()
}

fn write_health(page: &mut Exposition, results: &Results) {
    let Results { evaluator, health, view, .. } = results;
    page.family(families::BUILD_INFO)
        .sample(&[("broker", &health.broker), ("version", &env!("CARGO_PKG_VERSION"))], 1);
    page.family(families::HEALTH_STATE).sample(&[], health.severity().map_or(0, |it| it as u8 + 1));
    page.family(families::HEALTH_FINDINGS);
    for &condition in Condition::ALL {
        page.sample(&[("condition", &condition.name())], evaluator.count(condition));
    }
    if let Some(healing) = evaluator.healing() {
        page.family(families::HEALING_STATE);
        for state in HealingState::ALL {
            page.sample(&[("state", &state.name())], u8::from(state == healing.state));
        }
        page.family(families::HEALING_REPLICAS_LOST).sample(&[], healing.replicas_lost);
    }
    page.family(families::READY).sample(&[], u8::from(evaluator.unready().is_none()));
    page.family(families::PEER_REACHABLE);
    for (id, broker) in &evaluator.brokers {
        page.sample(&[("peer", id)], u8::from(broker.current_report().is_some()));
    }
    page.family(families::PEER_SLOW);
    for id in evaluator.brokers.keys() {
        for cause in SlowCause::ALL {
            let is_slow = evaluator.slow_cause(*id) == Some(cause);
            page.sample(&[("peer", id), ("cause", &cause.name())], u8::from(is_slow));
        }
    }
    page.family(families::PEER_FLAPPING);
    for id in evaluator.brokers.keys() {
        page.sample(&[("peer", id)], u8::from(evaluator.is_flapping(*id)));
    }
    page.family(families::PEER_CLOCK_OFFSET_SECONDS);
    for (id, broker) in evaluator.brokers.iter().filter(|(_, it)| it.current_report().is_some()) {
        page.sample(&[("peer", id)], broker.clock_ahead_ms as f64 / 1e3);
    }
    page.family(families::TOPICS).sample(&[], view.state().topics().size());
    page.family(families::STDERR_DROPPED_LINES_TOTAL).sample(&[], log_queue::dropped_lines());
}

fn write_pools(page: &mut Exposition, results: &Results) {
    let own = results.view.broker_or_single(results.view.me());
    let Some(own) = own.filter(|own| !own.options.pools.is_empty()) else { return };
    page.family(families::SHARD_POOL_INFO);
    for shard in (0..own.shards).map(ShardId) {
        if let Some(pool) = own.layout().pool_of(shard) {
            page.sample(&[("shard", &shard), ("pool", &pool)], 1);
        }
    }
}

fn write_disk_quotas(page: &mut Exposition, results: &Results) {
    // Skip these families if there are no disk quotas. Otherwise the page would declare families without any series,
    // and those families would be missing in Prometheus.
    if results.view.access().disk_quotas().next().is_none() {
        return;
    }

    page.family(families::QUOTA_DISK_LIMIT_BYTES);
    for (topics, limit) in results.view.access().disk_quotas() {
        page.sample(&[("topics", topics)], limit);
    }

    page.family(families::QUOTA_DISK_USED_BYTES);
    for used in results.evaluator.disk_quotas().uses() {
        page.sample(&[("topics", &used.topics)], used.bytes);
    }
}

fn write_certificates(page: &mut Exposition, keyring: &Keyring) {
    page.family(families::CERTIFICATE_EXPIRY_SECONDS);
    for expiry in keyring.expiries() {
        let left = expiry.not_after.duration_since(SystemTime::now()).unwrap_or_default();
        page.sample(&[("setting", &expiry.setting)], left.as_secs());
    }
}

fn write_audit(page: &mut Exposition, counts: AuditCounts) {
    page.family(families::AUDIT_EVENTS_TOTAL).sample(&[], counts.recorded);
    page.family(families::AUDIT_DROPPED_EVENTS_TOTAL).sample(&[], counts.dropped);
    page.family(families::AUDIT_UNSTORED_EVENTS_TOTAL).sample(&[], counts.unstored);
}

fn write_disks(page: &mut Exposition, disks: &[Disk]) {
    let columns: [Column<Disk>; 2] = [
        (families::DISK_USED_BYTES, |it| it.used_bytes),
        (families::DISK_FREE_BYTES, |it| it.free_bytes),
    ];
    for (family, value) in columns {
        page.family(family);
        disks
            .iter()
            .filter(|disk| !disk.path.is_empty())
            .for_each(|disk| page.sample(&[("directory", &disk.path)], value(disk)));
    }
    page.family(families::DISK_UNTIL_FULL_SECONDS);
    for (path, seconds) in disks.iter().filter_map(|it| Some((&it.path, it.seconds_until_full?))) {
        page.sample(&[("directory", path)], seconds);
    }
}
