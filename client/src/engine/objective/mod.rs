//! Latency objective of a producer: the user sets a goal for the 99th percentile of the delivery latency, and linger
//! and batch size follow from measurements. Pure: times are passed in, no clock is read.
//!
//! The latency of a batch is that of its oldest record, from `produce` to delivery, so the measurement errs on the slow
//! side. After each *interval* the 99th percentile (by records) is compared with the goal. An interval lasts 20 times
//! the goal, between 20 ms and 1 s. It is extended up to tenfold while fewer than 10 batches were delivered and nothing
//! is late. An undelivered record that is older than the goal counts as late too.
//!
//! | p99 of the interval | reaction |
//! | --- | --- |
//! | up to 3/4 of the goal | There is slack. Linger grows by 1/32 of the goal, up to 1/2 of it, because fuller batches cost the broker less. If more than a quarter of the batches left full, the batch size grows by 1/16 of the configured one, up to that. Exception: if linger is at least 1/8 of the goal and batches still hold fewer than 5 records per 4 batches, linger is halved, because waiting gains nothing |
//! | up to 9/10 | none |
//! | up to the goal | Linger shrinks by 1/32 of the goal |
//! | above, most batches are full, and more than half of the goal passes between send and answer | Batches take too long: their size is halved, down to 4 KiB |
//! | above, otherwise | Linger is halved; below 1/64 of the goal it becomes 0. If the latency then rises by more than 5 %, or linger is 0 already, there were too many batches for the broker: linger is doubled instead, from 1/32 to 1/2 of the goal. The direction turns again at either end |
//!
//! After eight intervals in a row above the goal it is **infeasible at this load**, and the user is notified. The best
//! setting of the eight is kept for the next eight intervals, then the search starts again. After three intervals in a
//! row within the goal it is feasible again, and the user is notified too.
//!
//! The goal is also infeasible while the error budget is spent: see `budget.rs`.

mod budget;
mod latencies;
#[cfg(test)]
mod tests;

use super::time::{MILLIS, Monotonic};
use budget::ErrorBudget;
use latencies::Latencies;
use std::time::Duration;

/// An interval with fewer batches is extended while nothing is late, up to this multiple of its usual length.
const BATCHES_MIN: u64 = 10;
const LENGTH_MAX: u64 = 10;

/// Consecutive intervals above the goal until it counts as infeasible, and the number of intervals for which the best
/// setting is then kept.
const MISSES_MAX: u32 = 8;

/// Consecutive intervals within the goal until it counts as feasible again.
const HITS_MIN: u32 = 3;

const BATCH_BYTES_MIN: usize = 4 << 10;

/// State of a producer's latency objective.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObjectiveState {
    /// No interval has been evaluated yet.
    Measuring,
    /// The last interval was within the goal.
    Met,
    /// The last interval was above the goal. Other settings are being tried.
    Missed,
    /// No setting that was tried meets the goal: the load or the broker's latency is too high.
    Infeasible,
}

/// Latest measurement for a latency objective, and the settings derived from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObjectiveReport {
    /// Result of the last interval.
    pub state: ObjectiveState,
    /// The latency objective, as configured.
    pub goal: Duration,
    /// 99th percentile of the latency in the last interval, from send to delivery. At most 6 % too high.
    pub p99: Duration,
    /// Records delivered per second in the last interval.
    pub records_per_second: u64,
    /// Current linger of batches.
    pub linger: Duration,
    /// Current maximum batch size.
    pub batch_bytes: usize,
}

/// Measurement of one delivered batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub records: u64,
    /// Latency of the oldest record, from `produce` to delivery, ns.
    pub age: u64,
    /// Time from the last send to the answer, ns.
    pub service: u64,
    /// Whether the batch was closed because the next record did not fit.
    pub is_full: bool,
}

