//! Tracks the brokers' memory, open files and disk space over a long run.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Run;
use crate::brokers::Brokers;

/// Runs shorter than this are not sampled, because they show no trend and sampling would disturb them.
const SECONDS_MIN: f64 = 60.0;
/// Number of periods that the report divides a run into.
const PERIODS: f64 = 6.0;
const SAMPLES_PER_PERIOD: f64 = 20.0;

/// The peak values across all brokers in one period of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Resources {
    pub until_seconds: f64,
    pub resident_bytes: u64,
    /// Open files, sockets included.
    pub open_files: u64,
    pub disk_bytes: u64,
}

#[derive(Default)]
pub struct ResourceMeter {
    next_seconds: f64,
    periods: Vec<Resources>,
}

impl ResourceMeter {
    /// Takes samples until the given time in the run. Returns false if the run finishes first.
    pub fn watch_until(&mut self, run: &Run<'_>, brokers: &Brokers, seconds: f64) -> bool {
        while is_sampled(run) && self.next_seconds < seconds && run.lasts_until(self.next_seconds) {
            self.sample(run, brokers);
        }
        run.lasts_until(seconds)
    }

    /// Takes a sample, if one is due.
    pub fn sample(&mut self, run: &Run<'_>, brokers: &Brokers) {
        let (now, length) = (run.now() as f64 / 1e9, run.scenario.seconds);
        if !is_sampled(run) || (run.now() < (self.next_seconds * 1e9) as u64) {
            return;
        }
        self.next_seconds = now + length / PERIODS / SAMPLES_PER_PERIOD;
        let until_seconds =
            ((now / length * PERIODS).floor() + 1.0).min(PERIODS) * length / PERIODS;
        let mut most =
            self.periods.pop_if(|last| last.until_seconds == until_seconds).unwrap_or_default();
        most.until_seconds = until_seconds;
        for at in brokers.members() {
            let Some(process) = brokers.process(at) else { continue };
            let open_files = fs::read_dir(format!("/proc/{process}/fd")).map_or(0, Iterator::count);
            most.resident_bytes = most.resident_bytes.max(brokers.resident_bytes(at));
            most.open_files = most.open_files.max(open_files as u64);
            most.disk_bytes = most
                .disk_bytes
                .max(brokers.config(at).data.iter().map(|data| file_bytes(data)).sum());
        }
        self.periods.push(most);
    }

    /// Takes samples until the schedule ends, and returns all of them.
    pub fn finish(mut self, run: &Run<'_>, brokers: &Brokers) -> Vec<Resources> {
        if is_sampled(run) {
            self.watch_until(run, brokers, run.scenario.seconds);
        }
        self.periods
    }
}

fn is_sampled(run: &Run<'_>) -> bool {
    (SECONDS_MIN..f64::INFINITY).contains(&run.scenario.seconds)
}

fn file_bytes(folder: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => file_bytes(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}
