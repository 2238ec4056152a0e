//! The shard's highest load in the last hour. The tuner sizes a broker by it, because the load at the moment of planning
//! may be far lower.

use corelog_base::io::time::{Monotonic, Nanos};

/// The load is averaged over this time, so that a single large batch is no peak.
const WINDOW: Nanos = Nanos::from_secs(5);
const PERIOD: Nanos = Nanos::from_secs(300);
const PERIODS: usize = 12;

/// Counters that only grow, or their rates per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    pub busy_us: u64,
    pub records_in: u64,
    pub bytes_in: u64,
}

#[derive(Debug, Default)]
pub struct Peak {
    /// The start of the current window, and the counters at that time.
    window: Option<(Monotonic, Load)>,
    /// The highest rates in each period, with the period's number.
    periods: [(u64, Load); PERIODS],
}

impl Peak {
    /// Called several times per second with the shard's counters.
    pub fn on_sample(&mut self, now: Monotonic, total: Load) {
        let (start, before) = *self.window.get_or_insert((now, total));
        let elapsed = now - start;
        if elapsed < WINDOW {
            return;
        }
        self.window = Some((now, total));

        let rates =
            total.zip(before, |total, before| (total - before) * 1_000 / elapsed.as_millis());
        let number = now.0 / PERIOD.0;
        let period = &mut self.periods[number as usize % PERIODS];
        let earlier = if period.0 == number { period.1 } else { Load::default() };
        *period = (number, rates.zip(earlier, u64::max));
    }

    pub fn skip(&mut self) {
        self.window = None;
    }

    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        let peak = self
            .periods
            .iter()
            .fold(Load::default(), |peak, (_, rates)| peak.zip(*rates, u64::max));
        visit("peak_busy_percent", (peak.busy_us / 10_000).min(100));
        visit("peak_records_in", peak.records_in);
        visit("peak_bytes_in", peak.bytes_in);
    }
}

impl Load {
    fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            busy_us: combine(self.busy_us, other.busy_us),
            records_in: combine(self.records_in, other.records_in),
            bytes_in: combine(self.bytes_in, other.bytes_in),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_the_peak_for_an_hour() {
        let (mut peak, mut total) = (Peak::default(), Load::default());
        let mut peak_after = |seconds: std::ops::Range<u64>, records_per_second| {
            for second in seconds {
                total.records_in += records_per_second;
                peak.on_sample(Monotonic(second * 1_000_000_000), total);
            }
            let mut found = 0;
            peak.each_counter(|name, value| found += value * u64::from(name == "peak_records_in"));
            found
        };
        assert_eq!(peak_after(0..20, 5_000), 5_000);
        assert_eq!(peak_after(20..3_500, 9), 5_000);
        assert_eq!(peak_after(3_500..3_700, 9), 9);
    }
}
