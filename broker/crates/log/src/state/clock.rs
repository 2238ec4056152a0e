//! A lane's clock. It assigns append times, and can compute the age of entries even if a wall clock was wrong.
//!
//! The leader stamps entries with its wall clock. When that clock jumps, the leader first records the jump as a
//! [`ClockStep`] in a lane checkpoint. Between two clock steps, append times never decrease. The recorded steps keep
//! ages correct:
//!
//! - A forward jump does not make any entry older.
//! - After a backward jump, an entry with a timestamp in the future counts as appended at the time of the jump.
//!
//! Both rules err on the side of keeping records, since the lane cannot know which of the two times was right.
//!
//! For example, if an entry is appended at 10:00 and the clock jumps from 10:05 to 12:05, the entry's corrected time is
//! 12:00, so it is still five minutes old.

use std::ops::Range;

use corelog_base::io::time::Now;
use corelog_protocol::ids::Lsn;

use crate::format::housekeeping::ClockStep;
use crate::step::DOWNTIME_MS_MAX;

/// If the wall clock differs from the expected time by at most this many ms, the difference counts as drift rather than
/// a jump.
const DRIFT_MS_MAX: u64 = 2_000;
/// A leader never goes longer than this many ms without appending an entry.
pub const IDLE_MS_MAX: i64 = 24 * 3_600_000;
const STEPS_MAX: usize = 64;

/// A leader's clock. It follows the wall clock, except for jumps that are not recorded yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaneClock {
    /// The lane's time minus the monotonic time, in ms. `None` until this replica has appended an entry or received a
    /// recently written entry.
    offset_ms: Option<i64>,
    /// The wall time minus the monotonic time when the log was opened, in ms. A replica can become the leader long
    /// after that, and must not mistake a jump in between for downtime.
    opened_offset_ms: i64,
}

impl LaneClock {
    /// The clock of a log that was opened at `now`.
    pub fn opened(now: Now) -> Self {
        Self { offset_ms: None, opened_offset_ms: now.wall_offset_ms() }
    }

    /// Makes the clock show the wall time of `now`. `None` means that the lane's time is unknown.
    pub fn set(&mut self, now: Option<Now>) {
        self.offset_ms = now.map(Now::wall_offset_ms);
    }

    /// Returns the lane's time. This is the wall time, unless the wall clock has jumped and the jump still has to be
    /// recorded. `last` is the append time of the last entry, or 0 if there is none.
    pub fn read(&mut self, now: Now, last: i64, steps: &[ClockStep]) -> i64 {
        let wall = now.wall.0;
        let monotonic = monotonic_ms(now);
        // The expected time comes from the monotonic clock. Right after startup, the last entry is the only reference.
        let expected = match self.offset_ms {
            Some(offset) => monotonic.saturating_add(offset),
            None if last == 0 => wall,
            None => {
                let steady = wall.min(monotonic.saturating_add(self.opened_offset_ms));
                if is_downtime(steady.saturating_sub(last), steps) { steady } else { last }
            }
        };

        // Follow drift immediately, so that small differences never add up to a jump.
        let time = if wall.abs_diff(expected) <= DRIFT_MS_MAX { wall } else { expected };
        self.offset_ms = Some(time.saturating_sub(monotonic));
        time
    }
}

/// Whether a pause of this many ms since the last entry counts as elapsed time rather than as a jump.
pub fn is_downtime(pause_ms: i64, steps: &[ClockStep]) -> bool {
    // If the last step set the clock back by an hour, a pause of an hour or more may just be the clock returning to the
    // correct time. Treat such a pause as a jump, so that it does not count toward the age of the records.
    let may_undo_jump = steps.last().is_some_and(|step| {
        step.jump_ms < 0 && pause_ms.saturating_add(step.jump_ms) >= -DRIFT_MS_MAX.cast_signed()
    });
    (0..DOWNTIME_MS_MAX).contains(&pause_ms) && !may_undo_jump
}

