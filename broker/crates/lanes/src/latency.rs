//! Recent write group latency, in two fixed-size histograms: the current window and the previous one.
//!
//! There are eight buckets per power of two, so a reported value is at most an eighth
//! too high. Range: 1 µs to 134 s; longer times count as 134 s.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::histogram::Histogram;

/// Length of a window.
pub const WINDOW: Nanos = Nanos::from_secs(60);

/// Microseconds up to 2^27, which is 134 s.
type Window = Histogram<3, { 25 << 3 }>;

/// Counts for the current and the previous window, which together cover the last 60 to 120 seconds.
#[derive(Clone, Debug, Default)]
pub struct RecentLatency {
    current: Window,
    previous: Window,
    began_at: Monotonic,
}

impl RecentLatency {
    pub fn record(&mut self, now: Monotonic, length: Nanos) {
        if now - self.began_at >= WINDOW {
            *self = Self { previous: self.recent(now), current: Window::default(), began_at: now };
        }
        self.current.add(length.0 / 1_000, 1);
    }

    /// Returns a percentile in microseconds. The percentile is given in thousandths, so 990 means p99. Returns 0 if
    /// nothing was recorded in the last 60 to 120 seconds.
    pub fn percentile_us(&self, now: Monotonic, per_mille: u64) -> u64 {
        let recent = self.recent(now);
        recent.at_rank((recent.count() * per_mille).div_ceil(1_000)).unwrap_or(0)
    }

    fn recent(&self, now: Monotonic) -> Window {
        match (now - self.began_at).0 / WINDOW.0 {
            0 => self.current.zip(&self.previous, u64::saturating_add),
            1 => self.current.clone(),
            _ => Window::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Monotonic {
        Monotonic(secs * 1_000_000_000)
    }

    #[test]
    fn percentiles_match_the_recorded_values() {
        let mut latency = RecentLatency::default();
        assert_eq!(latency.percentile_us(at(0), 990), 0);
        for us in [100; 990].into_iter().chain([5_000; 10]) {
            latency.record(at(1), Nanos::from_micros(us));
        }
        assert_eq!(latency.percentile_us(at(1), 500), 103);
        assert_eq!(latency.percentile_us(at(1), 990), 103);
        assert_eq!(latency.percentile_us(at(1), 991), 5_119);
    }

    #[test]
    fn values_older_than_two_minutes_are_forgotten() {
        let mut latency = RecentLatency::default();
        latency.record(at(10), Nanos::from_micros(5_000));
        latency.record(at(70), Nanos::from_micros(1));
        assert!(latency.percentile_us(at(70), 1_000) >= 5_000, "the window before still counts");
        assert_eq!(latency.percentile_us(at(130), 1_000), 1, "it is over");
        assert_eq!(latency.percentile_us(at(190), 1_000), 0, "so is the last one");
        latency.record(at(300), Nanos::from_micros(2));
        assert_eq!(latency.percentile_us(at(300), 1_000), 2);
    }
}
