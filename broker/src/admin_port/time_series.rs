//! Time series of the cluster's last hour, in ten-second slots, built from the health reports of all brokers.
//!
//! Every broker keeps its own time series in memory, so the series need no quorum and survive the failure of other
//! brokers. Each series has a fixed size of 360 data points. There is a series for every core, and for at most 100
//! topics, 100 groups and 100 queues.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use corelog::{BrokerId, ShardId, SlowRequest, TopicId};
use corelog_admin::figures::{percent, time_of_rank};
use corelog_health::activity::{BOUNDS, Backlog, FIRST_BOUND_US, ShardTotals};
use corelog_health::report::BrokerReport;
use corelog_replica::Traffic;
use serde::Serialize;

pub const SLOT_MS: u64 = 10_000;
pub const SLOTS: u64 = 360;
/// Maximum number of topics with a series. The same limit applies to groups and to queues.
const SERIES_MAX: usize = 100;
/// The weight of a series is a moving average over about this many slots (five minutes).
const WEIGHT_SLOTS: f64 = 30.0;
/// Maximum number of slow requests kept per slot, each from a different core.
const REQUESTS_MAX: usize = 8;
/// Two reports refer to the same request if their end times differ by less than this.
const SAME_REQUEST_MS: u64 = 50;

/// Unix time in ms, divided by [`SLOT_MS`], so that a slot has the same number on all brokers.
pub type Slot = u64;
/// A core is identified by the shard that it runs.
pub type Core = (BrokerId, ShardId);
/// A queue's topic and name.
pub type QueueName = (TopicId, Box<str>);

/// The work of one core or of all cores, in one slot. Rates are per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, schemars::JsonSchema)]
pub struct Load {
    /// CPU utilization in percent. When aggregated over all cores, this is the value of the busiest core.
    pub busy_percent: u64,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Produce latency inside the broker, or `None` if there were no requests.
    pub p50_us: Option<u32>,
    pub p99_us: Option<u32>,
    pub max_us: Option<u32>,
}

/// Data points by slot, oldest first. A slot for which nothing is known has no data point.
#[derive(Debug)]
pub struct Series<T>(VecDeque<(Slot, T)>);

impl<T> Default for Series<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Series<T> {
    pub fn at(&self, slot: Slot) -> Option<&T> {
        let index = self.0.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
        Some(&self.0[index].1)
    }

    pub fn iter(&self) -> impl Iterator<Item = &(Slot, T)> {
        self.0.iter()
    }

    fn push(&mut self, slot: Slot, point: T) {
        self.expire(slot);
        self.0.push_back((slot, point));
    }

    /// Drops the data points that are at least an hour older than this slot. Returns whether any are left.
    fn expire(&mut self, now: Slot) -> bool {
        while self.0.pop_front_if(|(slot, _)| *slot + SLOTS <= now).is_some() {}
        !self.0.is_empty()
    }
}

/// A data point with a weight. The weight decides whether a [`Busiest`] keeps the point's series.
pub trait Weighted {
    fn weight(&self) -> f64;
}

impl Weighted for Traffic {
    fn weight(&self) -> f64 {
        self.bytes_in as f64 + self.bytes_out as f64
    }
}

impl Weighted for Backlog {
    fn weight(&self) -> f64 {
        self.records as f64
    }
}

/// The series of at most [`SERIES_MAX`] names.
#[derive(Debug)]
pub struct Busiest<Name, T>(BTreeMap<Name, Tracked<T>>);

#[derive(Debug)]
struct Tracked<T> {
    weight: f64,
    series: Series<T>,
}

impl<Name, T> Default for Busiest<Name, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Name: Ord + Clone, T: Weighted> Busiest<Name, T> {
    pub fn get(&self, name: &Name) -> Option<&Series<T>> {
        self.0.get(name).map(|tracked| &tracked.series)
    }

    /// Returns the series, busiest first.
    pub fn ranked(&self) -> impl Iterator<Item = (&Name, &Series<T>)> {
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_by(|(_, left), (_, right)| right.weight.total_cmp(&left.weight));
        all.into_iter().map(|(name, tracked)| (name, &tracked.series))
    }

