//! Tells whether the application of a worker is so quick that a flush between two records would limit it.

use crate::engine::Monotonic;
use crate::engine::time::MILLIS;

/// An application is quick if it asks for one more record within this time after the last one.
const QUICK_NANOS: u64 = 2 * MILLIS;
/// Quick requests in a row, after which fetches are pipelined. An application that takes a few records causes no
/// prepared leases.
const STREAK_MIN: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the application got its last records. None once it has asked again.
    served_at: Option<Monotonic>,
    streak: u32,
}

impl Pace {
    /// The application asks for up to `count` records. Asking again during the same wait changes nothing.
    pub fn on_asked(&mut self, now: Monotonic, count: usize) {
        if let Some(served_at) = self.served_at.take() {
            let is_quick = count == 1 && now.since(served_at) <= QUICK_NANOS;
            self.streak = if is_quick { self.streak.saturating_add(1) } else { 0 };
        }
    }

    pub fn on_served(&mut self, now: Monotonic) {
        self.served_at = Some(now);
    }

    /// False while the application is slow with its current record.
    pub fn is_quick(&self, now: Monotonic) -> bool {
        self.streak >= STREAK_MIN && self.served_at.is_none_or(|at| now.since(at) <= QUICK_NANOS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_record_or_one_batch_ends_the_streak() {
        for (pause, count) in [(QUICK_NANOS + 1, 1), (0, 2)] {
            let (mut pace, now) = (Pace::default(), Monotonic(0));
            for _ in 0..STREAK_MIN {
                assert!(!pace.is_quick(now));
                pace.on_served(now);
                pace.on_asked(now, 1);
                pace.on_asked(now.after(100 * QUICK_NANOS), 1);
            }
            assert!(pace.is_quick(now));
            pace.on_served(now);
            assert!(!pace.is_quick(now.after(2 * QUICK_NANOS)));
            pace.on_asked(now.after(pause), count);
            assert!(!pace.is_quick(now));
        }
    }
}
