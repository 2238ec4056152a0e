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
    /// The monotonic time of the first check.
    started_ms: u64,
    /// The monotonic time at which a clock was last seen to be wrong.
    doubted_ms: Option<u64>,
}

impl WallWatch {
    pub fn observe(&mut self, now: Now) {
        match self.difference_ms {
            None => self.started_ms = monotonic_ms(now),
            Some(_) if self.is_steady(now) => {}
            Some(_) => self.doubted_ms = Some(monotonic_ms(now)),
        }
        self.difference_ms = Some(now.wall_offset_ms());
    }

    /// Called when another broker's clock is far behind this broker's. If that broker was a group's coordinator when
    /// the group was last used, the group then looks older than it is.
    pub fn on_peer_behind(&mut self, now: Now) {
        self.doubted_ms = Some(monotonic_ms(now));
    }

    /// The longest retention period that the wall clock may end now. A jump can distort any period that began before it.
    pub fn trusted_ms(&self, now: Now, is_clock_confirmed: bool) -> u64 {
        if !is_clock_confirmed || !self.is_steady(now) {
            return 0;
        }
        let since = |then_ms| monotonic_ms(now).saturating_sub(then_ms);
        let since_start = Some(since(self.started_ms)).filter(|running_ms| *running_ms < START_MS);
        since_start.into_iter().chain(self.doubted_ms.map(since)).min().unwrap_or(u64::MAX)
    }

    fn is_steady(&self, now: Now) -> bool {
        self.difference_ms.is_some_and(|known| known.abs_diff(now.wall_offset_ms()) <= DRIFT_MS_MAX)
    }
}

fn monotonic_ms(now: Now) -> u64 {
    now.monotonic.0 / 1_000_000
}
