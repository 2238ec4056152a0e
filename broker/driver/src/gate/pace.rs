//! Limits the gate's use of a core that it shares with a shard.

use std::time::{Duration, Instant};

use crate::core_sampler::cpu_time_ns;

/// The gate may use one part in this many of a core.
const SHARE: u32 = 4;

/// Processor time that a gate which was idle may use without a pause: enough for the links of a broker that starts.
const BURST: Duration = Duration::from_millis(50);

/// A token bucket of processor time, for the calling thread.
#[derive(Debug)]
pub struct Pace {
    /// The time at which all work so far is paid for.
    paid_at: Instant,
    cpu_time_ns: u64,
}

impl Pace {
    /// Also switches the thread to `SCHED_BATCH`, so that its wake-ups do not preempt a shard.
    pub fn start() -> Self {
        let parameters = libc::sched_param { sched_priority: 0 };
        // SAFETY: the struct is valid for the call that reads it. A failure leaves the thread's policy as it was.
        unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &parameters) };
        Self { paid_at: Instant::now(), cpu_time_ns: cpu_time_ns() }
    }

    /// Called after each job. Lets a shard on the same core run, and sleeps if the gate has used up its share.
    pub fn rest(&mut self) {
        let before = std::mem::replace(&mut self.cpu_time_ns, cpu_time_ns());
        let used = Duration::from_nanos(self.cpu_time_ns.saturating_sub(before));
        match self.charge(used, Instant::now()) {
            Duration::ZERO => std::thread::yield_now(),
            pause => std::thread::sleep(pause),
        }
    }

    /// Returns the pause that is due after work of `used` processor time, which has ended `now`.
    fn charge(&mut self, used: Duration, now: Instant) -> Duration {
        let began = now.checked_sub(used).unwrap_or(now);
        self.paid_at = self.paid_at.max(began) + used * SHARE;
        self.paid_at.saturating_duration_since(now + BURST * SHARE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_work_gets_a_burst_and_then_a_quarter_of_the_time() {
        let (start, job) = (Instant::now(), Duration::from_millis(1));
        let mut pace = Pace { paid_at: start, cpu_time_ns: 0 };
        let (mut now, mut jobs) = (start, 0);
        while now < start + Duration::from_secs(10) {
            now += job;
            let pause = pace.charge(job, now);
            assert!(jobs >= 50 || pause.is_zero(), "job {jobs} is part of the burst");
            now += pause;
            jobs += 1;
        }
        assert!((2_500..=2_551).contains(&jobs), "{jobs}");
    }
}
