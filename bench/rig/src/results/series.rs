//! A run in intervals of equal length. A latency belongs to the interval in which its message was due, so that an
//! outage shows where it began. An acknowledgment is counted when it arrives.

use std::ops::Range;

use hdrhistogram::Histogram;

pub struct Series {
    length: u64,
    intervals: Vec<Interval>,
    /// Index and times of the last used interval, which is mostly used again.
    last: (usize, Range<u64>),
}

/// The histograms have two digits, since there may be hundreds of intervals.
pub struct Interval {
    pub due: u64,
    pub acknowledged: u64,
    pub failed: u64,
    pub response: Histogram<u64>,
    pub service: Histogram<u64>,
    pub end_to_end: Histogram<u64>,
}

/// Later messages count in the last interval.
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
        let minute = 60_000_000_000;
        let histogram =
            Histogram::new_with_bounds(1_000, minute, 2).expect("the bounds are in order");
        Self {
            due: 0,
            acknowledged: 0,
            failed: 0,
            response: histogram.clone(),
            service: histogram.clone(),
            end_to_end: histogram,
        }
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