fn monotonic_ms(now: Now) -> i64 {
    (now.monotonic.0 / 1_000_000) as i64
}

/// Adds the latest clock step. If there are then too many steps, merges the oldest two. The merge never makes an entry
/// appear older.
pub fn push_step(steps: &mut Vec<ClockStep>, step: ClockStep) {
    if steps.len() >= STEPS_MAX {
        let oldest = steps.remove(0);
        steps[0].jump_ms = steps[0].jump_ms.saturating_add(oldest.jump_ms.max(0));
    }
    steps.push(step);
}

/// The backward jumps, latest first, each with its time according to the current clock.
fn jumps_back(steps: &[ClockStep]) -> impl Iterator<Item = (Lsn, i64)> {
    let mut later_ms = 0i64;
    steps.iter().rev().filter_map(move |step| {
        let time = step.time.saturating_add(later_ms.max(0));
        later_ms = later_ms.saturating_add(step.jump_ms);
        (step.jump_ms < 0).then_some((Lsn(step.lsn), time))
    })
}

/// Converts an entry's `append_time` to the current clock, which reads `now`. The result is an upper bound, so the
/// entry never appears older than it is.
pub fn corrected_time(steps: &[ClockStep], lsn: Lsn, append_time: i64, now: i64) -> i64 {
    // If the later jumps add up to a forward jump, the entry's time moves forward by the same amount.
    let later = &steps[steps.partition_point(|step| step.lsn <= lsn.0)..];
    let jump_ms = later.iter().fold(0i64, |sum, step| sum.saturating_add(step.jump_ms));
    let time = append_time.saturating_add(jump_ms.max(0));

    // A time in the future means that the clock has jumped back, so the entry predates that jump.
    if time <= now { time } else { jumps_back(later).map(|(_, at)| at).fold(time, i64::min) }
}

/// Returns an upper bound on the [`corrected_time`] of the entries in `lsns`, given that their latest append time is
/// `time_max`.
///
/// The correction depends on which clock steps come after the entry that was appended at `time_max`, but that entry's
/// LSN is unknown. So this function tries each possible position between the steps and takes the latest result,
/// ignoring positions that would put the entry in the future.
pub fn corrected_time_max(steps: &[ClockStep], lsns: Range<Lsn>, time_max: i64, now: i64) -> i64 {
    let time_at = |lsn| corrected_time(steps, lsn, time_max, now);
    let within = steps.iter().map(|step| Lsn(step.lsn)).filter(|lsn| lsns.contains(lsn));
    let is_possible = |time: &i64| *time <= now.saturating_add_unsigned(DRIFT_MS_MAX);
    within.map(time_at).filter(is_possible).fold(time_at(lsns.start), i64::max)
}

/// Returns an LSN below which all entries are known to be older than `time`, because they precede a backward clock jump
/// that happened before `time`. This holds even if the append times of those entries are later than `time`.
pub fn first_lsn_at(steps: &[ClockStep], time: i64) -> Lsn {
    jumps_back(steps).find(|(_, at)| *at < time).map_or(Lsn(0), |(lsn, _)| lsn)
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::{Monotonic, Wall};

    use super::*;

    #[test]
    fn jump_between_startup_and_first_leadership_is_not_downtime() {
        const LAST: i64 = 1_800_000_000_000;
        const DOWNTIME_MS: i64 = 60_000;
        let at = |seconds: u64, wall| Now {
            monotonic: Monotonic(seconds * 1_000_000_000),
            wall: Wall(wall),
        };

        for jump_ms in [0, 4 * IDLE_MS_MAX] {
            let mut clock = LaneClock::opened(at(1, LAST + DOWNTIME_MS));
            let elected = at(6, LAST + DOWNTIME_MS + 5_000 + jump_ms);
            assert_eq!(clock.read(elected, LAST, &[]), LAST + DOWNTIME_MS + 5_000);
        }
    }
}
