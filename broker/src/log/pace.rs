//! The pace of background work: as fast as the disk while the lane is idle, and half of the time while it takes appends.

use corelog_protocol::ids::Lsn;

use crate::io::time::{Monotonic, Nanos};

/// Longest pause after one step, however slow that was.
const PAUSE_MAX: Nanos = Nanos::from_millis(10);
/// A lane counts as busy for this long after an append.
const BUSY_FOR: Nanos = Nanos::from_millis(100);

#[derive(Clone, Copy, Debug, Default)]
pub struct Pace {
    /// Start of the step in progress.
    began_at: Option<Monotonic>,
    /// Earliest start of the next step.
    pub resume_at: Monotonic,
    /// End of the log at the last step.
    log_end: Lsn,
    busy_until: Monotonic,
}

impl Pace {
    /// Ends the step in progress. True if the next one begins now.
    pub fn admit(&mut self, now: Monotonic, log_end: Lsn, is_urgent: bool) -> bool {
        if std::mem::replace(&mut self.log_end, log_end) != log_end {
            self.busy_until = now + BUSY_FOR;
        }
        if let Some(began_at) = self.began_at.take().filter(|_| now < self.busy_until && !is_urgent)
        {
            self.resume_at = now + Nanos(now.0.saturating_sub(began_at.0).min(PAUSE_MAX.0));
        }
        self.began_at = (now >= self.resume_at).then_some(now);
        self.began_at.is_some()
    }

    /// Lets the shard do other work before the next step.
    pub fn back_off(&mut self, now: Monotonic) {
        (self.began_at, self.resume_at) = (None, now + Nanos::from_millis(1));
    }
}