    /// Adds the data points of a slot. A new name evicts the least busy name only if the new name has more than twice
    /// the weight. Otherwise, names with the same load would keep replacing each other, and none would build up a time
    /// series.
    fn push(&mut self, slot: Slot, mut points: BTreeMap<Name, T>) {
        self.0.retain(|name, tracked| {
            let point = points.remove(name);
            tracked.weight +=
                (point.as_ref().map_or(0.0, T::weight) - tracked.weight) / WEIGHT_SLOTS;
            if let Some(point) = point {
                tracked.series.push(slot, point);
            }
            tracked.series.expire(slot)
        });
        let mut new: Vec<_> = points.into_iter().collect();
        new.sort_by(|(_, left), (_, right)| right.weight().total_cmp(&left.weight()));
        for (name, point) in new {
            if self.0.len() == SERIES_MAX {
                let idlest = self
                    .0
                    .iter()
                    .min_by(|(_, left), (_, right)| left.weight.total_cmp(&right.weight));
                let replaced = idlest.filter(|(_, idlest)| point.weight() > 2.0 * idlest.weight);
                let Some(replaced) = replaced.map(|(name, _)| name.clone()) else { break };
                self.0.remove(&replaced);
            }
            let weight = point.weight();
            self.0.insert(name, Tracked { weight, series: Series([(slot, point)].into()) });
        }
    }
}

#[derive(Debug, Default)]
pub struct TimeSeries {
    cluster: Series<Load>,
    cores: BTreeMap<Core, Series<Load>>,
    topics: Busiest<TopicId, Traffic>,
    groups: Busiest<Box<str>, Backlog>,
    queues: Busiest<QueueName, Backlog>,
    slow_requests: Series<Vec<(BrokerId, SlowRequest)>>,
    open: OpenSlot,
    meters: BTreeMap<Core, Meter>,
}

/// The slot that is still being filled.
#[derive(Debug, Default)]
struct OpenSlot {
    slot: Slot,
    samples: u64,
    /// The rates, summed over all samples.
    topics: BTreeMap<TopicId, Traffic>,
    /// The latest backlogs.
    groups: BTreeMap<Box<str>, Backlog>,
    queues: BTreeMap<QueueName, Backlog>,
}

/// One core within the open slot. Times are in ms, by the clock of the core's broker.
#[derive(Debug, Default)]
struct Meter {
    /// The reading at the start of the slot, and the latest one.
    first: Reading,
    last: Reading,
    slowest: Option<SlowRequest>,
    /// End time of the latest reported request.
    latest_end_ms: u64,
    /// A request that ended at or before this time belongs to an earlier slot.
    counted_until_ms: u64,
}

#[derive(Clone, Debug, Default)]
struct Reading {
    wall_ms: u64,
    totals: ShardTotals,
}

impl TimeSeries {
    /// Adds the current reports of the reachable brokers. To be called about once a second.
    pub fn sample<'a>(
        &mut self,
        now_ms: u64,
        reports: impl Iterator<Item = (BrokerId, &'a BrokerReport)>,
    ) {
        let slot = now_ms / SLOT_MS;
        if slot < self.open.slot {
            // The clock was set back, so the data points would be out of order.
            *self = Self::default();
        }
        if slot != self.open.slot {
            self.close_slot(slot);
        }
        self.open.samples += 1;
        for (broker, report) in reports {
            for &(topic, rates) in &report.topic_rates {
                *self.open.topics.entry(topic).or_default() += rates;
            }
            self.open.groups.extend(report.activity.backlogs.groups.iter().cloned());
            self.open.queues.extend(report.activity.backlogs.queues.iter().cloned());
            for (shard, totals) in (0..).map(ShardId).zip(&report.activity.shards) {
                let slowest = report.activity.slowest.iter().find(|request| request.shard == shard);
                let reading = Reading { wall_ms: report.wall_ms, totals: totals.clone() };
                self.meters
                    .entry((broker, shard))
                    .or_insert_with(|| Meter::new(&reading))
                    .sample(reading, slowest);
            }
        }
    }

    fn close_slot(&mut self, next: Slot) {
        let OpenSlot { slot, samples, mut topics, groups, queues } =
            std::mem::replace(&mut self.open, OpenSlot { slot: next, ..OpenSlot::default() });
        for rates in topics.values_mut() {
            let Traffic { bytes_in, records_in, bytes_out, requests } = rates;
            for sum in [bytes_in, records_in, bytes_out, requests] {
                *sum = sum.div_ceil(samples);
            }
        }
        self.topics.push(slot, topics);
        self.groups.push(slot, groups);
        self.queues.push(slot, queues);

        let (mut all, mut all_buckets, mut requests) = (None::<Load>, [0; BOUNDS + 1], Vec::new());
        self.meters.retain(|&core, meter| {
            let Some((load, buckets, slowest)) = meter.close_slot() else { return false };
            self.cores.entry(core).or_default().push(slot, load);
            all = Some(all.unwrap_or_default().and(load));
            for (sum, count) in all_buckets.iter_mut().zip(buckets) {
                *sum = count.saturating_add(*sum);
            }
            requests.extend(slowest.map(|request| (core.0, request)));
            true
        });
        self.cores.retain(|_, series| series.expire(slot));
        if let Some(all) = all {
            self.cluster.push(slot, all.with_percentiles(&all_buckets));
        }
        requests.sort_by_key(|(_, request)| Reverse(request.total_us));
        requests.truncate(REQUESTS_MAX);
        requests.shrink_to_fit();
        self.slow_requests.push(slot, requests);
    }

