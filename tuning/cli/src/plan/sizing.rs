//! The `[sizing]` table: the planned load, and whether it fits the host.

use std::collections::BTreeMap;

use super::Planner;
use super::document::Document;
use super::model::{RECORD_OVERHEAD_BYTES, USED_SHARE_MAX, Usage};
use super::settings::LogSettings;
use crate::text::{bytes, count};

/// The broker's limit on the number of partitions in a cluster.
const PARTITIONS_MAX: u64 = 200_000;
/// Upper bound on the memory of an idle partition. A test in the bench checks this bound.
const PARTITION_BYTES: u64 = 2 << 10;
/// Combined size of an entry header and a batch header.
pub(super) const BATCH_OVERHEAD_BYTES: u64 = 64 + 44;
/// Space that a lane uses beyond its live records: four segments (invariant I16).
pub(super) const LANE_SLACK_BYTES: u64 = 4 * (256 << 20);
/// The default of `free_bytes_min`.
pub(super) const RESERVE_BYTES: u64 = 1 << 30;

impl Planner<'_> {
    pub fn write_sizing(&self, document: &mut Document, log: LogSettings) {
        let (workload, lanes) = (self.inputs.workload, self.shards() * log.lanes_per_shard);
        document.section("sizing");
        document.number(
            "records_per_second",
            workload.rate(),
            "--rate: records that this broker stores, as leader or follower.",
        );
        document.number(
            "record_bytes",
            workload.record_bytes,
            "--record-bytes: key and value, after compression.",
        );
        self.check_usage(document);
        self.write_days(document, lanes);
        self.write_bucket(document, lanes);
        document.number(
            "partitions_min",
            lanes,
            "With fewer busy partitions per broker, some lanes are idle.",
        );
        let most = self
            .inputs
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

    /// Warns about each resource for which the load leaves too little headroom.
    fn check_usage(&self, document: &mut Document) {
        for Usage { resource, share } in self.usages() {
            let sentence = format!("The load needs about {:.0} % of {resource}.", share * 100.0);
            if share > USED_SHARE_MAX {
                document.warn(&format!(
                    "{sentence} Above 50 %, queues decide the latency: use a larger host, or add brokers."
                ));
            } else {
                document.note(&sentence);
            }
        }

        match self.inputs.capacity.map(|capacity| &capacity.disturbance) {
            None => document.note(
                "The speed of the disk is unknown: run `corelog-tune probe`, then plan again.",
            ),
            Some(Some(disturbance)) => document.warn(&format!(
                "The probe ran on a busy host ({disturbance}), so these shares may be too high: \
                 probe again when it is quiet."
            )),
            Some(None) => {}
        }
    }

    fn write_days(&self, document: &mut Document, lanes: u64) {
        // Directories on one file system share its space.
        let volumes = self
            .inputs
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
            (self.inputs.workload.record_bytes + overhead) as f64
                * self.inputs.workload.rate() as f64
                * 86_400.0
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
            count(self.inputs.workload.rate() as f64)
        ));
        let kind =
            if self.inputs.workload.local_days.is_some() { "local retention" } else { "retention" };
        if let Some(days) = self.inputs.workload.days_on_disk().filter(|days| *days > worst) {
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
