//! Limits log lines about conditions that last, and that every request of a client meets again.

use corelog_base::io::time::{Monotonic, Nanos};

const INTERVAL: Nanos = Nanos::from_millis(60_000);

#[derive(Debug, Default)]
pub(crate) struct Warnings {
    pub connection_limit: Warning,
    pub denial: Warning,
    pub failed_login: Warning,
    pub full_disk: Warning,
    pub kafka_disconnect: Warning,
    pub quota: Warning,
}

#[derive(Debug, Default)]
pub(crate) struct Warning {
    not_before: Monotonic,
}

impl Warning {
    /// Whether the line may be written now: once a minute.
    pub fn is_due(&mut self, now: Monotonic) -> bool {
        let is_due = now >= self.not_before;
        if is_due {
            self.not_before = now + INTERVAL;
        }
        is_due
    }
}
