//! The clock of a run: nanoseconds since the first record was due.

use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
}

impl Clock {
    /// Creates a clock whose time 0 is this far in the future.
    pub fn starting_in(ahead: Duration) -> Self {
        Self { start: Instant::now() + ahead }
    }

    /// Returns 0 before the start.
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    pub fn until(&self, time: u64) -> Duration {
        let then = self.start + Duration::from_nanos(time);
        then.saturating_duration_since(Instant::now())
    }

    pub fn sleep_until(&self, time: u64) {
        std::thread::sleep(self.until(time));
    }
}
