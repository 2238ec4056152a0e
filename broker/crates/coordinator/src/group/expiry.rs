//! Expires the offsets of groups that have stopped, and those of topics that a live group no longer reads.
//!
//! A group without offsets starts at its reset position, and so skips or repeats records. By default an offset therefore
//! outlives the records that were waiting when the group stopped.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::PartitionId;

use super::Context;
use super::budget::CHECK_UNITS;
use super::handler::GroupHandler;
use super::record::Record;

/// The longest interval between two checks of a group's subscriptions, in ms.
const LOOK_MS_MAX: u64 = 60_000;

/// Offsets have no stored timestamp, so these timers live in the coordinator's memory and restart with each new
/// coordinator.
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
    /// Deletes a group without members once all its offsets have expired.
    pub fn expire_idle_group(&mut self) {
        // Queues never expire, and tools can find a share group's queues only through the group.
        let is_in_use = self.group.has_members()
            || !self.group.share_topics.is_empty()
            || !self.group.staged.is_empty();
        let idle_ms = self.group.idle_ms(self.cx);
        let has_passed = |period_ms| idle_ms > period_ms && self.cx.wall_trusted_ms >= period_ms;
        if is_in_use
            || self.group.is_void()
            || !has_passed(self.cx.settings.offsets_retention_ms_min())
        {
            return;
        }

        let mut partitions =
            self.group.offsets.keys().inspect(|_| self.cx.budget.spend(CHECK_UNITS));
        if partitions.all(|partition| has_passed(self.retention_ms(*partition))) {
            tracing::info!(group = &*self.group.name, idle_ms, "deleted an expired group");
            self.write(Record::Deleted);
        }
    }

    /// How long an unused offset in this partition is kept.
    fn retention_ms(&self, partition: PartitionId) -> u64 {
        let Context { metadata, settings, .. } = self.cx;
        let records_ms = match metadata.stored_topic_of(partition) {
            _ if settings.offsets_retention_ms > 0 || metadata.is_purged(partition) => Some(0),
            // An unfinished job holds the retention back for any length of time.
            Some(topic) if topic.queues_digest != 0 => None,
            Some(topic) => topic.settings.retention_ms,
            // The partition is newer than this broker's metadata.
            None => None,
        };
        records_ms.map_or(u64::MAX, |ms| ms.saturating_add(settings.offsets_retention_ms_min()))
    }

    pub fn expire_left_topics(&mut self) {
        let now = self.cx.now.monotonic;
        // A group without members expires as a whole.
        if now < self.group.left_topics.next_look || !self.group.has_members() {
            return;
        }
        let look_ms = LOOK_MS_MAX.min(self.cx.settings.offsets_retention_ms_min() / 8);
        self.group.left_topics.next_look = now + Nanos::from_millis(look_ms);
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
            if (now - since).as_millis() > self.retention_ms(partition) {
                self.write(Record::OffsetRemoved(partition));
            } else {
                self.group.left_topics.unused_since.insert(partition, since);
            }
        }
    }
}
