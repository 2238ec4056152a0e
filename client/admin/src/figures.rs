//! Per-shard statistics, computed from two readings of a broker's counters.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog::cluster::TopicLoad;
use corelog::{BrokerId, ShardId, StageTimes, StatusReply};
use schemars::JsonSchema;
use serde::Serialize;

use crate::results;

results! {
    /// One shard's activity between two readings. The fields are the keys of `top --json`.
    struct ShardFigures(broker: BrokerId, shard: ShardId, now: &Counters<'_>, grown: &Counters<'_>, elapsed_ms: u64) {
        broker: u32 = broker.0,
        shard: u16 = shard.0,
        busy_percent: u64 = percent(grown.get("busy_us"), grown.get("sampled_us")),
        stolen_percent: u64 = percent(grown.get("stolen_us"), grown.get("sampled_us")),
        /// Batches that are waiting for their commit or for space in a log.
        queue: u64 = now.get("batches_pending").saturating_add(now.get("batches_waiting")),
        per_second: Rates = Rates::of(&|name: &str| grown.get(name).saturating_mul(1_000) / elapsed_ms),
        peak: Peak = Peak::of(now),
        /// Produce latency inside the broker.
        produce: Latency = grown.latency("total"),
        stages: Vec<Latency> = StageTimes::NAMES.map(|stage| grown.latency(stage)).into(),
        commits: CommitTimes = CommitTimes::of(now),
        // Shard 0 also counts the metadata lane.
        lanes: u64 = now.get("lanes").saturating_sub((shard.0 == 0).into()),
        lanes_led: u64 = now.get("lanes_led"),
        connections: u64 = now.get("connections"),
        memory_used_bytes: u64 = now.get("memory_used_bytes"),
        memory_budget_bytes: u64 = now.get("memory_budget_bytes"),
        /// The pool for which the shard is reserved.
        pool: Option<String> = None,
        /// The shard's topics, sorted by bytes, highest first.
        topics: Vec<TopicFigures> = Vec::new(),
    }

    struct Rates(rate: &dyn Fn(&str) -> u64) {
        records_in: u64 = rate("records_in"),
        bytes_in: u64 = rate("batch_bytes_in"),
        bytes_out: u64 = rate("fetch_bytes_out"),
        commits: u64 = rate("log_commits") + rate("journal_writes"),
    }

    /// The highest load of any 5 s in the last hour. Rates are per second.
    struct Peak(now: &Counters<'_>) {
        busy_percent: u64 = now.get("peak_busy_percent"),
        records_in: u64 = now.get("peak_records_in"),
        bytes_in: u64 = now.get("peak_bytes_in"),
    }

    /// Disk latencies over the last one to two minutes, as leader and as follower.
    struct CommitTimes(now: &Counters<'_>) {
        write_p50_us: u64 = now.get("commit_write_p50_us"),
        write_p99_us: u64 = now.get("commit_write_p99_us"),
        flush_p50_us: u64 = now.get("commit_flush_p50_us"),
        flush_p99_us: u64 = now.get("commit_flush_p99_us"),
    }
}

/// A topic's traffic on one shard, per second, over the last complete 5 s interval.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct TopicFigures {
    pub topic: String,
    pub lanes: Vec<u32>,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// Latency of one stage, or 0 if no request has spent time in it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Latency {
    pub stage: &'static str,
    pub mean_us: u64,
    pub p50_us: u64,
    pub p99_us: u64,
}

/// Counters of one shard, by name.
pub struct Counters<'a>(BTreeMap<&'a str, u64>);

impl ShardFigures {
    pub fn between(broker: BrokerId, before: &StatusReply, after: &StatusReply) -> Vec<Self> {
        // A restarted broker's counters start from 0.
        let start = StatusReply::default();
        let before = if after.uptime_ms < before.uptime_ms { &start } else { before };
        let elapsed_ms = (after.uptime_ms - before.uptime_ms).max(1);
        let of = |shard: ShardId| {
            let now = Counters::of(after, shard);
            let grown = now.minus(&Counters::of(before, shard));
            Self::of(broker, shard, &now, &grown, elapsed_ms)
        };
        after.shards.iter().map(|counters| of(counters.shard)).collect()
    }

