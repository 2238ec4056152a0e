//! Opens and closes the partitions of this shard's lanes according to the metadata.

use std::sync::Arc;

use corelog_controller::moves::Move;
use corelog_controller::{State, Topic};
use corelog_lanes::Lanes;
use corelog_lanes::inspection::BatchRules;
use corelog_lanes::partitions::{Partitions, open_in_log};
use corelog_protocol::ids::{LaneId, PartitionId, TopicId};
use corelog_step::Cx;

use super::fetch::Fetches;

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

    /// Applies what has happened to a topic since the `old` metadata. Any number of changes may lie in between.
    pub fn follow_topic(&mut self, cx: &Cx<'_>, old: &State, id: TopicId) {
        let (was_live, is_live) = (old.topic_with_id(id), cx.view.state().topic_with_id(id));
        // Unchanged topics are shared between versions.
        if was_live.zip(is_live).is_some_and(|(was, is)| Arc::ptr_eq(was, is)) {
            return;
        }

        // If the generation differs, the topic was deleted and undeleted in between.
        if let Some(was) =
            was_live.filter(|was| is_live.is_none_or(|is| is.generation != was.generation))
        {
            self.stop_serving(was);
        }
        if let Some((was, is)) = was_live.zip(is_live).filter(|(_, is)| !is.other_lanes.is_empty())
        {
            self.follow_switches(cx, was, is);
        }

        match (old.stored_topic(id), cx.view.state().stored_topic(id)) {
            (_, Some(topic)) => self.open_partitions(cx, topic, is_live.is_some()),
            (Some(purged), None) => self.delete_from_logs(purged),
            (None, None) => {}
        }
    }

    /// Pauses the retention of partitions whose move has been sealed since the `old` metadata, and resumes it after the seal.
    pub fn follow_seals(&mut self, cx: &Cx<'_>, old: &State) {
        let new = cx.view.state();
        for (with, without) in [(old, new), (new, old)] {
            let is_changed = |running: &&Move| {
                running.is_sealed() && !without.moves().get(running.id).is_some_and(Move::is_sealed)
            };
            for Move { route, .. } in with.moves().started().filter(is_changed) {
                for &partition in &route.partitions {
                    let Some(topic) = new.stored_topic_of(partition) else { continue };
                    let owner =
                        topic.assignment(partition).and_then(|it| self.lanes.index_of(it.lane));
                    if let Some(lane) = owner {
                        open_in_log(self.lanes[lane].log_mut(), new, partition, topic);
                    }
                }
            }
        }
    }

    /// Applies a topic's settings to the logs. A deleted topic needs them too, because its retention keeps running, but
    /// only a live topic is served.
    fn open_partitions(&mut self, cx: &Cx<'_>, topic: &Topic, is_live: bool) {
        let rules = BatchRules::of(topic, cx.config);
        for (partition, link) in topic.partitions() {
            let Some(lane) = self.lanes.index_of(link.lane) else { continue };
            open_in_log(self.lanes[lane].log_mut(), cx.view.state(), partition, topic);
            if is_live {
                self.partitions.open(partition, lane, rules);
            }
        }

        for &(partition, id) in &topic.other_lanes {
            let Some(lane) = self.lanes.index_of(id) else { continue };
            open_in_log(self.lanes[lane].log_mut(), cx.view.state(), partition, topic);
        }
    }

    /// Stops serving the partitions that now belong to another lane, even if that lane is on this shard too.
    fn follow_switches(&mut self, cx: &Cx<'_>, was: &Topic, is: &Topic) {
        for ((partition, old), new) in was.partitions().zip(&is.assignments) {
            let is_here = |lane| self.lanes.index_of(lane).is_some();
            if old.lane != new.lane && (is_here(old.lane) || is_here(new.lane)) {
                self.partitions.on_moved(partition, cx.now.monotonic);
                self.stop_serving_partition(partition);
            }
        }
    }

    fn stop_serving(&mut self, topic: &Topic) {
        topic.partitions().for_each(|(partition, _)| self.stop_serving_partition(partition));
    }

    fn stop_serving_partition(&mut self, partition: PartitionId) {
        // Waiting fetches learn that the partition is unknown, or served elsewhere.
        if let Some(closed) = self.partitions.remove(partition) {
            self.fetches.force_complete_waiters(closed.into_waiters());
        }
    }

    fn delete_from_logs(&mut self, topic: &Topic) {
        for (partition, _) in topic.partitions() {
            for id in topic.lanes_of(partition) {
                let Some(lane) = self.lanes.index_of(id) else { continue };
                self.lanes[lane].log_mut().purge_partition(partition);
            }
        }
    }
}
