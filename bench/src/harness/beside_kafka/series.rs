//! A series of results for the same producer load at increasing rates. The chart plots the series as latency against
//! load.

use corelog_rig::latency::{Quantiles, median};
use corelog_rig::report::thousands;
use corelog_rig::scenario::Scenario;
use corelog_rig::schedule::Plan;

use super::{BASELINE, Report, Round};

pub(super) struct Series<'a> {
    /// Two or more reports, in order of increasing rate.
    reports: &'a [Report],
    /// Each report's rate, in records per second.
    rates: Vec<f64>,
}

/// One side's values for one metric, at every rate where that side was measured.
pub(super) struct Line<'a> {
    pub side: &'a str,
    pub points: Vec<Point>,
}

/// A metric over all rounds at one rate.
pub(super) struct Point {
    pub rate: f64,
    pub lowest_ns: f64,
    pub median_ns: f64,
    pub highest_ns: f64,
}

impl<'a> Series<'a> {
    /// Splits the reports into the leading series and the remaining reports.
    pub fn split_off(reports: &'a [Report]) -> (Option<Self>, &'a [Report]) {
        let mut rates: Vec<f64> = Vec::new();
        for Report { scenario, .. } in reports {
            let Plan::Constant { per_second } = scenario.schedule else { break };
            let has_readers = scenario.readers.backlog || scenario.readers.fan_out > 0;
            let rises = rates.last().is_none_or(|last| *last < per_second);
            if has_readers || !rises || !is_same_load(scenario, &reports[0].scenario) {
                break;
            }
            rates.push(per_second);
        }

        if rates.len() < 2 {
            return (None, reports);
        }
        let (reports, others) = reports.split_at(rates.len());
        (Some(Self { reports, rates }), others)
    }

    pub fn title(&self) -> String {
        let scenario = &self.reports[0].scenario;
        let bytes = thousands(scenario.records.bytes as f64);
        match scenario.topics.count * scenario.topics.partitions {
            1 => format!("latency by records per second: {bytes} B records, one partition"),
            count => {
                format!("latency by records per second: {bytes} B records, {count} partitions")
            }
        }
    }

    /// Each report with its rate.
    pub fn reports(&self) -> impl Iterator<Item = (f64, &'a Report)> {
        self.rates.iter().copied().zip(self.reports)
    }

    /// Position of a rate on a logarithmic axis: 0 for the lowest, and 1 for the highest.
    pub fn position(&self, rate: f64) -> f64 {
        let lowest = self.rates[0];
        let highest = self.rates[self.rates.len() - 1];
        (rate / lowest).log(highest / lowest)
    }

    /// Returns a line for each side and for the baseline. The two functions select the metric.
    pub fn lines(
        &self,
        of_round: fn(&Round) -> u64,
        of_baseline: fn(&Quantiles) -> u64,
    ) -> Vec<Line<'a>> {
        let mut lines: Vec<Line<'a>> = Vec::new();
        for (rate, report) in self.reports() {
            let mut add = |side: &'a str, times_ns: Vec<u64>| {
                let Some(point) = Point::new(rate, &times_ns) else { return };
                match lines.iter_mut().find(|line| line.side == side) {
                    Some(line) => line.points.push(point),
                    None => lines.push(Line { side, points: vec![point] }),
                }
            };
            for side in &report.sides {
                add(&side.name, side.rounds.iter().map(of_round).collect());
            }
            add(BASELINE, report.baseline.iter().map(of_baseline).collect());
        }
        lines
    }
}

impl Point {
    /// Summarizes the times measured at one rate. Returns `None` if there are no rounds.
    fn new(rate: f64, times_ns: &[u64]) -> Option<Self> {
        Some(Self {
            rate,
            lowest_ns: *times_ns.iter().min()? as f64,
            highest_ns: *times_ns.iter().max()? as f64,
            median_ns: median(times_ns.iter().map(|time| *time as f64).collect()),
        })
    }
}

fn is_same_load(a: &Scenario, b: &Scenario) -> bool {
    a.records == b.records
        && a.topics == b.topics
        && a.broker == b.broker
        && a.neighbour == b.neighbour
}
