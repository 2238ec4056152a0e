//! Detects brokers that are reachable but lag behind the committed metadata log. The controller leader reports how much
//! of the log is durable on each of them.
//!
//! A broker with a stalled disk applies no commands, so it may miss new topics, keep appends paused for a canceled
//! transfer, or keep leading lanes that now have other leaders. It must not lead any lane until it has caught up.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::BrokerId;

/// A broker counts as lagging if an entry that was committed this long ago is not yet durable on that broker.
pub const LAG_PATIENCE: Nanos = Nanos::from_secs(3);

/// An index that a broker has to reach, and a time by which that index was known to be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Owed {
    index: u64,
    since: Monotonic,
}

/// Tracks the lagging brokers, as described in the module docs.
#[derive(Clone, Default, Debug)]
pub struct MetadataLag {
    owed: BTreeMap<BrokerId, Owed>,
    behind: BTreeSet<BrokerId>,
}

impl MetadataLag {
    /// Forgets everything. Called when this broker becomes the group's leader.
    pub fn reset(&mut self) {
        self.owed.clear();
        self.behind.clear();
    }

    /// Compares the durable index of each broker with the committed index `agreed`. Returns true if the set of lagging
    /// brokers has changed.
    pub fn update(
        &mut self,
        now: Monotonic,
        agreed: u64,
        others: impl Iterator<Item = (BrokerId, u64)>,
    ) -> bool {
        let others: BTreeMap<BrokerId, u64> = others.collect();
        self.owed.retain(|broker, _| others.contains_key(broker));
        let mut behind = BTreeSet::new();
        for (broker, has) in others {
            let new = Owed { index: agreed, since: now };
            let owed = self.owed.entry(broker).or_insert(new);
            if has >= owed.index {
                *owed = new;
            } else if now >= owed.since + LAG_PATIENCE {
                behind.insert(broker);
            }
        }
        let has_changed = behind != self.behind;
        self.behind = behind;
        has_changed
    }

    pub fn is_behind(&self, broker: BrokerId) -> bool {
        self.behind.contains(&broker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BrokerId = BrokerId(1);
    const B: BrokerId = BrokerId(2);

    #[test]
    fn broker_lags_until_the_overdue_index_is_durable() {
        let mut lag = MetadataLag::default();
        let at = |ms| Monotonic(0) + Nanos::from_millis(ms);
        let patience = LAG_PATIENCE.0 / 1_000_000;
        assert!(!lag.update(at(0), 5, [(A, 5), (B, 4)].into_iter()));
        // A follows closely, always a little behind. B is stuck.
        for step in 1..patience / 100 {
            let others = [(A, 4 + step), (B, 4)].into_iter();
            assert!(!lag.update(at(100 * step), 5 + step, others), "{step}");
        }
        assert!(lag.update(at(patience), 100, [(A, 90), (B, 4)].into_iter()));
        assert!(lag.is_behind(B) && !lag.is_behind(A));
        assert!(!lag.update(at(patience + 1), 100, [(A, 90), (B, 4)].into_iter()), "no news");
        assert!(lag.update(at(patience + 2), 100, [(A, 90), (B, 5)].into_iter()));
        assert!(!lag.is_behind(B), "it has what it lacked, and time for the rest");
        assert!(!lag.update(at(2 * patience), 100, [(A, 100), (B, 99)].into_iter()));
        assert!(lag.update(at(3 * patience), 100, [(A, 100), (B, 99)].into_iter()));
        assert!(
            lag.update(at(3 * patience), 100, [(A, 100)].into_iter()),
            "it is no member any more"
        );
        lag.reset();
        assert!(!lag.is_behind(B));
    }
}
