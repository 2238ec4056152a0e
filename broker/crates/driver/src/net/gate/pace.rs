//! Limits the CPU time that unauthenticated clients can take from a core that runs a shard.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::executor::core_sampler::cpu_time_ns;

/// Throttled work may use 1/N of a core, where N is this value.
const SHARE: u32 = 4;

/// The CPU time that may be used in a burst after an idle period. It is enough for a starting broker to set up its
/// links.
const BURST: Duration = Duration::from_millis(50);

/// A token bucket that limits CPU usage to a quarter of a core. Several threads may share one bucket.
#[derive(Debug)]
pub struct Pace {
    /// The time by which the token bucket will have earned back the CPU time of all work so far.
    paid_at: Mutex<Instant>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { paid_at: Mutex::new(Instant::now()) }
    }
}

impl Pace {
    /// Runs `work` and charges the CPU time that it uses. Before running `work`, the thread sleeps if its CPU share is
    /// used up. Otherwise it yields to any shard on the same core.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        match self.pause(Instant::now()) {
            Duration::ZERO => std::thread::yield_now(),
            pause => std::thread::sleep(pause),
        }
        let before = cpu_time_ns();
        let result = work();
        self.charge(Duration::from_nanos(cpu_time_ns().saturating_sub(before)), Instant::now());
        result
    }

    fn pause(&self, now: Instant) -> Duration {
        let paid_at = self.paid_at.lock().unwrap_or_else(PoisonError::into_inner);
        paid_at.saturating_duration_since(now + BURST * SHARE)
    }

    /// Charges `used` CPU time for work that finished at `now`.
    fn charge(&self, used: Duration, now: Instant) {
        let began = now.checked_sub(used).unwrap_or(now);
        let mut paid_at = self.paid_at.lock().unwrap_or_else(PoisonError::into_inner);
        *paid_at = began.max(*paid_at) + used * SHARE;
    }
}

/// Switches the calling thread to `SCHED_BATCH`, so that its wake-ups do not preempt a shard.
pub fn stop_preempting() {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the struct is valid for the call that reads it. A failure leaves the thread's policy as it was.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &parameters) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_work_gets_a_burst_and_then_a_quarter_of_the_time() {
        let (start, job) = (Instant::now(), Duration::from_millis(1));
        let pace = Pace { paid_at: Mutex::new(start) };
        let (mut now, mut jobs) = (start, 0);
        while now < start + Duration::from_secs(10) {
            now += job;
            pace.charge(job, now);
            let pause = pace.pause(now);
            assert!(jobs >= 50 || pause.is_zero(), "job {jobs} is part of the burst");
            now += pause;
            jobs += 1;
        }
        assert!((2_500..=2_551).contains(&jobs), "{jobs}");
    }

    #[test]
    fn work_of_all_threads_is_charged_to_their_shared_bucket() {
        let (start, job) = (Instant::now(), Duration::from_millis(5));
        // The token bucket starts with a debt, but the debt is too small to cause a pause.
        let pace = Pace { paid_at: Mutex::new(start + BURST) };
        let spin = || {
            let end = cpu_time_ns() + job.as_nanos() as u64;
            while cpu_time_ns() < end {}
        };
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| pace.run(spin));
            }
        });
        assert!(pace.paid_at.into_inner().unwrap() >= start + BURST + 3 * job * SHARE);
    }
}
