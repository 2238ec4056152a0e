//! Histogram of durations with 16 buckets per power of two. A percentile is at most 6 % too high.

use std::time::Duration;

use corelog_protocol::histogram::Histogram;

/// A histogram of latencies. Each value is rounded up, by at most 6 %.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Latencies(Box<Histogram<4, { 61 << 4 }>>);

impl Latencies {
    /// Adds `nanos`, `count` times.
    pub(crate) fn add(&mut self, nanos: u64, count: u64) {
        self.0.add(nanos, count);
    }

    /// Number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.count()
    }

    /// The latency at the given quantile, such as 0.99. Returns None if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let rank = (self.count() as f64 * share.clamp(0.0, 1.0)).ceil() as u64;
        self.0.at_rank(rank).map(Duration::from_nanos)
    }

    /// The upper bound and count of each non-empty bucket, in ascending order. Useful for exporting to a metrics
    /// system.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        self.0.buckets().map(|(top, count)| (Duration::from_nanos(top), count))
    }

    /// The values that were added after `earlier` was copied from this histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(self.0.zip(&earlier.0, u64::saturating_sub).into())
    }

    /// The 99th percentile, ns. None if the histogram is empty.
    pub(crate) fn p99(&self) -> Option<u64> {
        // One value in 100 may be higher.
        let count = self.count();
        self.0.at_rank(count - count / 100)
    }

    pub(crate) fn clear(&mut self) {
        self.0.counts.fill(0);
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
