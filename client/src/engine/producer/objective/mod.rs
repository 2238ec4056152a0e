//! A producer's latency objective: the user sets a goal for the 99th percentile of the delivery latency, and learns
//! whether it is met. The objective only measures, and changes no setting. The code is pure: times are passed in, and
//! no clock is read.
//!
//! The latency of a batch is that of its oldest record, from `produce` to delivery, so the measurement errs on the slow
//! side. After each interval, the 99th percentile (by records) is compared with the goal. An interval lasts 20 times
//! the goal, but at least 20 ms and at most 1 s. If fewer than 10 batches have been delivered and nothing is late, the
//! interval is extended, up to tenfold. An undelivered record that is older than the goal counts as late too.
//!
//! The goal is **missed** if the percentile exceeds it in eight consecutive intervals. It is also missed while the
//! error budget is spent: see `budget.rs`. The goal is **met** again once the percentile stays within it for three
//! consecutive intervals. The user is notified of both changes.

mod budget;
#[cfg(test)]
mod tests;

use std::time::Duration;

use budget::ErrorBudget;

use crate::engine::step::latencies::Latencies;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{ObjectiveReport, ObjectiveState};

/// If an interval has fewer than `BATCHES_MIN` batches and no record is late, the interval is extended, up to
/// `LENGTH_MAX` times its usual length.
const BATCHES_MIN: u64 = 10;
const LENGTH_MAX: u64 = 10;

/// The goal counts as missed after this many consecutive intervals above it.
const MISSES_MAX: u32 = 8;

/// The goal counts as met again after this many consecutive intervals within it.
const HITS_MIN: u32 = 3;

#[derive(Debug)]
pub(crate) struct Objective {
    /// The latency goal in ns. All latencies in this module are in ns.
    goal: u64,
    state: ObjectiveState,
    /// The number of consecutive intervals within the goal, and the number above the goal.
    hits: u32,
    misses: u32,
    last_p99: u64,
    last_rate: u64,
    interval: Interval,
    budget: ErrorBudget,
}

/// Measurements since the last evaluation.
#[derive(Debug)]
struct Interval {
    /// When the interval began. `None` if no record is in flight.
    began: Option<Monotonic>,
    /// Length as a multiple of the usual interval.
    length: u64,
    ages: Latencies,
    batches: u64,
}

impl Interval {
    /// Drops all measurements, and begins a new interval.
    fn restart(&mut self, began: Option<Monotonic>) {
        self.began = began;
        self.length = 1;
        self.ages.clear();
        self.batches = 0;
    }
}

impl Objective {
    /// # Panics
    /// If the goal is 0.
    pub(crate) fn new(goal: u64) -> Self {
        assert!(goal > 0, "a goal of no time at all");
        Self {
            goal,
            state: ObjectiveState::Measuring,
            hits: 0,
            misses: 0,
            last_p99: 0,
            last_rate: 0,
            interval: Interval { began: None, length: 1, ages: Latencies::default(), batches: 0 },
            budget: ErrorBudget::default(),
        }
    }

    pub(crate) fn report(&self) -> ObjectiveReport {
        ObjectiveReport {
            state: self.state,
            goal: Duration::from_nanos(self.goal),
            p99: Duration::from_nanos(self.last_p99),
            records_per_second: self.last_rate,
        }
    }

    /// Called when a record is accepted. Begins an interval if none is running.
    pub(crate) fn on_accepted(&mut self, now: Monotonic) {
        self.interval.began.get_or_insert(now);
    }

    /// Counts a delivered batch. `age` is the latency of its oldest record.
    pub(crate) fn on_delivered(&mut self, records: u64, age: u64) {
        self.interval.ages.add(age, records);
        self.interval.batches += 1;
        self.budget.add(records, age > self.goal);
    }

    /// Time at which the interval ends or is extended.
    pub(crate) fn due(&self) -> Option<Monotonic> {
        let usual = self.goal.saturating_mul(20).clamp(20 * MILLIS, 1000 * MILLIS);
        self.interval.began.map(|began| began.after(usual * self.interval.length))
    }

    /// Evaluates the interval if it has ended. `oldest` is the age of the oldest record in flight. Returns whether the
    /// user must be notified, because the goal is now missed, or met again.
    pub(crate) fn evaluate(&mut self, now: Monotonic, oldest: Option<u64>) -> bool {
        let is_over = self.due().is_some_and(|due| due <= now);
        let Some(began) = self.interval.began.filter(|_| is_over) else { return false };
        let late = oldest.filter(|&age| age > self.goal);
        let interval = &mut self.interval;
        if interval.batches < BATCHES_MIN && late.is_none() && interval.length < LENGTH_MAX {
            interval.length += 1;
            return false;
        }
        let was_missed = self.is_missed();
        if let Some(p99) = self.interval.ages.p99().max(late) {
            self.last_p99 = p99;
            let nanos = u128::from(now.since(began).max(1));
            self.last_rate =
                (u128::from(self.interval.ages.count()) * 1_000_000_000 / nanos) as u64;
            self.update_state(p99);
        }
        self.interval.restart(oldest.map(|_| now));
        was_missed != self.is_missed()
    }

    fn is_missed(&self) -> bool {
        self.state == ObjectiveState::Missed
    }

    /// Counts an interval that has ended with this 99th percentile.
    fn update_state(&mut self, p99: u64) {
        if p99 <= self.goal {
            self.hits = self.hits.saturating_add(1);
            self.misses = 0;
            if !self.is_missed() || self.hits >= HITS_MIN {
                self.state = ObjectiveState::Met;
            }
        } else {
            self.hits = 0;
            self.misses = self.misses.saturating_add(1);
            if self.misses >= MISSES_MAX {
                self.state = ObjectiveState::Missed;
            }
        }
        self.budget.end_interval();
        if self.budget.is_spent() {
            self.state = ObjectiveState::Missed;
        } else if self.is_missed() {
            // The user has already been notified of these late records. Reset the error budget, so that they do not
            // cause another miss after the load has dropped.
            self.budget = ErrorBudget::default();
        }
    }
}
