//! Time as the driver passes it to the engine, which never reads a clock.

use std::time::Duration;

pub use corelog_protocol::time::{Monotonic, Now, Wall};

pub(crate) const MILLIS: u64 = 1_000_000;

/// Converts a duration to ns. Durations over 584 years mean "never".
pub(crate) fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}
