//! Latency distributions, in nanoseconds.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// One day. A histogram clamps longer times to this value.
pub const NANOS_MAX: u64 = 24 * 3_600 * 1_000_000_000;

/// A histogram up to [`NANOS_MAX`], with three significant digits.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Counts", into = "Counts")]
pub struct Latencies {
    histogram: Histogram<u64>,
}

/// The stored form of a histogram: each latency in ns, with its sample count.
#[derive(Serialize, Deserialize)]
pub struct Counts(Vec<(u64, u64)>);

impl Counts {
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let steps = histogram.iter_recorded();
        Self(steps.map(|step| (step.value_iterated_to(), step.count_at_value())).collect())
    }

    pub fn added_to(self, mut histogram: Histogram<u64>) -> Histogram<u64> {
        for (nanos, count) in self.0 {
            histogram.saturating_record_n(nanos, count);
        }
        histogram
    }
}

impl From<Latencies> for Counts {
    fn from(latencies: Latencies) -> Self {
        Self::of(&latencies.histogram)
    }
}

impl From<Counts> for Latencies {
    fn from(counts: Counts) -> Self {
        Self { histogram: counts.added_to(Self::default().histogram) }
    }
}

/// Summary of a latency distribution, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quantiles {
    pub p50: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
}

impl Quantiles {
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Self { p50: at(0.5), p99: at(0.99), p999: at(0.999), max: histogram.max() }
    }

    /// p50, p99, p99.9 and maximum, for a table.
    pub fn cells(self) -> [String; 4] {
        [self.p50, self.p99, self.p999, self.max].map(show)
    }
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram =
            Histogram::new_with_bounds(1, NANOS_MAX, 3).expect("the bounds are in order");
        Self { histogram }
    }
}

impl Latencies {
    pub fn record(&mut self, latency: Duration) {
        self.histogram.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    pub fn record_nanos(&mut self, nanos: u64) {
        self.histogram.saturating_record(nanos);
    }

    pub fn add(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("all histograms have the same bounds");
    }

    pub fn histogram(&self) -> &Histogram<u64> {
        &self.histogram
    }

    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns the latency at this quantile, in nanoseconds.
    pub fn at(&self, quantile: f64) -> u64 {
        self.histogram.value_at_quantile(quantile)
    }

    /// Returns the mean latency in nanoseconds, or 0 if there are no samples.
    pub fn mean(&self) -> f64 {
        self.histogram.mean()
    }

    pub fn summary(&self) -> Quantiles {
        Quantiles::of(&self.histogram)
    }
}

/// Formats a time with a suitable unit: `153 µs`, `4.21 ms`.
pub fn show(nanos: u64) -> String {
    match nanos as f64 / 1e3 {
        micros @ ..10.0 => format!("{micros:.1} µs"),
        micros @ ..1e3 => format!("{micros:.0} µs"),
        micros @ ..1e6 => format!("{:.2} ms", micros / 1e3),
        micros => format!("{:.2} s", micros / 1e6),
    }
}

/// Returns the median, or NaN if there are no values. The median of an even count is the mean of the two middle values.
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match (figures.get(middle), figures.len() % 2) {
        (None, _) => f64::NAN,
        (Some(high), 1) => *high,
        (Some(high), _) => (high + figures[middle - 1]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_exact_to_a_thousandth() {
        let mut latencies = Latencies::default();
        for micros in 1..=1000 {
            latencies.record(Duration::from_micros(micros));
        }
        let summary = latencies.summary();
        assert_eq!(latencies.count(), 1000);
        assert!((499_000..=501_000).contains(&summary.p50), "{summary:?}");
        assert!((989_000..=991_000).contains(&summary.p99), "{summary:?}");
        assert!((999_000..=1_001_000).contains(&summary.max), "{summary:?}");
    }

    #[test]
    fn lag_of_hours_keeps_its_length() {
        let mut latencies = Latencies::default();
        latencies.record(Duration::from_secs(7_200));
        assert_eq!(latencies.summary().max / 60_000_000_000, 120);
    }

    #[test]
    fn the_median_is_the_middle_of_the_sorted_figures() {
        assert_eq!(median(vec![5.0, 1.0, 3.0]), 3.0);
        assert_eq!(median(vec![4.0, 1.0, 3.0, 2.0]), 2.5);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn a_time_is_shown_with_the_unit_that_fits() {
        assert_eq!(show(1_500), "1.5 µs");
        assert_eq!(show(153_400), "153 µs");
        assert_eq!(show(4_210_000), "4.21 ms");
    }
}
