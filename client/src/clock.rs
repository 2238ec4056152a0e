//! The clock that supplies the time for each engine step.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use corelog_protocol::time::{Monotonic, Now, WallCache};

#[derive(Debug)]
pub(crate) struct Clock {
    started: Instant,
    wall: WallCache,
}

impl Clock {
    pub fn new() -> Self {
        Self { started: Instant::now(), wall: WallCache::default() }
    }

    pub fn monotonic(&self) -> Monotonic {
        Monotonic(self.started.elapsed().as_nanos() as u64)
    }

    pub fn now(&mut self) -> Now {
        let monotonic = self.monotonic();
        self.wall
            .now(monotonic, || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}
