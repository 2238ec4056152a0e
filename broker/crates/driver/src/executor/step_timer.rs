//! Measures the CPU time of the longest steps. Wall time would also include the time used by other processes.
//!
//! Reading the CPU time is a system call, which is too slow to do for every step. A recent reading therefore stands in
//! for the start of a step. The CPU time is read at the end of a step only if the step's wall time shows that it could
//! be the longest step.

use corelog_base::io::time::{Monotonic, Nanos};

use super::counters::DriverCounters;

/// If the thread may have worked this long since the last reading, the CPU time is read again before the next step. A
/// step's time is therefore overestimated by at most about this much.
const UNREAD_WORK_MAX: Nanos = Nanos::from_millis(1);
/// The CPU time that is assumed for the system calls between two steps.
const WORK_BETWEEN_STEPS: Nanos = Nanos(20_000);
/// The longest-step counter covers the current period and the previous one.
const PERIOD: Nanos = Nanos::from_secs(30);
const LONG_STEP: Nanos = Nanos::from_millis(5);

#[derive(Debug, Default)]
pub struct StepTimer {
    began_at: Monotonic,
    /// How many more nanoseconds of work may be done before the CPU time is read again.
    until_reading_ns: u64,
    read_cpu_ns: u64,
    period_end: Monotonic,
    longest_in_period: Nanos,
}

impl StepTimer {
    #[inline]
    pub fn begin(&mut self, now: Monotonic, cpu_time_ns: impl FnOnce() -> u64) {
        self.began_at = now;
        if self.until_reading_ns == 0 {
            self.until_reading_ns = UNREAD_WORK_MAX.0;
            self.read_cpu_ns = cpu_time_ns();
        }
    }

    /// Ends the measurement of a step. `cause` names the step in the log.
    #[inline]
    pub fn end(
        &mut self,
        now: Monotonic,
        cpu_time_ns: impl FnOnce() -> u64,
        cause: &str,
        counters: &mut DriverCounters,
    ) {
        if now >= self.period_end {
            self.period_end = now + PERIOD;
            counters.step_longest_us = std::mem::take(&mut self.longest_in_period).0 / 1_000;
        }

        let elapsed = now - self.began_at;
        self.until_reading_ns =
            self.until_reading_ns.saturating_sub(elapsed.0 + WORK_BETWEEN_STEPS.0);
        if elapsed <= self.longest_in_period.min(LONG_STEP) {
            return;
        }

        let busy = elapsed.min(Nanos(cpu_time_ns().saturating_sub(self.read_cpu_ns)));
        self.longest_in_period = self.longest_in_period.max(busy);
        counters.step_longest_us = counters.step_longest_us.max(busy.0 / 1_000);
        if busy > LONG_STEP {
            counters.steps_long += 1;
            tracing::debug!(cause, us = busy.0 / 1_000, "slow shard step");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_step_leaves_out_stolen_time_and_is_forgotten_after_two_periods() {
        let mut timer = StepTimer::default();
        let mut counters = DriverCounters::default();
        let mut step = |second, wall_ms, busy_ms| {
            let start = Monotonic(0) + Nanos::from_secs(second);
            timer.begin(start, || 0);
            let end = start + Nanos::from_millis(wall_ms);
            timer.end(end, || Nanos::from_millis(busy_ms).0, "test", &mut counters);
            (counters.step_longest_us, counters.steps_long)
        };

        assert_eq!(step(1, 100, 2), (2_000, 0));
        assert_eq!(step(2, 7, 7), (7_000, 1));
        assert_eq!(step(40, 1, 1), (7_000, 1));
        assert_eq!(step(80, 1, 1), (1_000, 1));
    }
}
