//! Tracks how long a lane had no leader. During an election, requests wait on the client side, where no broker can
//! measure the wait. The new leader therefore attributes the duration of the election to its first batch.

use corelog_base::io::time::{Monotonic, Nanos};

/// A refused producer retries within this time.
pub const RETRY_WITHIN: Nanos = Nanos::from_secs(2);

#[derive(Clone, Copy, Debug, Default)]
pub enum Leaderless {
    /// This replica has not seen a leader, or has already recorded its own election.
    #[default]
    Unknown,
    /// Last time at which the lane was known to have a leader.
    LedAt(Monotonic),
    /// This replica was elected, and has not acknowledged a batch yet.
    Ended { at: Monotonic, length: Nanos },
}

impl Leaderless {
    pub fn on_elected(&mut self, now: Monotonic) {
        if let Self::LedAt(before) = *self {
            *self = Self::Ended { at: now, length: now - before };
        }
    }

    /// Returns the time spent without a leader, but only on the first call. Returns 0 if the first batch arrived too
    /// late to have been waiting for the election.
    #[inline]
    pub fn take(&mut self, appended_at: Monotonic) -> Nanos {
        let Self::Ended { at, length } = *self else { return Nanos(0) };
        *self = Self::Unknown;
        if appended_at - at < RETRY_WITHIN { length } else { Nanos(0) }
    }
}
