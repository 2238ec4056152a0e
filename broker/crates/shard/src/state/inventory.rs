//! Collects a shard's inventory for health checks and metrics. The work is done in slices, so that the shard can serve
//! its clients in between.
//!
//! The parts of an inventory are therefore from slightly different moments. No decision in the shard depends on an
//! inventory.

use std::collections::BTreeMap;

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Now;
use corelog_health::observation::Inventory;
use corelog_health::report::Fault;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{GROUP_HOMES, GroupState};
use corelog_step::effect::Effects;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;
use crate::Shard;
use crate::data::transactions;

/// Number of partitions that one slice visits.
const SLICE_ITEMS: usize = 2_048;
/// Summarizing a group takes about 3 µs, so a group counts as this many partitions.
const ITEMS_PER_GROUP: usize = 32;
/// Maximum number of problems that one shard reports. The limit applies separately to groups and to queues.
const FAULTS_MAX: usize = 8;

/// An inventory that is still being collected.
#[derive(Debug, Default)]
pub(super) struct PartialInventory {
    next: Stage,
    /// The last group collected from the current coordinator partition.
    last_group: String,
    inventory: Inventory,
    live_bytes: BTreeMap<LaneId, u64>,
    bytes_by_retention: BTreeMap<u64, u64>,
    queue_faults: Vec<Fault>,
}

/// The position at which the next slice starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Partitions { lane: LaneIndex, position: usize },
    Groups { number: u32 },
    Queues { from: PartitionId },
    Complete,
}

impl Default for Stage {
    fn default() -> Self {
        Self::Partitions { lane: LaneIndex(0), position: 0 }
    }
}

impl Shard {
    /// Collects one slice of the inventory for the next deep [`Self::observe`]. Returns true if the inventory is
    /// complete.
    pub fn prepare_inventory(
        &mut self,
        now: Now,
        memory: &mut dyn Memory,
        groups_max: usize,
    ) -> bool {
        let mut effects = Effects::default();
        let (parts, cx) = &mut self.split(now, memory, &mut effects);
        parts.collect_slice(cx, groups_max)
    }
}

impl ShardState {
    /// Returns the inventory, after collecting any slices that were not prepared in advance.
    pub(super) fn take_inventory(&mut self, cx: &Cx<'_>, groups_max: usize) -> Inventory {
        while !self.collect_slice(cx, groups_max) {}

        let PartialInventory {
            mut inventory, live_bytes, bytes_by_retention, queue_faults, ..
        } = std::mem::take(&mut self.inventory);
        self.space.on_inventory(&bytes_by_retention);
        inventory.directories = self.space.directories_with(cx, &self.lanes, |lane| {
            lane.log().space_with(live_bytes.get(&lane.id()).copied().unwrap_or(0))
        });
        inventory.consumer_faults.extend(queue_faults);
        inventory.consumer_faults.extend(transactions::faults(cx, &self.lanes));
        inventory
    }

    fn collect_slice(&mut self, cx: &Cx<'_>, groups_max: usize) -> bool {
        let mut items = 0;
        while items < SLICE_ITEMS {
            let room = SLICE_ITEMS - items;
            items += match self.inventory.next {
                Stage::Partitions { lane, position } => {
                    self.collect_partitions(cx, lane, position, room)
                }
                Stage::Groups { number } => {
                    let count_max = room.div_ceil(ITEMS_PER_GROUP);
                    ITEMS_PER_GROUP * self.collect_groups(cx, number, count_max, groups_max)
                }
                Stage::Queues { from } => self.collect_queues(cx, from, room),
                Stage::Complete => return true,
            };
        }
        false
    }

    /// Collects partitions for the inventory. Like `collect_groups` and `collect_queues`, it advances the stage and
    /// returns the number of items visited.
    fn collect_partitions(
        &mut self,
        cx: &Cx<'_>,
        index: LaneIndex,
        position: usize,
        room: usize,
    ) -> usize {
        let partial = &mut self.inventory;
        if index >= self.lanes.next_index() {
            partial.next = Stage::Groups { number: 0 };
            return 0;
        }

        let mut count = 0;
        if !self.lanes.is_removed(index) {
            let lane = &self.lanes[index];
            let lane_bytes = partial.live_bytes.entry(lane.id()).or_default();
            for (partition, bytes) in lane.log().live_partitions(position).take(room) {
                count += 1;
                *lane_bytes += bytes;
                // A partial copy must not count against its topic's disk quota.
                let arriving = cx.view.state().moves().started_for(partition);
                if bytes > 0 && arriving.is_none_or(|it| it.route.target != lane.id()) {
                    partial.inventory.partitions.push((partition, bytes));
                    let topic = cx.view.state().stored_topic_of(partition);
                    let retention_ms = topic.and_then(|topic| topic.settings.retention_ms);
                    *partial
                        .bytes_by_retention
                        .entry(retention_ms.unwrap_or(u64::MAX))
                        .or_default() += bytes;
                }
            }
        }

        partial.next = match count < room {
            true => Stage::Partitions { lane: LaneIndex(index.0 + 1), position: 0 },
            false => Stage::Partitions { lane: index, position: position + count },
        };
        count
    }

    fn collect_groups(
        &mut self,
        cx: &Cx<'_>,
        number: u32,
        room: usize,
        groups_max: usize,
    ) -> usize {
        let after = std::mem::take(&mut self.inventory.last_group);
        let report = self.groups.report(cx, number, &after, room);
        let count = report.summaries.len();
        match report.summaries.last() {
            Some(last) if count == room => self.inventory.last_group.clone_from(&last.name),
            _ if number + 1 < GROUP_HOMES => {
                self.inventory.next = Stage::Groups { number: number + 1 }
            }
            _ => self.inventory.next = Stage::Queues { from: PartitionId(0) },
        }

        let Inventory { groups, consumer_faults, .. } = &mut self.inventory.inventory;
        groups.extend(report.summaries);
        groups.sort_by_key(|group| match group.state {
            GroupState::Stuck => 0,
            GroupState::Stable | GroupState::Rebalancing => 1,
            GroupState::Empty => 2,
        });
        groups.truncate(groups_max);

        consumer_faults.extend(report.faults);
        consumer_faults.truncate(FAULTS_MAX);
        count
    }

    fn collect_queues(&mut self, cx: &Cx<'_>, from: PartitionId, room: usize) -> usize {
        let partial = &mut self.inventory;
        let mut partitions = self.queues.loaded_from(from);
        let mut count = 0;
        for partition in partitions.by_ref().take(room) {
            count += 1;
            partial.queue_faults.extend(self.queues.faults(cx, partition).into_iter().flatten());
            partial.queue_faults.truncate(FAULTS_MAX);
        }

        partial.next = partitions.next().map_or(Stage::Complete, |from| Stage::Queues { from });
        count
    }
}
