//! Time types. Only the broker's and the client's drivers read a clock. Every other module gets the time as an
//! argument.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

/// Nanoseconds on a monotonic clock. The zero point is arbitrary, so values from different processes cannot be
/// compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Monotonic(pub u64);

/// Milliseconds since the Unix epoch. May jump, so it is used only for timestamps and retention.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Wall(pub i64);

/// Both clocks at the start of a step.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Now {
    /// The monotonic clock, for deadlines and durations.
    pub monotonic: Monotonic,
    /// The wall clock, for timestamps.
    pub wall: Wall,
}

impl Now {
    /// The wall time minus the monotonic time, which changes only when the wall clock jumps.
    #[must_use]
    pub const fn wall_offset_ms(self) -> i64 {
        self.wall.0.saturating_sub_unsigned(self.monotonic.0 / 1_000_000)
    }
}

/// A duration in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Nanos(pub u64);

/// A cached wall clock that is exact to the millisecond, but reads the real clock only once per millisecond.
#[derive(Default, Debug)]
pub struct WallCache {
    wall: Wall,
    /// Time at which the wall clock reaches its next millisecond, or a little earlier.
    valid_until: Monotonic,
}

impl WallCache {
    /// Returns both clocks at `monotonic`. `read_wall` returns the time since the Unix epoch.
    #[inline]
    pub fn now(&mut self, monotonic: Monotonic, read_wall: impl FnOnce() -> Duration) -> Now {
        const MILLI: Nanos = Nanos::from_millis(1);
        if monotonic >= self.valid_until {
            let wall = read_wall();
            self.wall = Wall(wall.as_millis() as i64);
            self.valid_until = monotonic.after(MILLI.0 - u64::from(wall.subsec_nanos()) % MILLI.0);
        }
        Now { monotonic, wall: self.wall }
    }
}

impl Nanos {
    /// Creates a duration from microseconds.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros * 1_000)
    }

    /// Creates a duration from milliseconds.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis * 1_000_000)
    }

    /// Creates a duration from seconds.
    #[must_use]
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs * 1_000_000_000)
    }

    /// Whole milliseconds, rounded down.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Converts to the standard library's type.
    #[must_use]
    pub const fn as_duration(self) -> Duration {
        Duration::from_nanos(self.0)
    }
}

impl Monotonic {
    /// Later than any real time: a deadline that never comes.
    pub const NEVER: Self = Self(u64::MAX);

    /// This time plus `nanos`. Saturates: a deadline beyond 584 years is "never".
    #[must_use]
    pub const fn after(self, nanos: u64) -> Self {
        Self(self.0.saturating_add(nanos))
    }

    /// Nanoseconds since `earlier`. Returns 0 if `earlier` is in fact later. This can happen because a completion's
    /// time may be slightly earlier than the time of the step that handles the completion.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Nanos> for Monotonic {
    type Output = Self;
    fn add(self, length: Nanos) -> Self {
        self.after(length.0)
    }
}

impl Sub for Monotonic {
    type Output = Nanos;
    fn sub(self, earlier: Self) -> Nanos {
        Nanos(self.since(earlier))
    }
}

impl fmt::Debug for Monotonic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}s", self.0 / 1_000_000_000, self.0 % 1_000_000_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_time_is_exact_with_one_reading_per_millisecond() {
        let (mut cache, mut readings) = (WallCache::default(), 0);
        for micros in 0..3_000 {
            let wall = Duration::from_micros(7_000_300 + micros);
            let now = cache.now(Monotonic(micros * 1_000), || {
                readings += 1;
                wall
            });
            assert_eq!(now.wall, Wall(wall.as_millis() as i64));
        }
        assert_eq!(readings, 4);
    }
}
