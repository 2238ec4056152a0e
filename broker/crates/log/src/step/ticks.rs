//! The timer of retention, compaction and the cleaner. They look for work once per tick, and not
//! after every event. A part that has made work for them brings the next tick forward.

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

    /// Plans the next tick for one regular interval from now.
    pub fn restart(&mut self, config: &LogConfig, now: Monotonic) {
        self.next_at = now + config.ticks(1);
    }

    /// Has the next tick at this time, unless it is planned earlier.
    pub fn tick_before(&mut self, at: Monotonic) {
        self.next_at = self.next_at.min(at);
    }

    pub fn tick_at_once(&mut self) {
        self.next_at = Monotonic(0);
    }
}
