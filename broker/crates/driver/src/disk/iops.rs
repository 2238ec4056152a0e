//! Keeps a broker's small writes below its disk's IOPS limit.
//!
//! A throttled disk completes writes quickly until its budget for the current period is used up, and then stalls for the
//! rest of the period. A broker that writes as often as it can therefore spends most of its time stalled. It is much faster
//! to write less often, because each write then simply contains more records.
//!
//! All shards on a device share one virtual clock, as in the generic cell rate algorithm (ITU-T I.371). Each operation
//! advances the clock by its share of a second. While the clock is ahead of the real time, the shards hold back their small
//! writes. Large writes advance the clock too, but are never held back, because waiting would not make them any larger.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use corelog_base::io::time::{Monotonic, Nanos};

/// The percentage of the limit that the broker uses. The rest is for the file system's own writes, and for bursts.
const USED_PERCENT: u64 = 80;
/// How much of the budget an idle disk saves up, so that a few writes in a row do not have to wait.
const BURST: Nanos = Nanos::from_millis(5);
/// Some small writes are never held back, such as those of manifests and votes. A burst of them delays the other writes by
/// at most this long.
const LEAD_MAX: Nanos = Nanos::from_millis(100);
/// Large writes advance the clock only this far beyond the real time, so that they cannot starve small ones.
const LARGE_WRITE_LEAD_MAX: Nanos = Nanos::from_millis(5);
/// Cloud volumes count a write once for each 256 KiB.
const OPERATION_BYTES_MAX: u32 = 256 << 10;
/// A journal write or fsync that takes this long counts as a stall.
const STALL_MIN: Nanos = Nanos::from_millis(5);

/// The IOPS budget of one device, and the measurements from which an unknown limit is detected.
#[derive(Debug, Default)]
pub struct IopsBudget {
    /// Nanoseconds by which one operation advances the clock. 0 if there is no limit.
    operation_ns: AtomicU64,
    /// The virtual clock, a [`Monotonic`].
    used_until: AtomicU64,
    operations: AtomicU64,
    large_operations: AtomicU64,
    stalls: AtomicU64,
    stalled_ns: AtomicU64,
    /// The end of the latest stall, a [`Monotonic`].
    stalled_until: AtomicU64,
}

/// A device's activity since the previous sample.
#[derive(Clone, Copy, Default, Debug)]
pub struct Activity {
    pub operations: u64,
    /// The part of `operations` that belongs to large writes.
    pub large_operations: u64,
    pub stalls: u64,
    pub stalled: Nanos,
}

impl IopsBudget {
    pub fn set_limit(&self, iops: Option<u32>) {
        let per_second = iops.map(|iops| (u64::from(iops) * USED_PERCENT / 100).max(1));
        self.operation_ns
            .store(per_second.map_or(0, |count| Nanos::from_secs(1).0 / count), Relaxed);
    }

    /// Counts small writes or cache flushes.
    pub fn on_small_operations(&self, now: Monotonic, count: u64) {
        self.advance(now, count, now + LEAD_MAX);
    }

    pub fn on_large_write(&self, now: Monotonic, bytes: u32) {
        self.on_large_operations(now, bytes.div_ceil(OPERATION_BYTES_MAX).into());
    }

    /// Counts operations that belong to large writes, such as the cache flush that follows one.
    pub fn on_large_operations(&self, now: Monotonic, count: u64) {
        self.large_operations.fetch_add(count, Relaxed);
        self.advance(now, count, now + LARGE_WRITE_LEAD_MAX);
    }

    fn advance(&self, now: Monotonic, count: u64, limit: Monotonic) {
        self.operations.fetch_add(count, Relaxed);
        let cost_ns = count * self.operation_ns.load(Relaxed);
        if cost_ns > 0 {
            _ = self.used_until.try_update(Relaxed, Relaxed, |used_until| {
                let start = used_until.max(now.0.saturating_sub(BURST.0));
                Some((start + cost_ns).min(limit.0).max(start))
            });
        }
    }

    /// The time before which no small write should begin, if that is in the future.
    pub fn used_until(&self, now: Monotonic) -> Option<Monotonic> {
        Some(Monotonic(self.used_until.load(Relaxed))).filter(|until| *until > now)
    }

    /// Records how long a journal's write or fsync took.
    pub fn on_journal_request_done(&self, submitted_at: Monotonic, now: Monotonic) {
        if now - submitted_at < STALL_MIN {
            return;
        }

        // One stall of the device delays all shards, and must count only once.
        let counted_until = self.stalled_until.fetch_max(now.0, Relaxed);
        let start = submitted_at.0.max(counted_until);
        self.stalled_ns.fetch_add(now.0.saturating_sub(start), Relaxed);
        self.stalls.fetch_add((now.0 >= start + STALL_MIN.0).into(), Relaxed);
    }

    pub fn take_activity(&self) -> Activity {
        Activity {
            operations: self.operations.swap(0, Relaxed),
            large_operations: self.large_operations.swap(0, Relaxed),
            stalls: self.stalls.swap(0, Relaxed),
            stalled: Nanos(self.stalled_ns.swap(0, Relaxed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Monotonic = Monotonic(1_000_000_000);

    fn limited(iops: u32) -> IopsBudget {
        let budget = IopsBudget::default();
        budget.set_limit(Some(iops));
        budget
    }

    /// Writes and fsyncs as often as the budget allows for one second, and returns the number of operations.
    fn operations_in_a_second(budget: &IopsBudget, mut beside: impl FnMut(Monotonic)) -> u64 {
        let mut operations = 0;
        for now in (0..10_000).map(|tick| START + Nanos::from_micros(100 * tick)) {
            beside(now);
            if budget.used_until(now).is_none() {
                budget.on_small_operations(now, 2);
                operations += 2;
            }
        }
        operations
    }

    #[test]
    fn greedy_writer_uses_four_fifths_of_the_limit() {
        let operations = operations_in_a_second(&limited(3_000), |_| {});
        assert!((2_400..2_420).contains(&operations), "{operations}");
        assert_eq!(operations_in_a_second(&IopsBudget::default(), |_| {}), 20_000);
    }

    #[test]
    fn large_writes_take_their_share_of_the_budget() {
        let budget = limited(3_000);
        let operations = operations_in_a_second(&budget, |now| {
            if now.0.is_multiple_of(4_000_000) {
                budget.on_large_write(now, 1 << 20);
            }
        });
        assert!((1_400..1_420).contains(&operations), "{operations}");
    }

    #[test]
    fn stall_that_delays_many_shards_counts_once() {
        let budget = IopsBudget::default();
        for shard in 0..32 {
            let submitted_at = START + Nanos::from_micros(shard);
            budget.on_journal_request_done(submitted_at, submitted_at + Nanos::from_millis(11));
        }
        let Activity { stalls, stalled, .. } = budget.take_activity();
        assert_eq!((stalls, stalled.as_millis()), (1, 11));
    }

    #[test]
    fn flood_of_writes_that_are_not_held_back_delays_a_small_one_only_briefly() {
        let budget = limited(3_000);
        (0..10_000).for_each(|_| budget.on_large_write(START, 1 << 20));
        assert_eq!(budget.used_until(START), Some(START + LARGE_WRITE_LEAD_MAX));
        budget.on_small_operations(START, 10_000);
        assert_eq!(budget.used_until(START), Some(START + LEAD_MAX));
    }
}