    /// The slot after the last complete one.
    pub fn end(&self) -> Slot {
        self.open.slot
    }

    pub fn cluster(&self) -> &Series<Load> {
        &self.cluster
    }

    pub fn core(&self, core: Core) -> Option<&Series<Load>> {
        self.cores.get(&core)
    }

    /// The traffic series of the topics. An idle topic has no data point.
    pub fn topics(&self) -> &Busiest<TopicId, Traffic> {
        &self.topics
    }

    pub fn groups(&self) -> &Busiest<Box<str>, Backlog> {
        &self.groups
    }

    pub fn queues(&self) -> &Busiest<QueueName, Backlog> {
        &self.queues
    }

    /// The slowest requests of each slot, slowest first.
    pub fn slow_requests(&self) -> &Series<Vec<(BrokerId, SlowRequest)>> {
        &self.slow_requests
    }
}

impl Meter {
    fn new(first: &Reading) -> Self {
        Self { first: first.clone(), last: first.clone(), ..Self::default() }
    }

    fn sample(&mut self, reading: Reading, slowest: Option<&SlowRequest>) {
        let wall_ms = reading.wall_ms;
        // The totals of a restarted broker begin at 0, and its clock may have been set back.
        if wall_ms < self.last.wall_ms || reading.totals.sampled_us < self.last.totals.sampled_us {
            *self = Self { slowest: self.slowest.take(), ..Self::new(&reading) };
        }
        self.last = reading;
        let Some(request) = slowest else { return };
        // A request stays in the reports for two seconds, and must not be counted in two slots.
        let end_ms = wall_ms.saturating_sub(request.age_ms.into());
        if end_ms > self.counted_until_ms.saturating_add(SAME_REQUEST_MS) {
            self.latest_end_ms = self.latest_end_ms.max(end_ms);
            if self.slowest.as_ref().is_none_or(|known| request.total_us >= known.total_us) {
                self.slowest = Some(request.clone());
            }
        }
    }

    /// Returns the load, the produce latency histogram and the slowest request, or `None` if no new report has arrived.
    fn close_slot(&mut self) -> Option<(Load, Vec<u64>, Option<SlowRequest>)> {
        let Reading { wall_ms: begin_ms, totals: before } =
            std::mem::replace(&mut self.first, self.last.clone());
        let Reading { wall_ms: end_ms, totals: after } = &self.last;
        let elapsed_ms = end_ms.checked_sub(begin_ms).filter(|ms| *ms > 0)?;
        self.counted_until_ms = self.latest_end_ms;
        let grown = |total: fn(&ShardTotals) -> u64| total(after).saturating_sub(total(&before));
        let rate = |total| grown(total).saturating_mul(1_000).div_ceil(elapsed_ms);
        let buckets = after.produce_buckets.iter().zip(&before.produce_buckets);
        let buckets: Vec<u64> =
            buckets.map(|(after, before)| after.saturating_sub(*before)).collect();
        let load = Load {
            busy_percent: percent(
                grown(|totals| totals.busy_us),
                grown(|totals| totals.sampled_us),
            ),
            records_in: rate(|totals| totals.records_in),
            bytes_in: rate(|totals| totals.bytes_in),
            bytes_out: rate(|totals| totals.bytes_out),
            max_us: self.slowest.as_ref().map(|request| request.total_us),
            ..Load::default()
        };
        Some((load.with_percentiles(&buckets), buckets, self.slowest.take()))
    }
}

impl Load {
    /// Combines the load of two cores. Each latency is the worse of the two.
    pub fn and(self, other: Self) -> Self {
        Self {
            busy_percent: self.busy_percent.max(other.busy_percent),
            records_in: self.records_in.saturating_add(other.records_in),
            bytes_in: self.bytes_in.saturating_add(other.bytes_in),
            bytes_out: self.bytes_out.saturating_add(other.bytes_out),
            p50_us: self.p50_us.max(other.p50_us),
            p99_us: self.p99_us.max(other.p99_us),
            max_us: self.max_us.max(other.max_us),
        }
    }

