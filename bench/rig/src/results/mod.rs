//! Collects the results of a run in progress: response times, service times, and the [`History`] that verifies every
//! record. A single thread records everything. This module has no clock and no sockets.
//!
//! Response time is measured from when a record was scheduled to be sent, and service time from when it was actually
//! sent. No histogram mixes the two.

mod series;
mod stages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
pub use series::{Interval, Series};
pub use stages::{STAGES, ShardStages};

use crate::drivers::Delivery;
use crate::history::{History, Partition, ReadBatch, RecordId, Reply};
use crate::latency::Latencies;
use crate::scenario::Scenario;

/// A record that the sender is about to hand to the client.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    pub stream: u32,
    pub due: u64,
    pub at: u64,
}

pub struct Results {
    pub history: History,
    /// Length of a record's value.
    bytes: u64,
    /// Records that were due before this time are excluded from the results.
    warm_up: u64,
    pub series: Series,
    pub totals: Totals,
    /// Latency stages, for each core that acknowledged records.
    pub stages: BTreeMap<u32, ShardStages>,
}

/// All counts and histograms of a finished run. Samples from several machines can be merged.
#[derive(Serialize, Deserialize)]
pub struct Samples {
    pub series: Series,
    pub totals: Totals,
    /// For each core that acknowledged records, the core's name and its latency stages.
    pub stages: Vec<(String, ShardStages)>,
}

/// Totals over the whole run, excluding the warm-up.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Totals {
    pub due: u64,
    pub acknowledged: u64,
    /// Bytes of all acknowledged values.
    pub bytes: u64,
    pub failed: u64,
    /// Failure counts by error message. Messages beyond the first `FAILURES_MAX` are counted only in `failed`.
    pub failures: Vec<(Box<str>, u64)>,
    /// Records that were due but not sent before the run ended.
    pub unsent: u64,
    pub response: Latencies,
    pub service: Latencies,
    /// Time from the intended send until the consumer received the record.
    pub end_to_end: Latencies,
    /// How long after its due time each record was sent.
    pub lag: Latencies,
    /// Time of the last acknowledgment.
    pub last_at: u64,
}

const FAILURES_MAX: usize = 20;

impl Results {
    pub fn new(scenario: &Scenario, history: History) -> Self {
        let nanos = |seconds: f64| (seconds * 1e9) as u64;
        Self {
            history,
            bytes: scenario.records.bytes as u64,
            warm_up: nanos(scenario.warm_up_seconds),
            series: Series::new(nanos(scenario.interval_seconds())),
            totals: Totals::default(),
            stages: BTreeMap::new(),
        }
    }

    pub fn on_sent(&mut self, Sent { stream, due, at }: Sent) {
        self.history.on_send(stream, due, at);
        self.series.at(due).due += 1;
        if due >= self.warm_up {
            self.totals.due += 1;
            self.totals.lag.record_nanos(at.saturating_sub(due));
        }
    }

    /// Called for a record that was due but still unsent when the run ended at `at`. The record's response time is at
    /// least as long as the record was overdue.
    pub fn on_unsent(&mut self, due: u64, at: u64) {
        self.series.at(due).due += 1;
        if due >= self.warm_up {
            self.totals.due += 1;
            self.totals.unsent += 1;
            self.on_response(due, at);
        }
    }

    pub fn on_delivery(&mut self, delivery: &Delivery) {
        for index in 0..u64::from(delivery.count) {
            let sequence = delivery.first.sequence + index;
            let reply = match &delivery.result {
                Ok(to) => Reply::Acknowledged {
                    partition: to.partition,
                    offset: to.offset.map(|offset| offset + index),
                },
                Err(failure) if failure.definite => Reply::Refused,
                Err(_) => Reply::Unknown,
            };
            let id = RecordId { sequence, ..delivery.first };
            let Some((due, sent_at)) = self.history.on_reply(id, delivery.at, reply) else {
                continue;
            };
            let service = delivery.at.saturating_sub(sent_at);
            let is_counted = due >= self.warm_up;
            match &delivery.result {
                Ok(to) => {
                    self.series.at(delivery.at).acknowledged += 1;
                    if let Some(stages) = to.stages.filter(|_| is_counted) {
                        self.stages.entry(to.core).or_default().record(service, &stages);
                    }
                    if is_counted {
                        self.totals.acknowledged += 1;
                        self.totals.bytes += self.bytes;
                        self.totals.last_at = self.totals.last_at.max(delivery.at);
                        self.totals.service.record_nanos(service);
                        self.series.at(due).service.saturating_record(service);
                    }
                }
                Err(failure) => {
                    self.series.at(due).failed += 1;
                    self.totals.add_failure(&failure.text);
                }
            }
            // A failure is a response too, so its latency counts.
            if is_counted {
                self.on_response(due, delivery.at);
            }
        }
    }

    fn on_response(&mut self, due: u64, at: u64) {
        let response = at.saturating_sub(due);
        self.totals.response.record_nanos(response);
        self.series.at(due).response.saturating_record(response);
    }

    pub fn on_read(&mut self, partition: Partition, batch: ReadBatch) {
        let Self { history, series, totals, warm_up, .. } = self;
        let at = batch.at;
        history.on_read(partition, batch, |due| {
            if due >= *warm_up {
                let time = at.saturating_sub(due);
                totals.end_to_end.record_nanos(time);
                series.at(due).end_to_end.saturating_record(time);
            }
        });
    }
}

impl Samples {
    /// Merges in the samples of another run that has the same scenario and start time.
    pub fn add(&mut self, other: Self) {
        self.series.add(&other.series);
        self.totals.add(other.totals);
        for (core, added) in other.stages {
            match self.stages.iter_mut().find(|(known, _)| *known == core) {
                Some((_, sum)) => sum.add(&added),
                None => self.stages.push((core, added)),
            }
        }
    }

    /// Length of the period in which the counted records were acknowledged.
    pub fn seconds_of(&self, scenario: &Scenario) -> f64 {
        let end = (self.totals.last_at as f64 / 1e9).max(scenario.seconds);
        (end - scenario.warm_up_seconds).max(1e-9)
    }
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.due += other.due;
        self.acknowledged += other.acknowledged;
        self.bytes += other.bytes;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.unsent += other.unsent;
        self.response.add(&other.response);
        self.service.add(&other.service);
        self.end_to_end.add(&other.end_to_end);
        self.lag.add(&other.lag);
        self.last_at = self.last_at.max(other.last_at);
    }

    fn add_failure(&mut self, text: &str) {
        self.failed += 1;
        let known = self.failures.iter().position(|(known, _)| **known == *text);
        match known {
            Some(at) => self.failures[at].1 += 1,
            None if self.failures.len() < FAILURES_MAX => self.failures.push((text.into(), 1)),
            None => {}
        }
    }
}
