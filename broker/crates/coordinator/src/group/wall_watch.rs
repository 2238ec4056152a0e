//! Decides whether the wall clock can be trusted to expire stored state. A clock that runs ahead would, for example,
//! delete the offsets of every stopped group.

use corelog_base::io::time::Now;

/// If the wall clock shifts by more than this relative to the monotonic clock, the shift counts as a jump.
const DRIFT_MS_MAX: u64 = 60_000;
/// A grace period after startup. It leaves time for a wrong clock to be corrected, and for members to return from a
/// long downtime.
const START_MS: u64 = 3_600_000;

#[derive(Debug, Default)]
pub struct WallWatch {
    /// Wall time minus monotonic time at the last check.
    difference_ms: Option<i64>,
    /// The monotonic time from which the wall clock is trusted.
    trusted_from_ms: u64,
}

impl WallWatch {
    /// Checks the clock. `retention_ms` is how long the state is kept, and so how long a jump could affect it.
    pub fn observe(&mut self, now: Now, retention_ms: u64) {
        let distrust_ms = match self.difference_ms {
            None => START_MS.min(retention_ms),
            Some(_) if self.is_steady(now) => 0,
            Some(_) => retention_ms,
        };
        self.difference_ms = Some(difference_ms(now));
        self.trusted_from_ms = self.trusted_from_ms.max(monotonic_ms(now) + distrust_ms);
    }

    /// Called when another broker's clock is far behind this broker's. If that broker was a group's coordinator when
    /// the group was last used, the group then looks older than it is.
    pub fn on_peer_behind(&mut self, now: Now, retention_ms: u64) {
        self.trusted_from_ms = self.trusted_from_ms.max(monotonic_ms(now) + retention_ms);
    }

    pub fn is_trusted(&self, now: Now) -> bool {
        self.is_steady(now) && monotonic_ms(now) >= self.trusted_from_ms
    }

    fn is_steady(&self, now: Now) -> bool {
        self.difference_ms.is_some_and(|known| known.abs_diff(difference_ms(now)) <= DRIFT_MS_MAX)
    }
}

fn monotonic_ms(now: Now) -> u64 {
    now.monotonic.0 / 1_000_000
}

fn difference_ms(now: Now) -> i64 {
    now.wall.0.saturating_sub_unsigned(monotonic_ms(now))
}
