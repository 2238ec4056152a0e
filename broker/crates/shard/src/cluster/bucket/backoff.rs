//! The pause before the keeper repeats work that has failed.

use std::ops::RangeInclusive;

use corelog_base::io::time::{Monotonic, Nanos};

/// The default has seen no failure.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    retry_at: Monotonic,
    pause: Nanos,
    failure: Option<String>,
}

impl Backoff {
    /// Doubles the pause, within these bounds.
    pub fn on_failed(&mut self, now: Monotonic, pauses: RangeInclusive<Nanos>, failure: String) {
        self.pause = Nanos(2 * self.pause.0).clamp(*pauses.start(), *pauses.end());
        self.retry_at = now + self.pause;
        self.failure = Some(failure);
    }

    pub fn is_over(&self, now: Monotonic) -> bool {
        now >= self.retry_at
    }

    pub fn pause(&self) -> Nanos {
        self.pause
    }

    /// The cause of the last failure.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}