/// The two settings that the objective controls: linger in ns, and maximum batch size in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Setting {
    linger: u64,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Objective {
    goal: u64,
    bytes_max: usize,
    setting: Setting,
    state: ObjectiveState,
    is_linger_growing: bool,
    /// Consecutive intervals within the goal, and above it.
    hits: u32,
    misses: u32,
    /// Lowest p99 of the current series of misses and its setting, and the number of intervals for which that setting
    /// is kept.
    best: Option<(u64, Setting)>,
    kept_for: u32,
    /// p99 of the previous interval, if it was a miss.
    last_miss: Option<u64>,
    last_p99: u64,
    last_rate: u64,
    interval: Interval,
    budget: ErrorBudget,
}

/// Measurements since the last evaluation.
#[derive(Debug)]
struct Interval {
    /// None: no record is in flight.
    began: Option<Monotonic>,
    /// Length in multiples of the usual one.
    length: u64,
    ages: Latencies,
    services: Latencies,
    batches: u64,
    /// Number of batches that were closed because the next record did not fit.
    full: u64,
}

impl Interval {
    fn new() -> Self {
        let (ages, services) = (Latencies::default(), Latencies::default());
        Self { began: None, length: 1, ages, services, batches: 0, full: 0 }
    }

    fn add(&mut self, sample: Sample) {
        self.ages.add(sample.age, sample.records);
        self.services.add(sample.service, sample.records);
        self.batches += 1;
        self.full += u64::from(sample.is_full);
    }

    /// Drops all measurements, and begins a new interval.
    fn restart(&mut self, began: Option<Monotonic>) {
        self.began = began;
        self.ages.clear();
        self.services.clear();
        (self.batches, self.full, self.length) = (0, 0, 1);
    }

    /// Whether waiting gained nothing: batches held fewer than 5 records per 4 batches.
    fn has_single_records(&self) -> bool {
        self.ages.count() * 4 < self.batches * 5
    }
}

impl Objective {
    /// # Panics
    /// If the goal is 0.
    pub(super) fn new(goal: u64, bytes_max: usize) -> Self {
        assert!(goal > 0, "a goal of no time at all");
        Self {
            goal,
            bytes_max,
            setting: Setting { linger: 0, bytes: bytes_max },
            state: ObjectiveState::Measuring,
            is_linger_growing: false,
            hits: 0,
            misses: 0,
            best: None,
            kept_for: 0,
            last_miss: None,
            last_p99: 0,
            last_rate: 0,
            interval: Interval::new(),
            budget: ErrorBudget::default(),
        }
    }

    pub(super) fn linger(&self) -> u64 {
        self.setting.linger
    }

    pub(super) fn batch_bytes(&self) -> usize {
        self.setting.bytes
    }

    pub(super) fn report(&self) -> ObjectiveReport {
        ObjectiveReport {
            state: self.state,
            goal: Duration::from_nanos(self.goal),
            p99: Duration::from_nanos(self.last_p99),
            records_per_second: self.last_rate,
            linger: Duration::from_nanos(self.setting.linger),
            batch_bytes: self.setting.bytes,
        }
    }

    /// Begins an interval when a record is accepted, if there is none.
    pub(super) fn on_accepted(&mut self, now: Monotonic) {
        self.interval.began.get_or_insert(now);
    }

    pub(super) fn on_delivered(&mut self, sample: Sample) {
        self.interval.add(sample);
        self.budget.add(sample.records, sample.age > self.goal);
    }

    /// Time at which the interval ends or is extended.
    pub(super) fn due(&self) -> Option<Monotonic> {
        let usual = self.goal.saturating_mul(20).clamp(20 * MILLIS, 1000 * MILLIS);
        self.interval.began.map(|began| began.after(usual * self.interval.length))
    }

