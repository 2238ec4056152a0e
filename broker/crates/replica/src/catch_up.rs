//! Decides whether a replica is caught up: its lag is bounded, however far away it is.
//!
//! Under steady load, a replica 300 ms away never has the leader's latest entries, so the lag is measured in time rather
//! than in entries. At each tick the leader records the end of its log, and a replica's lag is the number of those ends
//! that it has yet to fsync.

use std::collections::VecDeque;

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;

/// A replica that is this many ticks (1 s) behind is no longer caught up.
const LAG_TICKS_MAX: usize = 10;

/// The end of the leader's log at each of the last [`LAG_TICKS_MAX`] ticks, newest first.
#[derive(Default, Debug)]
pub struct RecentEnds(VecDeque<Lsn>);

impl RecentEnds {
    pub fn on_tick(&mut self, end: Lsn) {
        self.0.truncate(LAG_TICKS_MAX - 1);
        self.0.push_front(end);
    }

    /// False during a leader's first second.
    pub fn is_complete(&self) -> bool {
        self.0.len() == LAG_TICKS_MAX
    }

    /// The lag in ticks of a replica that has fsynced the entries below `durable`. `None` if it exceeds the bound.
    pub fn lag_ticks(&self, durable: Lsn) -> Option<usize> {
        // An empty log lacks even the epoch start, so reaching its end proves nothing.
        self.0.iter().position(|end| Lsn(0) < *end && *end <= durable)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum CatchUp {
    #[default]
    Behind,
    /// The lag has been within the bound, but not zero, for this many ticks. The replica counts as caught up only after a
    /// second of this, so that one that is still closing the gap can finish before a transfer pauses appends.
    Approaching {
        ticks: usize,
    },
    CaughtUp {
        since: Monotonic,
    },
}

impl CatchUp {
    /// `lag_ticks` is `None` if the replica is too far behind, or out of contact.
    pub fn on_tick(&mut self, lag_ticks: Option<usize>, now: Monotonic) {
        *self = match (*self, lag_ticks) {
            (_, None) => Self::Behind,
            (Self::CaughtUp { since }, _) => Self::CaughtUp { since },
            (_, Some(0)) | (Self::Approaching { ticks: LAG_TICKS_MAX }, _) => {
                Self::CaughtUp { since: now }
            }
            (Self::Approaching { ticks }, _) => Self::Approaching { ticks: ticks + 1 },
            (Self::Behind, _) => Self::Approaching { ticks: 1 },
        };
    }

    pub fn since(self) -> Option<Monotonic> {
        match self {
            Self::CaughtUp { since } => Some(since),
            Self::Behind | Self::Approaching { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks at which a replica is caught up, if the log grows by 100 entries in each of 40 ticks.
    fn caught_up_ticks(durable_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let (mut ends, mut catch_up) = (RecentEnds::default(), CatchUp::default());
        let is_caught_up = |tick: &u64| {
            catch_up.on_tick(ends.lag_ticks(Lsn(durable_at(*tick))), Monotonic(*tick));
            ends.on_tick(Lsn(100 * tick));
            catch_up.since().is_some()
        };
        (1..=40).filter(is_caught_up).collect()
    }

    #[test]
    fn nearby_replica_is_caught_up_at_once() {
        assert_eq!(caught_up_ticks(|tick| 100 * tick - 1), Vec::from_iter(2..=40));
    }

    #[test]
    fn distant_replica_is_caught_up_once_its_lag_has_stayed_bounded() {
        assert_eq!(caught_up_ticks(|tick| 100 * tick.saturating_sub(4)), Vec::from_iter(15..=40));
    }

    #[test]
    fn replica_at_half_the_speed_falls_behind() {
        assert_eq!(caught_up_ticks(|tick| 50 * tick).last(), Some(&20));
    }
}
