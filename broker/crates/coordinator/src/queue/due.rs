//! Due times, by the leader's wall clock.

use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::batch::Record;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::queue_headers::{DELAY_MS, NOT_BEFORE_MS, millis};

/// The tolerated clock error. A stored time that is more than this far in the future is not trusted. If the clock steps
/// back by more than this, the step counts as a jump.
const DRIFT_MS_MAX: i64 = 2_000;

/// The maximum distance of a due time from 1970 in either direction, about 285,000 years. The limit leaves enough bits
/// for the due-time index to pack an offset into the same integer.
const DUE_MS_MAX: i64 = (1 << 53) - 1;

/// A record's position in delivery order, which is by due time and then by offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    pub due: Wall,
    pub offset: Offset,
}

/// The wall clock as a queue sees it. If the clock was once set too far ahead, the times that were stored during that
/// period now lie in the future. This type corrects those times, so that the error does not delay records.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// When the queue was loaded or the clock last jumped back. Used in place of stored times that are in the future.
    since: Wall,
    latest: Wall,
}

impl Clock {
    pub fn new(now: Wall) -> Self {
        Self { since: now, latest: now }
    }

    /// Returns whether the clock has jumped back. Due times must then be computed again.
    pub fn observe(&mut self, now: Wall) -> bool {
        let has_jumped = later(now, DRIFT_MS_MAX) < self.latest;
        *self = if has_jumped {
            Self::new(now)
        } else {
            Self { latest: self.latest.max(now), ..*self }
        };
        has_jumped
    }

    /// The end of a delay that began at a stored time.
    pub fn after(&self, start: Wall, delay_ms: i64) -> Wall {
        let start = if start > later(self.latest, DRIFT_MS_MAX) { self.since } else { start };
        match delay_ms {
            ..=0 => start.min(self.latest),
            // Add 1 ms, because the start was rounded down to a whole ms and the delay must not end early.
            _ => later(start, delay_ms.saturating_add(1)),
        }
    }

    /// When a record is first due, which is never before it was appended. A non-numeric header is ignored.
    pub fn first_due(&self, record: &Record<'_>, appended: Wall, default_delay_ms: u32) -> Wall {
        let (mut delay_ms, mut not_before) = (i64::from(default_delay_ms), i64::MIN);
        for header in record.headers().filter(|_| !is_planted(Bug::DelayIgnored)) {
            let number = || millis(header.value);
            match header.name {
                DELAY_MS => delay_ms = number().unwrap_or(delay_ms),
                NOT_BEFORE_MS => not_before = number().unwrap_or(not_before),
                _ => {}
            }
        }
        let due = self.after(appended, delay_ms).max(Wall(not_before));
        due.clamp(Wall(-DUE_MS_MAX), Wall(DUE_MS_MAX))
    }
}

pub fn later(time: Wall, ms: i64) -> Wall {
    Wall(time.0.saturating_add(ms))
}

/// The unit to which a wait may be rounded so that several records share one entry. The unit is a power of two, and at
/// most 1/64 of the wait.
pub fn precision_ms(wait_ms: u64) -> i64 {
    1 << (wait_ms / 64).max(1).ilog2()
}

/// Rounds a time down to a multiple of the unit.
pub fn round_down(time: Wall, unit_ms: i64) -> Wall {
    Wall(time.0.saturating_sub(time.0.rem_euclid(unit_ms)))
}
