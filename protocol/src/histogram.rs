//! Log-linear histogram buckets, as in HdrHistogram (Tene, 2012).
//!
//! Each power of two is split into `2^BITS` buckets, so a bucket's largest value is at most `1 / 2^BITS` above any of
//! its values. Values below `2^(BITS + 1)` have a bucket each.

/// Index of the bucket that holds `value`.
#[inline]
#[must_use]
pub fn bucket_of<const BITS: u32>(value: u64) -> usize {
    let shift = value.max(1).ilog2().saturating_sub(BITS);
    ((u64::from(shift) << BITS) + (value >> shift)) as usize
}

/// Largest value in a bucket that [`bucket_of`] can return.
#[must_use]
pub fn bucket_max<const BITS: u32>(bucket: usize) -> u64 {
    let shift = (bucket >> BITS).saturating_sub(1);
    let top_bits = (bucket - (shift << BITS)) as u64;
    (top_bits << shift) | ((1 << shift) - 1)
}
