//! Paces background work. The work runs at full disk speed while the lane is idle, and gets a fraction of the time
//! while the lane is receiving appends.
//!
//! The work runs in bursts, such as a single read or write, and calls [`Pace::admit`] before each. A low-priority burst
//! that took 1 ms is followed by a 7 ms pause, so the work uses an eighth of the time.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use super::config::LogConfig;

/// Longest pause after one burst, however slow the burst was.
const PAUSE_MAX: Nanos = Nanos::from_millis(10);
/// Number of ticks after which pending work is overdue. This is far below the 5-minute limit in invariant I16.
const OVERDUE_TICKS: u64 = 30;
/// A lane counts as busy for this long after an append.
const BUSY_FOR: Nanos = Nanos::from_millis(100);

/// The fraction of time that background work gets in a busy lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// The work gets an eighth of the time.
    Low,
    /// The work gets half of the time, because it has fallen behind.
    Overdue,
    /// The work never pauses, because producers or other replicas are waiting for it.
    Urgent,
}

impl Priority {
    /// Priority of work that has been due since this time.
    pub fn by_age(due_at: Monotonic, now: Monotonic, config: &LogConfig) -> Self {
        if now < due_at + config.ticks(OVERDUE_TICKS) { Self::Low } else { Self::Overdue }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Pace {
    /// Start of the burst in progress.
    began_at: Option<Monotonic>,
    /// Earliest start of the next burst.
    resume_at: Monotonic,
    /// End of the log at the last burst.
    log_end: Lsn,
    busy_until: Monotonic,
}

impl Pace {
    pub fn resume_at(&self) -> Monotonic {
        self.resume_at
    }

    /// Ends the burst in progress. Returns true if the next one starts now.
    pub fn admit(&mut self, now: Monotonic, log_end: Lsn, priority: Priority) -> bool {
        // If the log has grown since the last burst, producers are active and competing for the disk.
        if std::mem::replace(&mut self.log_end, log_end) != log_end {
            self.busy_until = now + BUSY_FOR;
        }

        // The pause is a multiple of the burst's duration, so the ratio holds on any disk.
        if let Some(began_at) = self.began_at.take().filter(|_| now < self.busy_until) {
            let factor = match priority {
                Priority::Low => 7,
                Priority::Overdue => 1,
                Priority::Urgent => 0,
            };
            self.resume_at =
                now + Nanos(now.since(began_at).saturating_mul(factor).min(PAUSE_MAX.0));
        }

        self.began_at = (now >= self.resume_at).then_some(now);
        self.began_at.is_some()
    }

    /// Lets the shard do other work before the next burst.
    pub fn back_off(&mut self, now: Monotonic) {
        self.began_at = None;
        self.resume_at = now + Nanos::from_millis(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_depends_on_the_priority_and_is_left_out_in_an_idle_lane() {
        let pause = |log_end, priority| {
            let mut pace = Pace::default();
            assert!(pace.admit(Monotonic(0), Lsn(0), priority));
            pace.admit(Monotonic(100), Lsn(log_end), priority);
            pace.resume_at.0.saturating_sub(100)
        };
        let priorities = [Priority::Low, Priority::Overdue, Priority::Urgent];
        assert_eq!(priorities.map(|priority| pause(1, priority)), [700, 100, 0]);
        assert_eq!(priorities.map(|priority| pause(0, priority)), [0; 3]);
    }
}
