//! [`LogLimit`]: rate-limits one kind of log line, so that neither a client nor a persistent fault can flood the broker's log.

use crate::io::time::{Monotonic, Nanos};

pub type OncePerSecond = LogLimit<1>;
pub type OncePerMinute = LogLimit<60>;

/// Allows one line per interval, and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogLimit<const INTERVAL_SECS: u64> {
    not_before: Monotonic,
    left_out: u64,
}

impl<const INTERVAL_SECS: u64> LogLimit<INTERVAL_SECS> {
    /// If a line may be written now, returns the number of lines suppressed since the last one.
    pub fn pass(&mut self, now: Monotonic) -> Option<u64> {
        if now < self.not_before {
            self.left_out += 1;
            return None;
        }
        self.not_before = now + Nanos::from_secs(INTERVAL_SECS);
        Some(std::mem::take(&mut self.left_out))
    }

    /// Like [`Self::pass`], for a line that does not report the suppressed count.
    pub fn is_due(&mut self, now: Monotonic) -> bool {
        self.pass(now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_per_second_passes_and_the_rest_is_counted() {
        let mut limit = OncePerSecond::default();
        let times = [0, 1, 999, 1_000, 5_000].map(|ms| Monotonic(0) + Nanos::from_millis(ms));
        assert_eq!(times.map(|now| limit.pass(now)), [Some(0), None, None, Some(2), Some(0)]);
    }
}
