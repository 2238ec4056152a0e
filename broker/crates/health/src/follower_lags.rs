//! Tracks how far each follower is behind its leader, based on one observation per second.
//!
//! A follower's lag is the age of the oldest entry that it is missing. The leader does not know that age, so each
//! evaluation records the leader's log end, and the recorded ends are removed as the follower reaches them.

use std::collections::{BTreeMap, VecDeque};

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{BrokerId, LaneId, Lsn};

use super::observation::Follower;
use super::report::Fault;

/// A follower counts as far behind if it is missing entries that are at least this old.
const BEHIND: Nanos = Nanos::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct FollowerLags(BTreeMap<(LaneId, BrokerId), Lag>);

#[derive(Debug)]
struct Lag {
    latest: Follower,
    /// The leader's log ends that the follower has not reached yet, each with the time it was observed. Oldest first.
    unreached: VecDeque<(Monotonic, Lsn)>,
    /// Whether the follower has reached a previously observed log end, and has not been absent or far behind since.
    has_caught_up: bool,
}

impl FollowerLags {
    /// Records an observation, and forgets the followers that are not in it.
    pub fn update<'a>(&mut self, now: Monotonic, followers: impl Iterator<Item = &'a Follower>) {
        let mut before = std::mem::take(&mut self.0);
        for &follower in followers {
            let key = (follower.lane, follower.broker);
            let lag = match before.remove(&key) {
                Some(mut lag) => {
                    lag.update(now, follower);
                    lag
                }
                None => Lag::new(now, follower),
            };
            self.0.insert(key, lag);
        }
    }

    pub fn faults(&self, now: Monotonic) -> Vec<Fault> {
        self.0.values().filter_map(|lag| lag.fault(now)).collect()
    }

    /// Returns the followers that are out of sync. As in Kafka, a follower falls out of sync only after a delay, and is
    /// in sync again only when it has caught up.
    pub fn out_of_sync(&self, now: Monotonic) -> Vec<(LaneId, BrokerId)> {
        let lagging =
            self.0.iter().filter(|(_, lag)| !lag.has_caught_up && lag.age(now) > Nanos(0));
        lagging.map(|(replica, _)| *replica).collect()
    }
}

impl Lag {
    fn new(now: Monotonic, follower: Follower) -> Self {
        let mut lag = Self { latest: follower, unreached: VecDeque::new(), has_caught_up: false };
        lag.note_end(now);
        lag
    }

    fn update(&mut self, now: Monotonic, follower: Follower) {
        self.latest = follower;
        self.note_end(now);

        if self.fault(now).is_some() {
            self.has_caught_up = false;
        } else if self.age(now) == Nanos(0) {
            self.has_caught_up = true;
        }
    }

    fn note_end(&mut self, now: Monotonic) {
        let Follower { leader_end, durable_end, .. } = self.latest;
        self.unreached.push_back((now, leader_end));

        // Of the log ends that are already overdue, keep only the latest.
        while self.unreached.get(1).is_some_and(|(at, _)| now - *at >= BEHIND) {
            self.unreached.pop_front();
        }

        // Drop the ends that the follower has reached, and those that no longer exist because the leader's log was
        // truncated.
        self.unreached.retain(|(_, end)| Some(*end) > durable_end && *end <= leader_end);
    }

    /// The follower's lag, which is 0 if the follower has all entries that existed at the previous evaluation.
    fn age(&self, now: Monotonic) -> Nanos {
        self.unreached.front().map_or(Nanos(0), |(at, _)| now - *at)
    }

    fn fault(&self, now: Monotonic) -> Option<Fault> {
        let Follower { lane, broker, leader_end, durable_end } = self.latest;
        let Some(durable_end) = durable_end else {
            return Some(Fault::FollowerSilent { lane, broker });
        };
        let entries = leader_end.0.saturating_sub(durable_end.0);
        (self.age(now) >= BEHIND).then_some(Fault::FollowerBehind { lane, broker, entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a follower is in sync after each evaluation. Each input is a pair of log ends: the leader's and the
    /// follower's.
    fn in_sync_after(evaluations: impl IntoIterator<Item = (u64, Option<u64>)>) -> Vec<bool> {
        let mut lags = FollowerLags::default();
        let mut results = Vec::new();
        for (second, (leader_end, durable_end)) in (0..).zip(evaluations) {
            let now = Monotonic(0) + Nanos::from_secs(second);
            let (leader_end, durable_end) = (Lsn(leader_end), durable_end.map(Lsn));
            let follower =
                Follower { lane: LaneId(1), broker: BrokerId(2), leader_end, durable_end };
            lags.update(now, [&follower].into_iter());
            results.push(lags.out_of_sync(now).is_empty());
        }
        results
    }

    #[test]
    fn follower_that_returns_is_out_of_sync_until_it_has_caught_up() {
        let before = [(10, Some(9)), (20, Some(19))];
        let absent = [(500, None), (900, None)];
        let copying = [(910, Some(300)), (920, Some(905)), (930, Some(925))];
        let in_sync = in_sync_after(before.into_iter().chain(absent).chain(copying));
        assert_eq!(in_sync, [true, true, false, false, false, false, true]);
    }

    #[test]
    fn follower_that_has_caught_up_stays_in_sync_through_a_short_stall() {
        let in_sync = in_sync_after((0..14).map(|second| (10 * second, Some(10))));
        assert_eq!(in_sync.iter().position(|is_in_sync| !is_in_sync), Some(12));
    }

    #[test]
    fn new_leader_finds_a_follower_that_is_far_behind_in_its_second_evaluation() {
        assert_eq!(in_sync_after([(900, Some(10)), (900, Some(20))]), [true, false]);
    }
}
