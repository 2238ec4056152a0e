//! Pauses appends at the end of a replica reassignment, so that the new replicas can receive the last entries.
//!
//! A pause ends after `APPENDS_PAUSED_NS_MAX`, whether or not the new replicas have caught up. The next pause begins no
//! earlier than `APPENDS_PAUSE_RETRY_NS` after the previous one started, so producers are blocked for only a small
//! fraction of the time.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{APPENDS_PAUSE_RETRY_NS, APPENDS_PAUSED_NS_MAX};

#[derive(Clone, Copy, Default, Debug)]
pub enum AppendPause {
    #[default]
    None,
    Active {
        since: Monotonic,
    },
    /// The last pause, which began at `since`, ended before the new replicas had caught up.
    Over {
        since: Monotonic,
    },
}

impl AppendPause {
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Active { .. })
    }

    /// Called on each tick during a reassignment. `are_caught_up` means that the new replicas are less than a second
    /// behind.
    pub fn on_tick(&mut self, are_caught_up: bool, now: Monotonic) {
        *self = match *self {
            Self::Active { since } if now >= since + Nanos(APPENDS_PAUSED_NS_MAX) => {
                Self::Over { since }
            }
            Self::None if are_caught_up => Self::Active { since: now },
            Self::Over { since }
                if are_caught_up && now >= since + Nanos(APPENDS_PAUSE_RETRY_NS) =>
            {
                Self::Active { since: now }
            }
            unchanged => unchanged,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_pause_briefly_once_learners_caught_up_and_again_after_thirty_seconds() {
        let mut pause = AppendPause::default();
        let mut paused = Vec::new();
        for second in 0..40 {
            pause.on_tick(second > 3, Monotonic(second * 1_000_000_000));
            if pause.is_active() {
                paused.push(second);
            }
        }
        assert_eq!(paused, [4, 5, 34, 35]);
    }
}
