//! The clock that gives a shard the time of each step.

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use corelog_base::io::time::{Monotonic, Now};
use corelog_protocol::time::WallCache;

/// All shards of a process count from the same instant.
fn start() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(Instant::now)
}

/// Reads the monotonic time outside of a step, on any thread.
pub fn monotonic() -> Monotonic {
    since(start())
}

/// One shard's clock.
#[derive(Debug)]
pub struct Clock {
    start: Instant,
    wall: WallCache,
}

impl Clock {
    pub fn new() -> Self {
        Self { start: start(), wall: WallCache::default() }
    }

    pub fn now(&mut self) -> Now {
        self.wall.now(since(self.start), read_wall)
    }

    /// Time until `then`, or zero if it has passed.
    pub fn until(&self, then: Monotonic) -> Duration {
        Duration::from_nanos((then - since(self.start)).0)
    }
}

fn since(start: Instant) -> Monotonic {
    // Starts at one second, so that no valid time is 0.
    Monotonic(start.elapsed().as_nanos() as u64 + 1_000_000_000)
}

/// Returns the time since the Unix epoch.
fn read_wall() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match crate::disk::delays::IS_ENABLED {
        true => since_epoch + crate::disk::delays::CLOCK_AHEAD.get(),
        false => since_epoch,
    }
}
