//! [`Pause`]: a period in which no time slice starts, because a quiet producer's small write group is in flight.
//!
//! Such a write group needs the shard three more times: for its write, its fsync and its acknowledgment. Without a
//! pause, the write group would have to wait for a slice to end each time.

use std::rc::Rc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use super::work::Payer;
use crate::LaneIndex;

/// Maximum length of a pause. If a write group takes longer than this, waiting for a slice adds little to its latency.
const PAUSE_MAX: Nanos = Nanos::from_millis(1);
/// The interval until the next pause is this many times as long as the previous pause, so pauses use at most a third of
/// the time.
const COOLDOWN_FACTOR: u64 = 2;

/// The entries that a pause waits for.
#[derive(Debug)]
pub struct QuietWriteGroup {
    pub lane: LaneIndex,
    pub end: Lsn,
    /// The producer's payer. `None` on a follower, which does not know the producer.
    pub producer: Option<Rc<Payer>>,
}

#[derive(Debug, Default)]
pub struct Pause {
    /// The write group that the running pause waits for. `None` between two pauses.
    awaited: Option<QuietWriteGroup>,
    began_at: Monotonic,
    cooldown_until: Monotonic,
}

impl Pause {
    /// Starts a pause unless the previous pause ended too recently. If a pause is already running, it keeps its
    /// deadline but now waits for the newer write group.
    pub fn begin(&mut self, now: Monotonic, commit: QuietWriteGroup) {
        if now < self.cooldown_until {
            return;
        }
        if self.awaited.is_none() {
            self.began_at = now;
        }
        self.awaited = Some(commit);
    }

    #[inline]
    pub fn awaited(&self) -> Option<&QuietWriteGroup> {
        self.awaited.as_ref()
    }

    /// The latest time at which the running pause ends.
    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        self.awaited.as_ref().map(|_| self.began_at + PAUSE_MAX)
    }

    pub fn end(&mut self, now: Monotonic) {
        // Use the pause's actual length, so that an overrun also lengthens the interval until the next pause. Cap the
        // length, because the pause may end long after its deadline: no timer is set unless there is a backlog.
        let length = now.since(self.began_at).min(2 * PAUSE_MAX.0);
        self.cooldown_until = now + Nanos(COOLDOWN_FACTOR * length);
        self.awaited = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_small_write_groups_pause_a_third_of_the_time() {
        let mut pause = Pause::default();
        let mut paused_count = 0;
        for tick in 0..300 {
            let now = Monotonic(tick * PAUSE_MAX.0 / 10);
            pause
                .begin(now, QuietWriteGroup { lane: LaneIndex(1), end: Lsn(tick), producer: None });
            if pause.deadline().is_some_and(|deadline| deadline <= now) {
                pause.end(now);
            }
            paused_count += u32::from(pause.awaited().is_some());
        }
        assert_eq!(paused_count, 100);
    }
}
