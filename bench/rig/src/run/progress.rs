//! Shows the progress of a run: a single updating line on a terminal, and otherwise a new line every few seconds.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::drivers::{Driver, ShardWork};
use crate::latency::Quantiles;
use crate::report::thousands;
use crate::results::Results;
use crate::scenario::Scenario;

/// Whether a run shows its progress. Each update sends a request to every broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Shown,
    Hidden,
}

const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);
const PLAIN_INTERVAL: Duration = Duration::from_secs(5);

pub struct Meter<'a> {
    scenario: &'a Scenario,
    /// The progress bar. It is hidden if there is no terminal, and cleared on drop.
    bar: ProgressBar,
    /// The time of the last update, and the work that the broker's cores had done by then.
    last: Instant,
    before: Vec<ShardWork>,
}

impl<'a> Meter<'a> {
    pub fn new(scenario: &'a Scenario) -> Self {
        let bar = ProgressBar::new((scenario.seconds * 1e3) as u64);
        if let Ok(style) = ProgressStyle::with_template("{bar:24} {percent:>3} %  {msg}") {
            bar.set_style(style);
        }
        Self { scenario, bar, last: Instant::now(), before: Vec::new() }
    }

    pub fn update(&mut self, now: u64, results: &Results, driver: &dyn Driver) {
        let elapsed = self.last.elapsed();
        if elapsed < if self.bar.is_hidden() { PLAIN_INTERVAL } else { TERMINAL_INTERVAL } {
            return;
        }
        self.last = Instant::now();
        let length = results.series.length();
        let complete = results.series.intervals().take((now / length) as usize);
        // Responses may be late, so use the last complete interval that contains a response.
        let Some(interval) = complete.filter(|it| !it.service.is_empty()).last() else { return };
        let mut line = thousands(results.series.rate_before(now)) + "/s";
        if self.scenario.schedule.is_open() {
            let [p50, p99, p999, _] = Quantiles::of(&interval.response).cells();
            line += &format!("  p50 {p50}  p99 {p99}  p99.9 {p999}");
        }
        let before = std::mem::replace(&mut self.before, driver.shards().unwrap_or_default());
        if !before.is_empty() {
            for ShardWork { name, records, .. } in super::since(&self.before, &before) {
                let rate = thousands(records as f64 / elapsed.as_secs_f64());
                line += &format!("  {name} {rate}/s");
            }
        }
        let (failed, anomalies) = (results.totals.failed, results.history.anomalies_found());
        line += &format!("  errors {failed}  anomalies {anomalies}");
        if self.bar.is_hidden() {
            anstream::eprintln!(
                "{:>5.0} of {:.0} s  {line}",
                now as f64 / 1e9,
                self.scenario.seconds
            );
        }
        self.bar.set_position(now / 1_000_000);
        self.bar.set_message(line);
    }
}
