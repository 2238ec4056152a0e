//! [`Bucket`]: the token bucket of one rate, kept as a single point in time.

use corelog_base::io::time::{Monotonic, Nanos};

/// Number of fractional bits in [`Bucket::unit_cost`]. A minute in nanoseconds still fits, and so does the cost of a
/// byte at 1 TB/s.
const FRACTION_BITS: u32 = 24;

/// Each charge advances `full_at` by the time needed to earn the charged units at the configured rate. The bucket is in
/// debt while `full_at` is more than one burst in the future. A charge is never split, so the charge that puts the
/// bucket into debt can be arbitrarily large.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bucket {
    /// Units per period.
    limit: u64,
    /// Nanoseconds needed to earn one unit, in fixed point.
    unit_cost: u64,
    burst: Nanos,
    full_at: Monotonic,
}

impl Bucket {
    /// A full bucket that earns `limit` units in each `period`, and accumulates them for at most `burst`.
    pub fn new(limit: u64, period: Nanos, burst: Nanos) -> Self {
        let unit_cost = (period.0 << FRACTION_BITS) / limit.max(1);
        Self { limit, unit_cost, burst, full_at: Monotonic(0) }
    }

    pub fn limit(&self) -> u64 {
        self.limit
    }

    #[inline]
    pub fn charge(&mut self, now: Monotonic, units: u64) {
        let cost = (u128::from(units) * u128::from(self.unit_cost)) >> FRACTION_BITS;
        self.full_at = self.full_at.max(now).after(u64::try_from(cost).unwrap_or(u64::MAX));
    }

    /// The time at which the debt is paid off. It is in the past if there is no debt.
    #[inline]
    pub fn paid_at(&self) -> Monotonic {
        Monotonic(self.full_at.0.saturating_sub(self.burst.0))
    }

    pub fn is_full(&self, now: Monotonic) -> bool {
        self.full_at <= now
    }
}
