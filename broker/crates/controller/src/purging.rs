//! Decides which deleted topics the controller leader purges on its own initiative.
//!
//! A purge is due when a grace period has ended, when a disk runs low on space, or when the metadata nears its limits
//! and a deleted topic is empty. The last two depend on sizes that only the replicas know, so each replica reports them
//! every few seconds. No topic is purged on account of a missing report.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_protocol::ids::{BrokerId, LaneId, TopicId};
use corelog_replica::{DeletedUsage, DiskUsage};

use crate::command::Command;
use crate::deleted::{DeletedTopic, PurgeReason};
use crate::state::{Resource, State};
use crate::usage::Usage;

/// Deleted topics may not use the last tenth of a disk. That leaves the cleaner time to free their space before
/// producers need it.
const MARGIN_DIVISOR: u64 = 10;
/// The margin on a small disk, where producers would fill a tenth between two reports. It is at most half of the disk.
const MARGIN_BYTES_MIN: u64 = 4 << 30;
/// Until a disk is full, its deleted topics are spared if together they cover less than this fraction of its shortage.
const USEFUL_DIVISOR: u64 = 100;
/// After a purge for disk space, the next one waits this long, so that all reports show the effect. They are sent
/// every 5 s.
const DISK_PURGE_PAUSE: Nanos = Nanos::from_secs(8);
/// Empty topics are purged once less than this fraction of a metadata limit is free.
const SCARCE_DIVISOR: usize = 8;

#[derive(Debug, Default)]
pub struct Purger {
    reports: BTreeMap<(LaneId, BrokerId), DeletedUsage>,
    disk_purge_paused_until: Monotonic,
}

impl Purger {
    pub fn on_report(&mut self, from: BrokerId, usage: DeletedUsage) {
        self.reports.insert((usage.lane, from), usage);
    }

    /// Returns the purge that is due after `broker` has reported its disks, if any. `wall` is `None` if this broker's
    /// clock may be wrong.
    pub fn next_command(
        &mut self,
        state: &State,
        usage: &Usage,
        broker: BrokerId,
        now: Monotonic,
        wall: Option<Wall>,
    ) -> Option<Command> {
        if state.deleted_topics().count() == 0 {
            self.reports.clear();
            return None;
        }
        let purge = |topics: Vec<TopicId>, reason| {
            (!topics.is_empty()).then(|| state.topics_purge(topics, reason))
        };
        let ids_of = |is_wanted: &dyn Fn(&DeletedTopic) -> bool| {
            let wanted = state.deleted_topics().iter().filter(|deleted| is_wanted(deleted));
            wanted.map(|deleted| deleted.topic.id).collect()
        };

        // The disks come first, because a stream of expiring topics must not delay this purge.
        if self.disk_purge_paused_until <= now {
            let disks = usage.reported_disks(state, broker).unwrap_or_default();
            let topics = disks.iter().flat_map(|disk| self.for_disk(state, usage, broker, disk));
            if let Some(command) = purge(topics.collect(), PurgeReason::DiskSpace) {
                self.disk_purge_paused_until = now + DISK_PURGE_PAUSE;
                return Some(command);
            }
        }

        let is_scarce = |resource: Resource| {
            state.stored_amount(resource) > resource.limit() - resource.limit() / SCARCE_DIVISOR
        };
        if Resource::ALL.into_iter().any(is_scarce)
            && let Some(command) =
                purge(ids_of(&|deleted| self.is_empty(state, deleted)), PurgeReason::Empty)
        {
            return Some(command);
        }

        let wall = wall?;
        purge(ids_of(&|deleted| deleted.expires_at <= wall), PurgeReason::Expired)
    }

    /// The topics to purge in order to restore a disk's margin.
    fn for_disk(
        &self,
        state: &State,
        usage: &Usage,
        broker: BrokerId,
        disk: &DiskUsage,
    ) -> Vec<TopicId> {
        let Some(free_bytes) = disk.free_bytes else { return Vec::new() };

        let (mut used_bytes, mut cleanable_bytes) = (0, 0);
        let mut reports = Vec::new();
        for lane in state.lanes() {
            let replica = usage.replica(lane.id, broker);
            let Some(replica) = replica.filter(|replica| replica.directory == disk.directory)
            else {
                continue;
            };
            // Without this lane's report, the purge could fall on the wrong account.
            let Some(report) = self.reports.get(&(lane.id, broker)) else { return Vec::new() };
            used_bytes += replica.bytes;
            cleanable_bytes += report.cleanable_bytes;
            reports.push(report);
        }

        let needed = shortage(free_bytes, used_bytes, cleanable_bytes);
        if needed == 0 {
            return Vec::new();
        }
        let mut sizes: BTreeMap<TopicId, u64> = BTreeMap::new();
        for &(topic, bytes) in reports.into_iter().flat_map(|report| &report.topics) {
            *sizes.entry(topic).or_default() += bytes;
        }
        if free_bytes > 0 && sizes.values().sum::<u64>() < needed / USEFUL_DIVISOR {
            return Vec::new();
        }
        let size_of = |deleted: &DeletedTopic| sizes.get(&deleted.topic.id).copied().unwrap_or(0);
        state.deleted_topics().choose_for_purge(needed, size_of)
    }

    /// Whether the leaders of all the topic's lanes have reported, since its deletion, that it has no records.
    fn is_empty(&self, state: &State, deleted: &DeletedTopic) -> bool {
        let is_empty_in = |lane: LaneId| {
            let leader = state.lane(lane).and_then(|lane| lane.leader_id());
            let report = leader.and_then(|leader| self.reports.get(&(lane, leader)));
            report.is_some_and(|report| {
                report.version >= deleted.version && !report.has_records(deleted.topic.id)
            })
        };
        deleted.topic.assignments.iter().all(|assignment| is_empty_in(assignment.lane))
    }
}

/// How many bytes a disk lacks to have its margin. `free_bytes` excludes the disk reserve.
fn shortage(free_bytes: u64, used_bytes: u64, cleanable_bytes: u64) -> u64 {
    let capacity = free_bytes.saturating_add(used_bytes);
    let margin = (capacity / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN.min(capacity / 2));
    margin.saturating_sub(free_bytes.saturating_add(cleanable_bytes))
}

#[cfg(test)]
mod tests;
