//! The shard's CPU usage. The kernel reports only totals, so the CPU wait attributed to a request is only an upper
//! bound.

use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::message::Disturbance;
use corelog_step::event::CoreSample;

use super::slow_log::SlowEntry;

/// Maximum number of periods kept. At ten samples per second, this covers requests of up to 12 s.
const PERIODS_MAX: usize = 128;
/// The normal wait for the core at each wake-up. The shard has to wait because its kernel I/O workers run on the same
/// core.
const WAKE_UP: Nanos = Nanos::from_micros(25);
/// CPU utilization at or above which a core counts as fully used.
const BUSY_PERCENT: u64 = 85;

#[derive(Debug)]
pub struct CoreUse {
    /// The totals over all samples.
    pub total: CoreSample,
    /// The most recent periods, oldest first.
    periods: VecDeque<Period>,
    stepped_at: Monotonic,
    /// Longest time between two steps since the previous sample.
    step_interval_max: Nanos,
}

/// The time between two samples.
#[derive(Clone, Copy, Debug)]
pub struct Period {
    pub start: Monotonic,
    end: Monotonic,
    /// Time spent waiting for the core, minus the normal wait at each wake-up.
    stolen: Nanos,
    /// Upper bound on the longest single wait for the core.
    pub pause: Nanos,
    is_busy: bool,
}

impl Default for CoreUse {
    fn default() -> Self {
        Self {
            total: CoreSample::default(),
            periods: VecDeque::with_capacity(PERIODS_MAX),
            stepped_at: Monotonic(0),
            step_interval_max: Nanos(0),
        }
    }
}

impl CoreUse {
    #[inline]
    pub fn on_step(&mut self, now: Monotonic) {
        self.step_interval_max = self.step_interval_max.max(now - self.stepped_at);
        self.stepped_at = now;
    }

    pub fn on_sample(&mut self, now: Monotonic, sample: CoreSample) -> Period {
        self.on_step(now);
        self.total.elapsed.0 += sample.elapsed.0;
        self.total.busy.0 += sample.busy.0;
        self.total.stolen.0 += sample.stolen.0;
        let stolen = Nanos(sample.stolen.0.saturating_sub(sample.wake_ups * WAKE_UP.0));
        let period = Period {
            start: Monotonic(now.0.saturating_sub(sample.elapsed.0)),
            end: now,
            stolen,
            pause: stolen.min(std::mem::take(&mut self.step_interval_max)),
            is_busy: sample.busy.0 * 100 >= sample.elapsed.0 * BUSY_PERCENT,
        };
        if self.periods.len() == PERIODS_MAX {
            self.periods.pop_front();
        }
        self.periods.push_back(period);
        period
    }

    pub fn periods_since(&self, from: Monotonic) -> impl Iterator<Item = &Period> {
        self.periods.iter().rev().take_while(move |period| period.end > from)
    }

    pub fn each_counter(&self, mut visit: impl FnMut(&str, u64)) {
        visit("sampled_us", self.total.elapsed.0 / 1_000);
        visit("busy_us", self.total.busy.0 / 1_000);
        visit("stolen_us", self.total.stolen.0 / 1_000);
    }
}

impl Period {
    /// If this period overlaps a request, adds the overlap to the request's disturbances.
    pub fn add_to(&self, entry: &mut SlowEntry) {
        let overlap = self.end.min(entry.ended_at) - self.start.max(entry.began_at());
        entry.add(Disturbance::StolenCore, overlap.min(self.stolen));
        if self.is_busy {
            entry.add(Disturbance::BusyCore, overlap);
        }
    }
}
