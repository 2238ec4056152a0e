//! Histogram of durations with 16 buckets per power of two. A percentile is at most 6 % too high.

use std::time::Duration;

use corelog_protocol::histogram::{bucket_max, bucket_of};

const LINEAR_BITS: u32 = 4;
const BUCKETS: usize = 61 << LINEAR_BITS;

/// A histogram of latencies. Each value is rounded up, by at most 6 %.
#[derive(Clone, PartialEq, Eq)]
pub struct Latencies {
    buckets: Vec<u64>,
    count: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        Self { buckets: vec![0; BUCKETS], count: 0 }
    }
}

impl Latencies {
    /// Adds `nanos`, `count` times.
    pub(crate) fn add(&mut self, nanos: u64, count: u64) {
        if let Some(bucket) = self.buckets.get_mut(bucket_of::<LINEAR_BITS>(nanos)) {
            *bucket += count;
            self.count += count;
        }
    }

    /// Number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The latency at the given quantile, such as 0.99. Returns None if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let rank = (self.count as f64 * share.clamp(0.0, 1.0)).ceil() as u64;
        self.at_rank(rank)
    }

    /// The latency at this position in ascending order, counting from 1.
    fn at_rank(&self, rank: u64) -> Option<Duration> {
        let mut seen = 0;
        self.buckets().find_map(|(top, count)| {
            seen += count;
            (seen >= rank).then_some(top)
        })
    }

    /// The upper bound and count of each non-empty bucket, in ascending order. Useful for exporting to a metrics
    /// system.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        let used = self.buckets.iter().enumerate().filter(|(_, count)| **count > 0);
        used.map(|(number, count)| {
            (Duration::from_nanos(bucket_max::<LINEAR_BITS>(number)), *count)
        })
    }

    /// The values that were added after `earlier` was copied from this histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let pairs = self.buckets.iter().zip(&earlier.buckets);
        let buckets: Vec<_> = pairs.map(|(now, then)| now.saturating_sub(*then)).collect();
        Self { count: buckets.iter().sum(), buckets }
    }

    /// The 99th percentile, ns. None if the histogram is empty.
    pub(crate) fn p99(&self) -> Option<u64> {
        // One value in 100 may be higher.
        self.at_rank(self.count - self.count / 100).map(|top| top.as_nanos() as u64)
    }

    pub(crate) fn clear(&mut self) {
        self.buckets.fill(0);
        self.count = 0;
    }
}

impl std::fmt::Debug for Latencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.buckets()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_top_is_at_most_6_percent_above_each_number() {
        let edges = (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, (1 << bit) + 1]);
        for nanos in edges.chain([1_000_000, 123_456_789, u64::MAX]) {
            let bucket = bucket_of::<LINEAR_BITS>(nanos);
            assert!(bucket < BUCKETS, "{nanos}");
            let top = bucket_max::<LINEAR_BITS>(bucket);
            assert!(top >= nanos, "{nanos}: {top}");
            assert!(top - nanos <= nanos / 16, "{nanos}: {top}");
            assert!(bucket == 0 || bucket_max::<LINEAR_BITS>(bucket - 1) < nanos, "{nanos}");
        }
    }

    #[test]
    fn quantiles_of_an_interval_leave_out_the_earlier_values() {
        let mut all = Latencies::default();
        all.add(5, 1_000);
        let earlier = all.clone();
        all.add(10, 3);
        all.add(20, 1);
        let quantiles = [0.0, 0.75, 0.76].map(|share| all.since(&earlier).quantile(share));
        assert_eq!(quantiles, [10, 10, 20].map(|nanos| Some(Duration::from_nanos(nanos))));
    }

    #[test]
    fn p99_ignores_one_value_in_100() {
        let mut all = Latencies::default();
        assert_eq!(all.p99(), None);
        all.add(10, 99);
        all.add(31, 1);
        assert_eq!(all.p99(), Some(10));
        all.add(31, 1);
        assert_eq!(all.p99(), Some(31));
        all.clear();
        all.add(7, 1);
        assert_eq!((all.p99(), all.count()), (Some(7), 1));
    }
}
