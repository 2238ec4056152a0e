//! Opens and closes the partitions of this shard's lanes according to the metadata.

use std::sync::Arc;

use corelog_controller::Topic;
use corelog_protocol::ids::LaneId;

use super::fetch::Fetches;
use crate::Cx;
use crate::lanes::Lanes;
use crate::lanes::inspection::BatchRules;
use crate::lanes::partitions::{Partitions, open_in_log};

/// Borrows the state that changes when partitions are opened or closed.
pub(crate) struct Assignment<'a> {
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub fetches: &'a mut Fetches,
}

impl Assignment<'_> {
    /// Starts serving the partitions of a newly added lane.
    pub fn open_partitions_in(&mut self, cx: &Cx<'_>, id: LaneId) {
        let Some(lane) = self.lanes.index_of(id) else { return };
        let view = Arc::clone(cx.view);
        for topic in view.state().topics().values() {
            let rules = BatchRules::of(topic, cx.config);
            for (partition, _) in topic.partitions().filter(|(_, link)| link.lane == id) {
                self.partitions.open(partition, lane, rules);
            }
        }
        self.lanes[lane].open_partitions(cx);
    }

    /// Starts serving a topic's new partitions, and applies the topic's settings to all of its partitions.
    pub fn open_partitions(&mut self, cx: &Cx<'_>, topic: &Topic) {
        let rules = BatchRules::of(topic, cx.config);
        for (partition, link) in topic.partitions() {
            if let Some(lane) = self.lanes.index_of(link.lane) {
                self.partitions.open(partition, lane, rules);
                open_in_log(self.lanes[lane].log_mut(), partition, topic);
            }
        }
    }

    pub fn close_partitions(&mut self, topic: &Topic) {
        for (partition, _) in topic.partitions() {
            let Some(closed) = self.partitions.remove(partition) else { continue };
            let log = self.lanes[closed.lane()].log_mut();
            log.delete_partition(partition);
            log.delete_partition(partition.queue_state());
            // Waiting fetches learn that the partition is unknown.
            self.fetches.force_complete_waiters(closed.into_waiters());
        }
    }
}
