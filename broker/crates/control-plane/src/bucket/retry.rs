//! The backoff before the keeper retries failed work.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::backoff::Backoff;

/// The backoff state of one kind of work. The default value means that nothing has failed.
#[derive(Debug, Default)]
pub(super) struct Retry {
    retry_at: Monotonic,
    pause: Nanos,
    failure: Option<String>,
}

impl Retry {
    pub fn on_failed(&mut self, now: Monotonic, backoff: Backoff, failure: String) {
        self.pause = backoff.next_pause(self.pause);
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
