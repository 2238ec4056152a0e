//! Stage times of all acknowledged produce requests since startup. All shards have the same buckets, so their
//! histograms can be summed, and two readings can be subtracted.

use std::sync::LazyLock;

use corelog_base::io::time::Nanos;
use corelog_health::activity::{BOUNDS, FIRST_BOUND_US};
use corelog_protocol::histogram::Histogram;
use corelog_protocol::produce::StageTimes;

/// Counter names, in the order of [`StageHistograms::each_counter`].
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let of_stage = |stage| {
        let bounds = (0..BOUNDS).map(|at| format!("le_{}", FIRST_BOUND_US << at));
        bounds
            .chain(["count".into(), "sum_us".into()])
            .map(move |end| format!("stage_{stage}_{end}"))
    };
    StageTimes::NAMES.into_iter().chain(["total"]).flat_map(of_stage).collect()
});

#[derive(Debug, Default)]
pub struct StageHistograms {
    stages: [Stage; StageTimes::NAMES.len()],
    total: Stage,
}

#[derive(Debug, Default)]
struct Stage {
    /// One bucket per power of two, in multiples of the first bound. The last bucket has no upper bound.
    buckets: Histogram<0, { BOUNDS + 1 }>,
    sum_ns: u128,
}

impl StageHistograms {
    #[inline]
    pub fn record(&mut self, stages: StageTimes, total: Nanos) {
        for (histogram, ns) in self.stages.iter_mut().zip(stages.to_array()) {
            histogram.record(ns.into());
        }
        self.total.record(total.0);
    }

    pub fn total_buckets(&self) -> Vec<u64> {
        self.total.buckets.counts.into()
    }

    /// Visits `stage_flush_le_8` and similar counters. Buckets are cumulative, as in Prometheus.
    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        let values = self.stages.iter().chain([&self.total]).flat_map(Stage::values);
        NAMES.iter().zip(values).for_each(|(name, value)| visit(name, value));
    }
}

impl Stage {
    #[inline]
    fn record(&mut self, ns: u64) {
        self.sum_ns += u128::from(ns);
        self.buckets.add(ns.saturating_sub(1) / (FIRST_BOUND_US * 1_000), 1);
    }

    fn values(&self) -> impl Iterator<Item = u64> {
        let cumulative = self.buckets.counts.iter().scan(0, |sum, count| {
            *sum += count;
            Some(*sum)
        });
        cumulative.chain([(self.sum_ns / 1_000) as u64])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_include_their_bound_and_all_lower_buckets() {
        let mut histograms = StageHistograms::default();
        for flush_ns in [0, 8_000, 8_001, 16_000, 16_001, 4_200_000_000] {
            histograms.record(StageTimes { flush_ns, ..StageTimes::default() }, Nanos(0));
        }
        let mut counters = std::collections::BTreeMap::new();
        histograms.each_counter(|name, value| _ = counters.insert(name.to_owned(), value));
        let ends = ["le_8", "le_16", "le_32", "le_4194304", "count", "sum_us"];
        assert_eq!(
            ends.map(|end| counters[&format!("stage_flush_{end}")]),
            [2, 4, 5, 5, 6, 4_200_048]
        );
    }
}
