//! The time of a lane: append times, and the age of entries when a clock was wrong.
//!
//! The leader stamps entries with its wall clock. When that clock jumps, the leader first records the jump as a
//! [`ClockStep`] in a lane checkpoint. Between two steps append times never fall. The steps keep ages true:
//!
//! - A jump forward makes no entry older.
//! - After a jump back, an entry with a time in the future counts as appended at the jump.
//!
//! Both rules err towards keeping records, since the lane cannot know which of two times was right.
//!
//! Take an entry from 10:00, and a clock that jumps from 10:05 to 12:05. The entry's *corrected
//! time* is 12:00, so it is still five minutes old.

use std::ops::Range;

use corelog_base::io::time::Now;
use corelog_protocol::ids::Lsn;

use crate::format::upkeep::ClockStep;

/// A smaller difference between the wall clock and the expected time is drift, not a jump. In ms.
const DRIFT_MS_MAX: u64 = 2_000;
/// A leader appends at least one entry in this time, in ms.
pub const IDLE_MS_MAX: i64 = 24 * 3_600_000;
/// After a restart, a leader cannot tell downtime from a clock that is ahead. Beyond this many ms it assumes the clock.
const DOWNTIME_MS_MAX: i64 = 7 * IDLE_MS_MAX;
const STEPS_MAX: usize = 64;

/// The clock of a leader. It follows the wall clock, except for jumps that are not recorded yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaneClock {
    /// The lane's time minus the monotonic time, in ms. `None` until this replica has appended an entry, or got a fresh one.
    offset_ms: Option<i64>,
}

impl LaneClock {
    /// A clock that shows the wall time.
    pub fn at(now: Now) -> Self {
        Self { offset_ms: Some(now.wall.0.saturating_sub(monotonic_ms(now))) }
    }

    /// Returns the lane's time. It differs from the wall time exactly if a jump has to be recorded. `last`: append time
    /// of the last entry, 0 if there is none.
    pub fn read(&mut self, now: Now, last: i64, steps: &[ClockStep]) -> i64 {
        let wall = now.wall.0;
        let monotonic = monotonic_ms(now);
        // The monotonic clock says which time to expect. After a start, only the last entry can.
        let expected = match self.offset_ms {
            Some(offset) => monotonic.saturating_add(offset),
            None if last == 0 || is_downtime(wall.saturating_sub(last), steps) => wall,
            None => last,
        };

        // Drift is followed at once, so that it never adds up to a jump.
        let time = if wall.abs_diff(expected) <= DRIFT_MS_MAX { wall } else { expected };
        self.offset_ms = Some(time.saturating_sub(monotonic));
        time
    }
}

/// Whether so many ms since the last entry count as time that has passed, and not as a jump.
pub fn is_downtime(pause_ms: i64, steps: &[ClockStep]) -> bool {
    // Take a last step that set the clock back by an hour. A pause of an hour or more may then be
    // only the return to the right time. It counts as a jump, so that the records do not age by it.
    let may_undo_jump = steps.last().is_some_and(|step| {
        step.jump_ms < 0 && pause_ms.saturating_add(step.jump_ms) >= -DRIFT_MS_MAX.cast_signed()
    });
    (0..DOWNTIME_MS_MAX).contains(&pause_ms) && !may_undo_jump
}

fn monotonic_ms(now: Now) -> i64 {
    (now.monotonic.0 / 1_000_000) as i64
}

/// Adds the latest step. If there are too many, the oldest two become one that makes no entry older.
pub fn push_step(steps: &mut Vec<ClockStep>, step: ClockStep) {
    if steps.len() >= STEPS_MAX {
        let oldest = steps.remove(0);
        steps[0].jump_ms = steps[0].jump_ms.saturating_add(oldest.jump_ms.max(0));
    }
    steps.push(step);
}

/// The jumps back, latest first, each with its time by the present clock.
fn jumps_back(steps: &[ClockStep]) -> impl Iterator<Item = (Lsn, i64)> {
    let mut later_ms = 0i64;
    steps.iter().rev().filter_map(move |step| {
        let time = step.time.saturating_add(later_ms.max(0));
        later_ms = later_ms.saturating_add(step.jump_ms);
        (step.jump_ms < 0).then_some((Lsn(step.lsn), time))
    })
}

/// Upper bound of the time at which an entry with this `append_time` was appended, by the clock that shows `now`.
pub fn corrected_time(steps: &[ClockStep], lsn: Lsn, append_time: i64, now: i64) -> i64 {
    // If the clock has since jumped forward in sum, the entry's time moves with it.
    let later = &steps[steps.partition_point(|step| step.lsn <= lsn.0)..];
    let jump_ms = later.iter().fold(0i64, |sum, step| sum.saturating_add(step.jump_ms));
    let time = append_time.saturating_add(jump_ms.max(0));

    // A time in the future means that the clock has jumped back. The entry is older than that jump.
    if time <= now { time } else { jumps_back(later).map(|(_, at)| at).fold(time, i64::min) }
}

/// Upper bound of the [`corrected_time`] of entries in `lsns` whose latest append time is `time_max`.
///
/// The LSN of that latest entry is unknown, so each position between the steps is tried. A position is ruled out if it
/// would put the entry into the future.
pub fn corrected_time_max(steps: &[ClockStep], lsns: Range<Lsn>, time_max: i64, now: i64) -> i64 {
    let time_at = |lsn| corrected_time(steps, lsn, time_max, now);
    let within = steps.iter().map(|step| Lsn(step.lsn)).filter(|lsn| lsns.contains(lsn));
    let is_possible = |time: &i64| *time <= now.saturating_add_unsigned(DRIFT_MS_MAX);
    within.map(time_at).filter(is_possible).fold(time_at(lsns.start), i64::max)
}

/// Entries below the returned LSN were appended before `time`, whatever their append times say.
pub fn first_lsn_at(steps: &[ClockStep], time: i64) -> Lsn {
    jumps_back(steps).find(|(_, at)| *at < time).map_or(Lsn(0), |(lsn, _)| lsn)
}
