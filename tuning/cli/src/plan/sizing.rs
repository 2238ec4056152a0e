//! The table `[sizing]`: the load that this host can carry, and whether the wanted load fits.

use std::collections::BTreeMap;

use super::Planner;
use super::document::Document;
use super::model::{Clients, Limit, RECORD_OVERHEAD_BYTES};
use super::settings::LogSettings;
use crate::capacity::Capacity;
use crate::text::{bytes, count, time};

/// The broker's limit for a cluster.
const PARTITIONS_MAX: u64 = 200_000;
/// Bound on the memory of an idle partition, which a test of the bench checks.
const PARTITION_BYTES: u64 = 2 << 10;
/// Entry header and batch header.
pub(super) const BATCH_OVERHEAD_BYTES: u64 = 64 + 44;
/// Space of a lane beyond its live records: four segments (invariant I16).
pub(super) const LANE_SLACK_BYTES: u64 = 4 * (256 << 20);
/// The default of `free_bytes_min`.
pub(super) const RESERVE_BYTES: u64 = 1 << 30;

impl Planner<'_> {
    pub fn write_sizing(&self, document: &mut Document, log: LogSettings) {
        let (workload, lanes) = (self.workload, self.shards() * log.lanes_per_shard);
        document.section("sizing");
        document.number(
            "records_per_second",
            workload.rate,
            "--rate: records that this broker stores, as leader or follower.",
        );
        document.number(
            "record_bytes",
            workload.record_bytes,
            "--record-bytes: key and value, after compression.",
        );
        match self.capacity {
            Some(capacity) => self.write_speed(document, capacity, log),
            None => {
                let sentence = "Throughput and latency are not predicted: run `corelog-tune probe`, then plan again.";
                document.comment(sentence);
                document.summary.push(sentence.into());
            }
        }
        self.check_network(document);
        self.write_days(document, lanes);
        self.write_bucket(document, lanes);
        document.number(
            "partitions_min",
            lanes,
            "With fewer busy partitions per broker, some lanes are idle.",
        );
        let most = self
            .host
            .memory_bytes()
            .map_or(PARTITIONS_MAX, |it| it / 4 / self.shards() / PARTITION_BYTES)
            .min(PARTITIONS_MAX);
        let reason = "2 KiB per partition in each shard, within a quarter of the memory. A \
            cluster has at most 200,000.";
        document.number("partitions_max", most, reason);
        document.summary.push(format!("Partitions: {lanes} to {}.", count(most as f64)));

        let wanted = workload.topics * workload.topic_partitions;
        if wanted > most {
            document.warn(&format!(
                "The topics have {} partitions, which is more than that: give them fewer.",
                count(wanted as f64)
            ));
        }
    }

    /// Warns about a network that is too slow. The speed of a card is known without a probe.
    fn check_network(&self, document: &mut Document) {
        let (workload, has_local_clients) = (self.workload, self.wishes.local_clients);
        let is_among_limits = self.capacity.is_some() && !has_local_clients;
        let Some(bandwidth) = self.network_bandwidth().filter(|_| !is_among_limits) else { return };
        // With local clients, only the records that this broker stores as a follower cross the network.
        let share = if has_local_clients { 1.0 - 1.0 / workload.replicas as f64 } else { 1.0 };
        let needed =
            (workload.rate * (workload.record_bytes + RECORD_OVERHEAD_BYTES)) as f64 * share;
        if needed > bandwidth / 2.0 {
            document.warn(&format!(
                "The rate needs {:.0} % of the network: {} MB/s of {} in each direction, replication included. \
                 Above 50 %, queues decide the latency: use a faster card, or add brokers.",
                needed / bandwidth * 100.0,
                count(needed / 1e6),
                count(bandwidth / 1e6)
            ));
        }
    }

    /// Says how much of the stored rate is left for producers.
    fn write_produced(&self, document: &mut Document, stored_max: f64) {
        let replicas = self.workload.replicas;
        if replicas > 1 {
            let produced = stored_max / replicas as f64;
            let reason = format!(
                "--replicas {replicas}: what producers can send to each broker. The rest is replication."
            );
            document.number("produced_records_per_second_max", produced as u64, &reason);
            document.summary.push(format!(
                "That includes replication: with {replicas} replicas, producers can send about {} \
                 records/s per broker.",
                count(two_digits(produced))
            ));
        }
    }

    fn write_speed(&self, document: &mut Document, capacity: &Capacity, log: LogSettings) {
        if let Some(disturbance) = &capacity.disturbance {
            document.warn(&format!(
                "The probe ran on a busy host ({disturbance}), so the predictions may be too \
                 pessimistic: probe again when it is quiet."
            ));
        }
        let list = |limits: &[Limit]| {
            limits
                .iter()
                .map(|(name, rate)| format!("{name} {}", count(*rate)))
                .collect::<Vec<_>>()
                .join("; ")
        };
        let remote = self.limits(capacity, log, Clients::Remote);
        let local = self.limits(capacity, log, Clients::Local);
        let Some((far, near)) = remote.first().zip(local.first()) else { return };
        let (name, most) = if self.wishes.local_clients { *near } else { *far };
        document.summary.push(format!(
            "Throughput: up to about {} records/s of {}, limited by {name}.",
            count(two_digits(most)),
            bytes(self.workload.record_bytes)
        ));
        let reason =
            format!("Durable, in batches, each record consumed once. Limits: {}.", list(&remote));
        document.number("records_per_second_max", far.1 as u64, &reason);
        self.write_produced(document, most);
        if capacity.broker.is_some() {
            let reason = format!(
                "The same with the clients on this host, as in `verify`. Limits: {}.",
                list(&local)
            );
            document.number("local_records_per_second_max", near.1 as u64, &reason);
        } else {
            document.warn(
                "The probe ran without a broker, so this is only the upper bound of the hardware.",
            );
        }
        let rate = self.workload.rate as f64;
        if rate > most / 2.0 {
            return document.warn(&format!(
                "The rate needs {:.0} % of {name}. Above 50 %, queues decide the latency: add brokers.",
                rate / most * 100.0
            ));
        }
        let Some(ack) = self.ack_time(capacity, log) else { return };
        let total = (ack.path_ns + ack.wait_ns + ack.commit_ns) as u64;
        let [path, wait, commit] =
            [ack.path_ns, ack.wait_ns, ack.commit_ns].map(|it| time(it as u64));
        let reason = format!(
            "One broker and a local client: {path} in client, loopback and shard, \
             {wait} behind the previous commit, {commit} for write and flush."
        );
        document.number("durable_p50_us", total / 1000, &reason);
        document.summary.push(format!(
            "Durable latency: {} (p50) at {} records/s.",
            time(total),
            count(rate)
        ));
        if let Some(peer) = &capacity.peer {
            let reason =
                "With two round trips as to the peer: from a remote client, and to a follower.";
            document.number(
                "replicated_p50_us",
                total / 1000 + peer.round_trip.p50_ns / 500,
                reason,
            );
        }
    }

    fn write_days(&self, document: &mut Document, lanes: u64) {
        // Directories on one file system share its space.
        let volumes = self
            .host
            .volumes
            .iter()
            .filter_map(|it| Some((it.mount.as_ref().map(|it| &it.majmin), it.free_bytes?)));
        let free = BTreeMap::from_iter(volumes)
            .into_values()
            .map(|free| free.saturating_sub(RESERVE_BYTES));
        let Some(free) = free.reduce(u64::saturating_add) else { return };
        let room = free.saturating_sub(lanes * LANE_SLACK_BYTES);
        let daily = |overhead| {
            (self.workload.record_bytes + overhead) as f64 * self.workload.rate as f64 * 86_400.0
        };
        let best = room as f64 / daily(RECORD_OVERHEAD_BYTES);
        let worst = room as f64 / 2.0 / daily(RECORD_OVERHEAD_BYTES + BATCH_OVERHEAD_BYTES);
        let rounded = |days: f64| (days * 100.0).floor() / 100.0;
        let reason = format!(
            "{} are free beyond the reserve and four segments per lane. Large batches, no dead space.",
            bytes(room)
        );
        document.set("disk_days_max", rounded(best), &reason);
        document.set(
            "disk_days_min",
            rounded(worst),
            "One record per batch, and segments that are half dead \
             before the cleaner rewrites them.",
        );
        document.summary.push(format!(
            "Disk: {} to {} days at {} records/s.",
            rounded(worst),
            rounded(best),
            count(self.workload.rate as f64)
        ));
        let kind = if self.workload.local_days.is_some() { "local retention" } else { "retention" };
        if let Some(days) = self.workload.days_on_disk().filter(|days| *days > worst) {
            let needed =
                bytes((days * 2.0 * daily(RECORD_OVERHEAD_BYTES + BATCH_OVERHEAD_BYTES)) as u64);
            let unit = if days.to_string() == "1" { "day" } else { "days" };
            document.warn(&format!(
                "A {kind} of {days} {unit} may need {needed}, and the disk has room for {}.",
                bytes(room)
            ));
        }
    }
}

/// Rounds to the two digits that a prediction can claim.
fn two_digits(value: f64) -> f64 {
    let unit = 10_f64.powf((value.log10().floor() - 1.0).max(0.0));
    (value / unit).round() * unit
}
