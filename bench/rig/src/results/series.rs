//! A run's results, as a time series with equal intervals. A latency belongs to the interval in which its record was
//! due, so that an outage shows up where it began. An acknowledgment belongs to the interval in which it arrives.

use std::ops::Range;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::latency::NANOS_MAX;

#[derive(Serialize, Deserialize)]
pub struct Series {
    length: u64,
    intervals: Vec<Interval>,
    /// Index and time range of the most recently used interval, which is usually the next one needed.
    #[serde(skip)]
    last: (usize, Range<u64>),
}

/// One interval of the time series. Its histograms have only two significant digits, because there may be hundreds of
/// intervals.
#[derive(Serialize, Deserialize)]
pub struct Interval {
    pub due: u64,
    pub acknowledged: u64,
    pub failed: u64,
    #[serde(with = "stored")]
    pub response: Histogram<u64>,
    #[serde(with = "stored")]
    pub service: Histogram<u64>,
    #[serde(with = "stored")]
    pub end_to_end: Histogram<u64>,
}

/// Maximum number of intervals. Any later records are counted in the last interval.
const INTERVALS_MAX: usize = 4_000;

impl Series {
    pub fn new(length: u64) -> Self {
        Self { length: length.max(1), intervals: Vec::new(), last: (0, 0..0) }
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn intervals(&self) -> impl Iterator<Item = &Interval> {
        self.intervals.iter()
    }

    /// Acknowledgments per second in the last interval that is complete at `now`.
    pub fn rate_before(&self, now: u64) -> f64 {
        let index = (now / self.length).checked_sub(1);
        let interval = index.and_then(|index| self.intervals.get(index as usize));
        interval.map_or(0.0, |interval| interval.acknowledged as f64 * 1e9 / self.length as f64)
    }

    /// Merges in a series with the same start time and interval length.
    pub fn add(&mut self, other: &Self) {
        self.intervals.resize_with(self.intervals.len().max(other.intervals.len()), Interval::new);
        for (sum, added) in self.intervals.iter_mut().zip(&other.intervals) {
            sum.due += added.due;
            sum.acknowledged += added.acknowledged;
            sum.failed += added.failed;
            sum.response += &added.response;
            sum.service += &added.service;
            sum.end_to_end += &added.end_to_end;
        }
    }

    pub fn at(&mut self, time: u64) -> &mut Interval {
        if !self.last.1.contains(&time) {
            let number = time / self.length;
            let index = (number as usize).min(INTERVALS_MAX - 1);
            while self.intervals.len() <= index {
                self.intervals.push(Interval::new());
            }
            let begin = number * self.length;
            self.last = (index, begin..begin.saturating_add(self.length));
        }
        &mut self.intervals[self.last.0]
    }
}

impl Interval {
    fn new() -> Self {
        Self {
            due: 0,
            acknowledged: 0,
            failed: 0,
            response: histogram(),
            service: histogram(),
            end_to_end: histogram(),
        }
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, NANOS_MAX, 2).expect("the bounds are in order")
}

mod stored {
    use hdrhistogram::Histogram;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::latency::Counts;

    pub fn serialize<S: Serializer>(times: &Histogram<u64>, to: S) -> Result<S::Ok, S::Error> {
        Counts::of(times).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Histogram<u64>, D::Error> {
        Ok(Counts::deserialize(from)?.added_to(super::histogram()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_falls_to_zero_when_acknowledgments_stop() {
        let mut series = Series::new(250_000_000);
        series.at(0).acknowledged = 4;

        assert_eq!(series.rate_before(300_000_000), 16.0);
        assert_eq!(series.rate_before(600_000_000), 0.0);
    }
}
