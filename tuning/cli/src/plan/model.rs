//! Estimates how much of the cores, the disk and the network a load needs. The estimates are rough, so a plan fills
//! each resource only to [`USED_SHARE_MAX`], and promises no rate and no latency. On a virtual machine, the
//! throughput of one broker can change by more than a third within an hour, so no probe could predict it.

use super::placement::Demand;
use super::{Goal, Inputs, Planner};
use crate::capacity::{Capacity, DEPTH_MAX, RecordCost};
use crate::host::distinct;
use crate::text::count;

/// Per-record overhead in a large batch: length, attributes, timestamp and offset deltas, and the key, value and header
/// lengths.
pub const RECORD_OVERHEAD_BYTES: u64 = 10;

/// Maximum utilization that a plan allows. Above it, queueing dominates the latency. The remaining capacity is headroom
/// for peaks and for a failed broker's load.
pub const USED_SHARE_MAX: f64 = 0.5;

/// CPU time per record and per byte, used unless a probe has measured them.
const ASSUMED_RECORD_NS: f64 = 1_000.0;
const ASSUMED_BYTE_NS: f64 = 2.0;
/// CPU time to receive, acknowledge and deliver a batch. The probe's batches are too large to reveal this cost.
const ASSUMED_BATCH_NS: f64 = 20_000.0;

/// If a core is busy for less than this fraction of a maximum-rate run, the core was not the bottleneck.
const SATURATED_SHARE: f64 = 0.8;

/// The fraction of a resource that the load needs, where 1 is all of it.
pub struct Usage {
    pub resource: &'static str,
    pub share: f64,
}

impl Inputs<'_> {
    /// The fewest shards outside the pools that can handle the load with headroom.
    pub fn demand(&self) -> Demand {
        let with_headroom = |cores: f64, load: String| Demand {
            shards: ((cores / USED_SHARE_MAX).ceil() as usize).max(1),
            reason: format!(
                "{load} about {cores:.2} cores, and a shard should be at most half busy. More \
                 shards would only add fsyncs."
            ),
        };
        if self.observed.is_some() {
            return with_headroom(self.busy_cores(), "The peak of the last hour takes".into());
        }
        if self.workload.rate.is_some() || self.wishes.goal == Goal::Latency {
            let load = format!("{} records/s take", count(self.workload.rate() as f64));
            return with_headroom(self.busy_cores(), load);
        }

        match self.network_bandwidth().filter(|_| !self.wishes.local_clients) {
            Some(bandwidth) => {
                let bytes = self.workload.record_bytes;
                let rate = bandwidth / (bytes + RECORD_OVERHEAD_BYTES) as f64;
                let load = "Without --rate, the plan is for a full network. That takes";
                with_headroom(rate * self.record_seconds(bytes), load.into())
            }
            None => Demand {
                shards: self.host.topology.cores.len(),
                reason: "Without --rate, each core that has no other role runs one.".into(),
            },
        }
    }

    /// CPU time per second used by the shards outside the pools.
    fn busy_cores(&self) -> f64 {
        match self.observed {
            Some(observed) => observed.busy_cores(),
            None => self.workload.rate() as f64 * self.record_seconds(self.workload.record_bytes),
        }
    }

    /// CPU time to store and deliver one record, including its share of the per-batch cost.
    pub fn record_seconds(&self, bytes: u64) -> f64 {
        let probed = self.capacity.and_then(|capacity| {
            let runs = capacity.broker.as_ref()?.records.iter();
            interpolate(runs.map(|run| (run.bytes, run.broker_ns)), bytes as f64)
        });
        let record_ns = probed.unwrap_or(ASSUMED_RECORD_NS + ASSUMED_BYTE_NS * bytes as f64);
        (record_ns + ASSUMED_BATCH_NS / self.workload.batch_records as f64) / 1e9
    }

    /// Bytes per second in each direction: the chosen card's speed, or else the bandwidth measured to a peer.
    ///
    /// Each stored record comes in once, from a producer or a leader. With R replicas, a broker leads one record in R
    /// and sends that record to R - 1 followers and one consumer. On average, each stored record therefore also goes
    /// out once.
    fn network_bandwidth(&self) -> Option<f64> {
        let megabits = self.card.and_then(|card| self.host.megabits(card));
        let peer = self.capacity.and_then(|capacity| capacity.peer.as_ref());
        let measured = peer.map(|peer| peer.bytes_per_second as f64);
        megabits.map(|megabits| f64::from(megabits) * 125e3).or(measured)
    }
}

