//! The timer for retention, compaction and the cleaner, which check for work once per tick rather than after every
//! event. Code that creates work for them schedules the next tick earlier.

use corelog_base::io::time::Monotonic;

use super::config::LogConfig;

#[derive(Debug, Default)]
pub struct Ticks {
    next_at: Monotonic,
}

impl Ticks {
    pub fn next_at(&self) -> Monotonic {
        self.next_at
    }

    /// Schedules the next tick one regular interval from now.
    pub fn restart(&mut self, config: &LogConfig, now: Monotonic) {
        self.next_at = now + config.ticks(1);
    }

    /// Schedules the next tick at this time, unless it is already scheduled earlier.
    pub fn tick_before(&mut self, at: Monotonic) {
        self.next_at = self.next_at.min(at);
    }

    pub fn tick_at_once(&mut self) {
        self.next_at = Monotonic(0);
    }
}