    fn with_percentiles(self, buckets: &[u64]) -> Self {
        let (mut cumulative, mut count) = (BTreeMap::new(), 0u64);
        for (index, requests) in buckets.iter().enumerate() {
            count = count.saturating_add(*requests);
            cumulative.insert(FIRST_BOUND_US << index, count);
        }
        // Interpolating within the last bucket may yield a latency above that of the slowest request.
        let time = |share: f64| {
            let time_us = time_of_rank(&cumulative, share * count as f64) as u32;
            (count > 0).then(|| time_us.min(self.max_us.unwrap_or(u32::MAX)))
        };
        Self { p50_us: time(0.5), p99_us: time(0.99), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000 * SLOT_MS;
    const CORE: Core = (BrokerId(1), ShardId(0));

    /// The report of a broker that has run for `uptime` seconds, with 100 records and one request of 1 ms per second.
    fn report(second: u64, uptime: u64) -> BrokerReport {
        let mut report =
            BrokerReport { wall_ms: START_MS + second * 1_000, ..BrokerReport::default() };
        let mut produce_buckets = vec![0; BOUNDS + 1];
        produce_buckets[7] = uptime;
        let (sampled_us, records_in) = (uptime * 1_000_000, uptime * 100);
        report.activity.shards =
            vec![ShardTotals { sampled_us, records_in, produce_buckets, ..Default::default() }];
        report
    }

    fn add(time_series: &mut TimeSeries, report: &BrokerReport) {
        time_series.sample(report.wall_ms, [(CORE.0, report)].into_iter());
    }

    fn points<T: Copy, U>(series: &Series<T>, value: impl Fn(T) -> U) -> Vec<U> {
        series.iter().map(|(_, point)| value(*point)).collect()
    }

    #[test]
    fn rates_and_percentiles_survive_missed_reports_and_a_restart() {
        let mut time_series = TimeSeries::default();
        for second in (0..=30).filter(|second| second % 4 != 1) {
            add(
                &mut time_series,
                &report(second, if second < 14 { 500 + second } else { second - 14 }),
            );
        }
        let loads = points(time_series.core(CORE).unwrap(), |load| (load.records_in, load.p50_us));
        assert_eq!(loads, [(100, Some(768)); 3]);
    }

    #[test]
    fn slow_request_at_the_end_of_a_slot_counts_once() {
        let mut time_series = TimeSeries::default();
        for second in 0..=20 {
            let mut report = report(second, second);
            if let 9 | 10 = second {
                let age_ms = 100 + (second as u32 - 9) * 1_000;
                report.activity.slowest =
                    vec![SlowRequest { age_ms, total_us: 90_000, ..Default::default() }];
            }
            add(&mut time_series, &report);
        }
        assert_eq!(points(time_series.cluster(), |load| load.max_us), [Some(90_000), None]);
    }

    #[test]
    fn size_is_bounded_and_a_busy_topic_replaces_only_the_idlest() {
        let mut time_series = TimeSeries::default();
        let busy = TopicId(9_999);
        for second in (0..2 * SLOTS * 10).step_by(5) {
            let mut report = report(second, second);
            // In addition to the first hundred topics, new topics with the same load keep appearing.
            let equal = (0..100).chain(second + 10_000..second + 10_100).take(if second < 10 {
                100
            } else {
                200
            });
            let rates = |bytes_in| Traffic { bytes_in, ..Traffic::default() };
            report.topic_rates = equal.map(|id| (TopicId(id as _), rates(10))).collect();
            report.topic_rates.extend((second > 7_000).then_some((busy, rates(1_000))));
            add(&mut time_series, &report);
        }
        let ranked: Vec<_> = time_series.topics().ranked().collect();
        assert_eq!((ranked.len(), *ranked[0].0), (SERIES_MAX, busy));
        assert!(ranked[1..].iter().all(|(_, series)| series.iter().count() == SLOTS as usize));
        assert_eq!(time_series.cluster().iter().count(), SLOTS as usize);
    }

    #[test]
    fn clock_that_is_set_back_starts_a_new_history() {
        let mut time_series = TimeSeries::default();
        (100..130).chain(0..=10).for_each(|second| add(&mut time_series, &report(second, second)));
        assert_eq!(time_series.cluster().iter().count(), 1);
    }
}