impl Planner<'_> {
    /// The usage of each resource whose size is known.
    pub fn usages(&self) -> Vec<Usage> {
        let Inputs { host, capacity, wishes, workload, .. } = self.inputs;

        // The gain from an SMT sibling has not been measured, so it is counted as zero.
        // The load is spread evenly, so the slowest core saturates first.
        let cores = self.placement.ordinary_cores().iter().filter_map(|id| host.topology.core(*id));
        let speed = cores.clone().map(|core| core.speed).fold(1.0, f64::min);
        let physical = distinct(cores.map(|core| core.physical)).len() as f64;
        let cores = host.cgroup.quota_cores.map_or(physical, |quota| quota.min(physical));
        let share = self.inputs.busy_cores() / (cores * speed);
        let mut usages = vec![Usage { resource: "the cores of the shards", share }];

        let bytes = workload.rate() as f64 * (workload.record_bytes + RECORD_OVERHEAD_BYTES) as f64;
        if let Some(capacity) = capacity
            && let Some(bandwidth) = log_bandwidth(capacity, workload.record_bytes)
        {
            usages.push(Usage { resource: "the disk", share: bytes / bandwidth });
        }
        if let Some(bandwidth) = self.inputs.network_bandwidth() {
            // With local clients, only the records that this broker stores as a follower cross the network.
            let local = if wishes.local_clients { bytes / workload.replicas as f64 } else { 0.0 };
            usages.push(Usage { resource: "the network", share: (bytes - local) / bandwidth });
        }
        usages
    }
}

/// Returns the log's durable bandwidth in bytes per second. If the probed broker had CPU time to spare with the largest
/// records, the disk was the bottleneck, so the broker's measured throughput is the answer. Otherwise, this falls back
/// to the disk's raw durable write rate.
fn log_bandwidth(capacity: &Capacity, record_bytes: u64) -> Option<f64> {
    let runs = || capacity.broker.iter().flat_map(|broker| &broker.records);
    let busy = |run: &RecordCost| {
        run.records_per_second as f64 * run.broker_ns.max(run.client_ns) as f64 / 1e9
    };
    match runs().max_by_key(|run| run.bytes).is_some_and(|run| busy(run) < SATURATED_SHARE) {
        true => {
            let nearest = runs()
                .filter(|run| busy(run) < SATURATED_SHARE)
                .min_by_key(|run| run.bytes.abs_diff(record_bytes))?;
            Some(
                nearest.records_per_second as f64
                    * nearest.bytes.saturating_add(RECORD_OVERHEAD_BYTES) as f64,
            )
        }
        false => capacity.disk.durable_bandwidth(DEPTH_MAX).map(|rate| rate as f64),
    }
}

/// Interpolates linearly. The value is constant below the first point, and is extrapolated above the last one without
/// ever decreasing. Returns `None` with fewer than two points.
fn interpolate(points: impl IntoIterator<Item = (u64, u64)>, x: f64) -> Option<f64> {
    let points: Vec<_> = distinct(points).into_iter().map(|(x, y)| (x as f64, y as f64)).collect();
    let pair = points.windows(2).find(|pair| x <= pair[1].0).or(points.windows(2).next_back())?;
    let ((x0, y0), (x1, y1)) = (pair[0], pair[1]);
    Some((y0 + (y1 - y0) * (x - x0).max(0.0) / (x1 - x0).max(1.0)).max(y0.min(y1)))
}
