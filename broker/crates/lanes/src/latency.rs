//! Recent write group latency, in two fixed-size histograms: the current window and the previous one.
//!
//! Log-linear buckets as in HdrHistogram (Tene, 2012): eight per power of two, so a reported value is at most an eighth
//! too high. Range: 1 µs to 134 s; longer times count as 134 s.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::histogram;

/// Length of a window.
pub const WINDOW: Nanos = Nanos::from_secs(60);

const LINEAR_BITS: u32 = 3;
/// Number of powers of two that the buckets cover. 2^27 µs is 134 s.
const POWERS: usize = 27;
const BUCKETS: usize = (POWERS - LINEAR_BITS as usize + 1) << LINEAR_BITS;

/// Counts for the current and the previous window, which together cover the last 60 to 120 seconds.
#[derive(Clone, Debug)]
pub struct RecentLatency {
    windows: [[u32; BUCKETS]; 2],
    /// Index of the current window, and its start.
    current: usize,
    began_at: Monotonic,
}

impl Default for RecentLatency {
    fn default() -> Self {
        Self { windows: [[0; BUCKETS]; 2], current: 0, began_at: Monotonic(0) }
    }
}

impl RecentLatency {
    pub fn record(&mut self, now: Monotonic, length: Nanos) {
        self.rotate(now);
        let count = &mut self.windows[self.current][bucket_of(length.0 / 1_000)];
        *count = count.saturating_add(1);
    }

    /// Returns a percentile in microseconds. The percentile is given in thousandths, so 990 means p99. Returns 0 if
    /// nothing was recorded in the last 60 to 120 seconds.
    pub fn percentile_us(&self, now: Monotonic, per_mille: u64) -> u64 {
        let age = now - self.began_at;
        let counts = |at: usize| -> u64 {
            let filled = u64::from(self.windows[self.current][at]);
            let full = u64::from(self.windows[1 - self.current][at]);
            filled * u64::from(age < Nanos(2 * WINDOW.0)) + full * u64::from(age < WINDOW)
        };
        let total: u64 = (0..BUCKETS).map(counts).sum();
        let wanted = (total * per_mille).div_ceil(1_000);
        let mut seen = 0;
        for at in 0..BUCKETS {
            seen += counts(at);
            if total > 0 && seen >= wanted {
                return histogram::bucket_max::<LINEAR_BITS>(at);
            }
        }
        0
    }

    /// Starts a new window if the current one is over.
    fn rotate(&mut self, now: Monotonic) {
        let age = now - self.began_at;
        if age < WINDOW {
            return;
        }
        self.current = 1 - self.current;
        self.windows[self.current] = [0; BUCKETS];
        if age >= Nanos(2 * WINDOW.0) {
            self.windows[1 - self.current] = [0; BUCKETS];
        }
        self.began_at = now;
    }
}

fn bucket_of(us: u64) -> usize {
    histogram::bucket_of::<LINEAR_BITS>(us.min((1 << POWERS) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket_max(bucket: usize) -> u64 {
        histogram::bucket_max::<LINEAR_BITS>(bucket)
    }

    fn at(secs: u64) -> Monotonic {
        Monotonic(secs * 1_000_000_000)
    }

    #[test]
    fn reported_latency_is_never_too_low_and_at_most_an_eighth_too_high() {
        for us in (0..100_000).chain((17..27).flat_map(|power| [(1 << power) - 1, 1 << power])) {
            let told = bucket_max(bucket_of(us));
            assert!(told >= us, "{us} is told as {told}");
            assert!(told - us <= us / 8, "{us} is told as {told}");
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
        assert_eq!(bucket_max(BUCKETS - 1), (1 << POWERS) - 1);
    }

    #[test]
    fn percentiles_match_the_recorded_values() {
        let mut latency = RecentLatency::default();
        assert_eq!(latency.percentile_us(at(0), 990), 0);
        for us in [100; 990].into_iter().chain([5_000; 10]) {
            latency.record(at(1), Nanos::from_micros(us));
        }
        assert_eq!(latency.percentile_us(at(1), 500), bucket_max(bucket_of(100)));
        assert_eq!(latency.percentile_us(at(1), 990), bucket_max(bucket_of(100)));
        assert_eq!(latency.percentile_us(at(1), 991), bucket_max(bucket_of(5_000)));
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