    /// Selects this shard's entries from the topic loads that the broker reported.
    pub fn set_topics(&mut self, loads: &[TopicLoad]) {
        let mut sums: BTreeMap<&str, TopicFigures> = BTreeMap::new();
        for load in loads.iter().filter(|load| load.shard.0 == self.shard) {
            let sum = sums.entry(&load.topic).or_default();
            sum.topic.clone_from(&load.topic);
            sum.lanes.push(load.lane.0);
            sum.records_in = sum.records_in.saturating_add(load.records_in);
            sum.bytes_in = sum.bytes_in.saturating_add(load.bytes_in);
            sum.bytes_out = sum.bytes_out.saturating_add(load.bytes_out);
        }
        self.topics = sums.into_values().collect();
        self.topics.sort_by_key(|topic| Reverse(topic.bytes_in.saturating_add(topic.bytes_out)));
    }

    /// The broker and shard numbers.
    pub fn id(&self) -> (u32, u16) {
        (self.broker, self.shard)
    }
}

pub fn percent(part: u64, whole: u64) -> u64 {
    (part.saturating_mul(100) / whole.max(1)).min(100)
}

impl<'a> Counters<'a> {
    fn of(status: &'a StatusReply, shard: ShardId) -> Self {
        let values = status.shards.iter().filter(|it| it.shard == shard).flat_map(|it| &it.values);
        Self(status.names.iter().map(String::as_str).zip(values.copied()).collect())
    }

    fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    fn minus(&self, before: &Self) -> Self {
        Self(
            self.0
                .iter()
                .map(|(name, value)| (*name, value.saturating_sub(before.get(name))))
                .collect(),
        )
    }

    fn latency(&self, stage: &'static str) -> Latency {
        let [count, sum_us] =
            ["count", "sum_us"].map(|end| self.get(&format!("stage_{stage}_{end}")));
        let prefix = format!("stage_{stage}_le_");
        let buckets = self
            .0
            .iter()
            .filter_map(|(name, count)| Some((name.strip_prefix(&prefix)?.parse().ok()?, *count)));
        let buckets = buckets.collect();
        let [p50_us, p99_us] =
            [0.5, 0.99].map(|share| time_of_rank(&buckets, share * count as f64).min(sum_us));
        Latency { stage, mean_us: sum_us / count.max(1), p50_us, p99_us }
    }
}

/// Interpolates within a bucket, as Prometheus does. `buckets` holds upper bounds with cumulative counts.
pub fn time_of_rank(buckets: &BTreeMap<u64, u64>, rank: f64) -> u64 {
    let (mut low, mut below) = (0.0, 0.0);
    for (high, count) in buckets.iter().map(|(high, count)| (*high as f64, *count as f64)) {
        if count >= rank && count > below {
            return (low + (high - low) * (rank - below) / (count - below)) as u64;
        }
        (low, below) = (high, count);
    }
    low as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(uptime_ms: u64, values: [u64; 5]) -> StatusReply {
        let names = [
            "records_in",
            "stage_total_le_64",
            "stage_total_le_128",
            "stage_total_count",
            "stage_total_sum_us",
        ];
        let shards = vec![corelog::ShardCounters { shard: ShardId(0), values: values.into() }];
        StatusReply { uptime_ms, names: names.map(String::from).into(), shards }
    }

    #[test]
    fn figures_cover_only_the_time_since_the_previous_reading_or_the_restart() {
        let before = status(9_000, [900, 900, 900, 900, 5_000]);
        for after in [
            status(9_500, [1_000, 900, 1_000, 1_000, 14_000]),
            status(500, [100, 0, 100, 100, 9_000]),
        ] {
            let figures = ShardFigures::between(BrokerId(1), &before, &after).remove(0);
            let Latency { mean_us, p50_us, p99_us, .. } = figures.produce;
            assert_eq!(
                [figures.per_second.records_in, mean_us, p50_us, p99_us],
                [200, 90, 96, 127]
            );
        }
    }
}
