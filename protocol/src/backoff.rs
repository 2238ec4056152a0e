//! [`Backoff`]: the delays between retries of something that keeps failing.

use crate::time::Nanos;

/// Exponential backoff with an upper bound. The caller tracks the failure count or the latest delay, and adds any
/// jitter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Nanos,
    /// Upper bound for every delay, including the first.
    pub longest: Nanos,
}

impl Backoff {
    /// Returns the delay after a failure that was preceded by `earlier_failures` consecutive ones.
    #[must_use]
    pub fn pause(self, earlier_failures: u32) -> Nanos {
        let factor = 2u64.saturating_pow(earlier_failures);
        Nanos(self.first.0.saturating_mul(factor)).min(self.longest)
    }

    /// Returns the delay that follows `previous`. Pass zero to get the first delay.
    #[must_use]
    pub fn next_pause(self, previous: Nanos) -> Nanos {
        let doubled = Nanos(previous.0.saturating_mul(2));
        doubled.max(self.first).min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_never_overflow() {
        let backoff = Backoff { first: Nanos(10), longest: Nanos(50) };
        let mut pause = Nanos(0);
        for (failures, expected) in [(0, 10), (1, 20), (2, 40), (3, 50), (u32::MAX, 50)] {
            pause = backoff.next_pause(pause);
            assert_eq!(pause, Nanos(expected));
            assert_eq!(backoff.pause(failures), Nanos(expected));
        }
    }
}
