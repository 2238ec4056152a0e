//! A broker's recent failures, and the backoff before it may lead again.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::backoff::Backoff;

/// The wait after the second failure, which doubles with each further one. After the first failure, a broker leads again as
/// soon as it has caught up.
const BACKOFF: Backoff = Backoff { first: Nanos::from_secs(15), longest: Nanos::from_secs(300) };
/// All failures are forgotten after this long without one.
const FORGET_AFTER: Nanos = Nanos::from_secs(900);

#[derive(Clone, Copy, Debug, Default)]
pub struct RecentFailures {
    count: u32,
    /// The last time at which the broker was known to be failing.
    failing_at: Monotonic,
}

/// A broker that has failed repeatedly, and may not lead yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flapping {
    pub failures: u32,
    pub wait: Nanos,
}

impl RecentFailures {
    pub fn on_failure(&mut self, now: Monotonic) {
        if now >= self.failing_at + FORGET_AFTER {
            self.count = 0;
        }
        self.count = self.count.saturating_add(1);
        self.failing_at = now;
    }

    /// Called while the latest failure lasts, because the wait begins only at its end.
    pub fn on_still_failing(&mut self, now: Monotonic) {
        self.failing_at = now;
    }

    pub fn flapping(&self, now: Monotonic) -> Option<Flapping> {
        let until = self.failing_at + BACKOFF.pause(self.count.checked_sub(2)?);
        (now < until).then(|| Flapping { failures: self.count, wait: until - now })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_doubles_with_each_recent_failure_and_old_failures_are_forgotten() {
        let mut failures = RecentFailures::default();
        let wait_seconds = |at_seconds: u64| {
            let now = Monotonic(0) + Nanos::from_secs(at_seconds);
            failures.on_failure(now);
            failures.flapping(now).map_or(0, |flapping| flapping.wait.as_millis() / 1_000)
        };
        let waits = [0, 10, 20, 30, 40, 50, 60, 70, 970, 980].map(wait_seconds);
        assert_eq!(waits, [0, 15, 30, 60, 120, 240, 300, 300, 0, 15]);
    }
}
