//! A histogram with log-linear buckets, as in HdrHistogram (Tene, 2012).

/// Counts values in `LEN` buckets. The last bucket also takes all larger values.
///
/// Each power of two is split into `2^BITS` buckets, so a bucket's largest value is at most `1 / 2^BITS` above any of
/// its values. Values below `2^(BITS + 1)` have a bucket each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram<const BITS: u32, const LEN: usize> {
    /// The number of values in each bucket.
    pub counts: [u64; LEN],
}

impl<const BITS: u32, const LEN: usize> Default for Histogram<BITS, LEN> {
    fn default() -> Self {
        Self { counts: [0; LEN] }
    }
}

impl<const BITS: u32, const LEN: usize> Histogram<BITS, LEN> {
    /// Adds `value`, `count` times.
    #[inline]
    pub fn add(&mut self, value: u64, count: u64) {
        let shift = (value | 1).ilog2().saturating_sub(BITS);
        let bucket = ((u64::from(shift) << BITS) + (value >> shift)) as usize;
        self.counts[bucket.min(LEN - 1)] += count;
    }

    /// Number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The largest value and the count of each non-empty bucket, in ascending order.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        self.counts.iter().enumerate().filter(|(_, count)| **count > 0).map(|(bucket, count)| {
            let shift = (bucket >> BITS).saturating_sub(1);
            let top_bits = (bucket - (shift << BITS)) as u64;
            ((top_bits << shift) | ((1 << shift) - 1), *count)
        })
    }

    /// The value at this position in ascending order, counting from 1, rounded up to the end of its bucket.
    #[must_use]
    pub fn at_rank(&self, rank: u64) -> Option<u64> {
        let mut seen = 0;
        self.buckets().find_map(|(top, count)| {
            seen += count;
            (seen >= rank).then_some(top)
        })
    }

    /// Combines the counts of two histograms, bucket by bucket.
    #[must_use]
    pub fn zip(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self { counts: std::array::from_fn(|at| combine(self.counts[at], other.counts[at])) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported<const BITS: u32, const LEN: usize>(value: u64) -> u64 {
        let mut histogram = Histogram::<BITS, LEN>::default();
        histogram.add(value, 1);
        histogram.at_rank(1).unwrap()
    }

    #[test]
    fn reported_value_is_never_too_low_and_at_most_one_bucket_too_high() {
        let edges = (0..64).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, (1 << bit) + 1]);
        for value in edges.chain(0..10_000).chain([123_456_789, u64::MAX]) {
            assert!(reported::<4, { 61 << 4 }>(value) - value <= value / 16, "{value}");
            assert!(reported::<3, { 62 << 3 }>(value) - value <= value / 8, "{value}");
        }
        assert_eq!(reported::<3, { 25 << 3 }>(u64::MAX), (1 << 27) - 1);
    }
}
