//! Expires the offsets of topics that a live group no longer reads, as Kafka does. Otherwise the group's lag on those
//! topics would grow forever.
//!
//! Offsets have no stored timestamp, so the timer lives in the coordinator's memory and restarts with each new
//! coordinator.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::PartitionId;

use super::budget::CHECK_UNITS;
use super::handler::GroupHandler;
use super::record::Record;

/// The longest interval between two checks of a group's subscriptions, in ms.
const LOOK_MS_MAX: u64 = 60_000;

#[derive(Debug, Default)]
pub struct LeftTopics {
    /// For each offset, the time since which its partition has had no subscriber and no new commit at any check.
    unused_since: BTreeMap<PartitionId, Monotonic>,
    next_look: Monotonic,
}

impl LeftTopics {
    pub fn on_committed(&mut self, partition: PartitionId) {
        self.unused_since.remove(&partition);
    }
}

impl GroupHandler<'_> {
    pub fn expire_left_topics(&mut self) {
        let now = self.cx.now.monotonic;
        // A group without members expires as a whole.
        if now < self.group.left_topics.next_look || !self.group.has_members() {
            return;
        }
        let retention_ms = self.cx.settings.offsets_retention_ms;
        self.group.left_topics.next_look =
            now + Nanos::from_millis(LOOK_MS_MAX.min(retention_ms / 8));
        let Ok(subscribed) = self.subscribed_topics() else { return };

        self.cx.budget.spend(self.group.offsets.len() * CHECK_UNITS);
        let is_unused = |partition: &PartitionId| {
            let topic = self.cx.metadata.topic_of(*partition);
            topic.is_some_and(|topic| !subscribed.contains(&topic.id))
                && !self.group.has_staged(*partition)
        };
        let unused: Vec<_> = self.group.offsets.keys().copied().filter(is_unused).collect();

        let earlier = std::mem::take(&mut self.group.left_topics.unused_since);
        for partition in unused {
            let since = earlier.get(&partition).copied().unwrap_or(now);
            if (now - since).as_millis() > retention_ms {
                self.write(Record::OffsetRemoved(partition));
            } else {
                self.group.left_topics.unused_since.insert(partition, since);
            }
        }
    }
}
