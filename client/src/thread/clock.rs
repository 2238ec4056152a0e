//! The time of each step. A sender makes one step per record, so the wall clock is read only once per millisecond.

use crate::engine::{Monotonic, Now, Wall};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const NANOS_PER_MILLI: u32 = 1_000_000;

#[derive(Debug)]
pub(super) struct Clock {
    started: Instant,
    wall: Wall,
    /// Time at which the wall clock reaches its next millisecond, or a little earlier.
    wall_valid_until: Monotonic,
}

impl Clock {
    pub fn new() -> Self {
        Self { started: Instant::now(), wall: Wall(0), wall_valid_until: Monotonic(0) }
    }

    pub fn now(&mut self) -> Now {
        let monotonic = Monotonic(self.started.elapsed().as_nanos() as u64);
        self.at(monotonic, || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// `read_wall` returns the time since the Unix epoch.
    fn at(&mut self, monotonic: Monotonic, read_wall: impl FnOnce() -> Duration) -> Now {
        if monotonic >= self.wall_valid_until {
            let wall = read_wall();
            let nanos_left = NANOS_PER_MILLI - wall.subsec_nanos() % NANOS_PER_MILLI;
            self.wall = Wall(wall.as_millis() as i64);
            self.wall_valid_until = monotonic.after(nanos_left.into());
        }
        Now { monotonic, wall: self.wall }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_time_is_exact_with_one_reading_per_millisecond() {
        let (mut clock, mut readings) = (Clock::new(), 0);
        for micros in 0..3_000 {
            let wall = Duration::from_micros(7_000_300 + micros);
            let now = clock.at(Monotonic(micros * 1_000), || {
                readings += 1;
                wall
            });
            assert_eq!(now.wall, Wall(wall.as_millis() as i64));
        }
        assert_eq!(readings, 4);
    }
}