    /// Evaluates the interval if it has ended. `oldest`: age of the oldest record in flight, ns. Returns whether the
    /// user must be notified, because the goal has become infeasible or feasible.
    pub(super) fn evaluate(&mut self, now: Monotonic, oldest: Option<u64>) -> bool {
        let is_over = self.due().is_some_and(|due| due <= now);
        let Some(began) = self.interval.began.filter(|_| is_over) else { return false };
        let late = oldest.filter(|&age| age > self.goal);
        let interval = &mut self.interval;
        if interval.batches < BATCHES_MIN && late.is_none() && interval.length < LENGTH_MAX {
            interval.length += 1;
            return false;
        }
        let was_infeasible = self.state == ObjectiveState::Infeasible;
        if let Some(p99) = interval.ages.p99().max(late) {
            self.last_p99 = p99;
            let nanos = u128::from(now.since(began).max(1));
            self.last_rate = (u128::from(interval.ages.count()) * 1_000_000_000 / nanos) as u64;
            if p99 <= self.goal {
                self.on_hit(p99)
            } else {
                self.on_miss(p99)
            }
            self.budget.end_interval();
            if self.budget.is_spent() {
                self.state = ObjectiveState::Infeasible;
            } else if self.state == ObjectiveState::Infeasible {
                // The user knows of these late records. They must not count again after the load has fallen.
                self.budget = ErrorBudget::default();
            }
        }
        self.interval.restart(oldest.map(|_| now));
        was_infeasible != (self.state == ObjectiveState::Infeasible)
    }

    fn on_hit(&mut self, p99: u64) {
        (self.misses, self.kept_for, self.last_miss, self.best) = (0, 0, None, None);
        self.is_linger_growing = false;
        self.hits += 1;
        if self.state != ObjectiveState::Infeasible || self.hits >= HITS_MIN {
            self.state = ObjectiveState::Met;
        }
        let step = (self.goal / 32).max(1);
        let Setting { linger, bytes } = &mut self.setting;
        if p99 <= self.goal / 4 * 3 {
            if self.interval.has_single_records() && *linger >= self.goal / 8 {
                *linger /= 2;
            } else {
                *linger = (*linger + step).min(self.goal / 2);
            }
            if self.interval.full * 4 > self.interval.batches {
                *bytes = (*bytes + self.bytes_max / 16).min(self.bytes_max);
            }
        } else if p99 > self.goal / 10 * 9 {
            *linger = linger.saturating_sub(step);
        }
    }

    fn on_miss(&mut self, p99: u64) {
        self.hits = 0;
        self.misses += 1;
        if self.state != ObjectiveState::Infeasible {
            self.state = ObjectiveState::Missed;
        }
        if self.kept_for > 0 {
            self.kept_for -= 1;
            if self.kept_for > 0 {
                return;
            }
            // Start the search again.
            (self.misses, self.best, self.last_miss) = (0, None, None);
        }
        if self.best.is_none_or(|(least, _)| p99 < least) {
            self.best = Some((p99, self.setting));
        }
        if self.misses >= MISSES_MAX {
            self.state = ObjectiveState::Infeasible;
            self.kept_for = MISSES_MAX;

            if let Some((_, best)) = self.best {
                self.setting = best;
            }
            return;
        }
        let is_slow = self.interval.services.p99().is_some_and(|service| service > self.goal / 2);
        let is_mostly_full = self.interval.full * 2 > self.interval.batches;
        if is_mostly_full && is_slow && self.setting.bytes > BATCH_BYTES_MIN {
            self.setting.bytes = (self.setting.bytes / 2).max(BATCH_BYTES_MIN);
            // The next interval will reflect the new batch size, so it says nothing about linger.
            self.last_miss = None;
            return;
        }
        if self.last_miss.is_some_and(|last| p99 > last + last / 20) {
            self.is_linger_growing = !self.is_linger_growing;
        }
        self.last_miss = Some(p99);
        self.turn_linger();
    }

    /// Halves or doubles linger, and reverses the direction at either end.
    fn turn_linger(&mut self) {
        let (least, most) = (self.goal / 32, self.goal / 2);
        let linger = &mut self.setting.linger;
        match (self.is_linger_growing, *linger) {
            (false, 0) => self.is_linger_growing = true,
            (true, at) if at >= most => self.is_linger_growing = false,
            _ => {}
        }
        *linger = match self.is_linger_growing {
            true => (*linger * 2).clamp(least, most),
            false if *linger / 2 < self.goal / 64 => 0,
            false => *linger / 2,
        };
    }
}
