//! The clock that supplies the current time for each of a shard's steps.

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use corelog_base::io::time::{Monotonic, Now};
use corelog_protocol::time::WallCache;

/// The clock starts at one second, so that no valid time is 0.
const FIRST_READING: Monotonic = Monotonic(1_000_000_000);

/// The instant from which all shards of the process count their time.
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

    /// The instant at which the clock reads `time`. `None` if the system cannot represent it.
    pub fn instant_of(&self, time: Monotonic) -> Option<Instant> {
        self.start.checked_add(Duration::from_nanos(time.0.saturating_sub(FIRST_READING.0)))
    }
}

fn since(start: Instant) -> Monotonic {
    Monotonic(start.elapsed().as_nanos() as u64 + FIRST_READING.0)
}

/// Returns the time since the Unix epoch.
fn read_wall() -> Duration {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    match crate::disk::delays::IS_ENABLED {
        true => since_epoch + crate::disk::delays::CLOCK_AHEAD.get(),
        false => since_epoch,
    }
}
