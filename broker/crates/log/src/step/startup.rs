//! Delays expiry after a startup, because a clock that is ahead looks the same as downtime.

use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_base::limits::CLOCKS_APART_MS_MAX;

/// Longest pause that counts as downtime, in ms. After a restart, a leader cannot tell whether it was down for a long
/// time or whether its clock is ahead, so it treats any longer pause as a clock jump.
pub const DOWNTIME_MS_MAX: i64 = 7 * 24 * 3_600_000;
/// How long a wrong clock may take to be corrected after a startup, in ms.
const CORRECTION_MS_MAX: u64 = 3_600_000;

/// The startup of a log that had entries.
#[derive(Clone, Copy, Debug)]
pub struct Startup {
    at: Monotonic,
    pause_ms: u64,
}

impl Startup {
    /// `last` is the append time of the last entry, or 0 if there is none.
    pub fn after(last: i64, now: Now) -> Option<Self> {
        (last != 0).then(|| Self { at: now.monotonic, pause_ms: now.wall.0.abs_diff(last) })
    }

    /// The apparent age from which an entry is certain to be older than `age_ms`.
    pub fn safe_age_ms(startup: Option<Self>, age_ms: u64, now: Monotonic) -> u64 {
        // Even after a short pause the clock may be wrong, because the previous process may have used it too. So skip
        // the delay only if both the pause and the retention are at most an hour.
        let is_in_doubt = startup.is_some_and(|Self { at, pause_ms }| {
            age_ms.max(pause_ms) > CORRECTION_MS_MAX
                && now < at + Nanos::from_millis(age_ms.min(CORRECTION_MS_MAX))
        });
        let lead_ms_max = match is_in_doubt {
            true => DOWNTIME_MS_MAX,
            // A leader's clock may be this far ahead of the others' without being noticed.
            false if age_ms > CORRECTION_MS_MAX => CLOCKS_APART_MS_MAX,
            false => 0,
        };
        age_ms.saturating_add(lead_ms_max.cast_unsigned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_retention_allows_for_a_clock_that_is_slightly_ahead() {
        let safe = |age_ms| Startup::safe_age_ms(None, age_ms, Monotonic(0));
        assert_eq!([safe(1_000), safe(86_400_000)], [1_000, 86_410_000]);
    }
}
