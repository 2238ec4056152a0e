//! Rediscovers leaders after a connection is lost or goes silent.
//!
//! Leadership is per lane, and thousands of topics may share a few lanes. The client therefore describes only one topic
//! per lane, which is called the lane's scout. It then applies the reply to the other topics in that lane.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{PartitionPlace, TopicInfo};

use crate::Error;
use crate::engine::cluster::context::Context;
use crate::engine::{Effects, Engine};

impl Context {
    /// Describes one topic in each lane that has no scout yet.
    pub(super) fn send_scouts(&mut self) {
        let mut covered = self.scouted_lanes();
        for topic in self.topics.known() {
            let count_before = covered.len();
            covered.extend(self.topics.lanes_of(topic));
            if covered.len() > count_before {
                self.describe_topic(topic);
                self.topics[topic].become_scout();
            }
        }
    }

    fn scouted_lanes(&self) -> BTreeSet<LaneId> {
        let scouts = self.topics.known().into_iter().filter(|topic| self.topics[*topic].is_scout());
        scouts.flat_map(|topic| self.topics.lanes_of(topic)).collect()
    }
}

impl<T> Engine<T> {
    /// Copies the leaders and replicas from a scout's description to the other topics in the scout's lanes.
    pub(super) fn spread_leaders(
        &mut self,
        scout: usize,
        info: &TopicInfo,
        effects: &mut Effects<T>,
    ) {
        // Lanes without a leader are skipped, because each of their topics would then ask for the leader separately.
        let mut leaders = BTreeMap::new();
        for place in &info.places {
            if let Some(connection) = self.context.connection_to_leader(place) {
                leaders.insert(place.lane, (place, connection));
            }
        }

        for topic in self.context.topics.known() {
            let Self { context: cx, producer, consumers, .. } = self;
            if topic == scout || !cx.topics.lanes_of(topic).any(|lane| leaders.contains_key(&lane))
            {
                continue;
            }

            for at in cx.topics[topic].partitions.clone() {
                let known = cx.topics.partitions[at];
                let Some(&(place, leader)) = leaders.get(&known.lane) else { continue };
                let place = PartitionPlace { partition: known.id, ..*place };
                if producer.update_partition(cx, at, &place, Some(leader))
                    && let Some(replicas) = cx.topics[scout].replicas.get(&known.lane).cloned()
                {
                    cx.topics[topic].replicas.insert(known.lane, replicas);
                }
            }

            consumers.follow_leaders(cx, topic, effects);
            cx.move_requests(topic, effects);
            self.close_suspect_links(topic, effects);
            self.context.enqueue_waiting_requests(topic, effects);
        }
    }

    /// Fails the waiting work of all known topics. Called when the login for a scout's request has failed permanently.
    /// Trying another scout would only cause another failed login.
    pub(super) fn fail_known_topics(&mut self, error: &Error, effects: &mut Effects<T>) {
        let known = self.context.topics.known();
        for &topic in &known {
            self.context.topics[topic].finish_refresh();
        }
        for topic in known {
            self.fail_topic(topic, error, effects);
        }
    }

    /// Called when a scout has received its last reply. The scout may be idle or deleted while other topics are still
    /// waiting for a leader, so in each lane one of the waiting topics becomes the new scout.
    pub(super) fn replace_scout(&mut self) {
        let mut covered = self.context.scouted_lanes();
        let requested = self.context.requests.partitions();
        for topic in self.context.topics.known() {
            if self.context.topics.lanes_of(topic).all(|lane| covered.contains(&lane)) {
                continue;
            }
            let of_topic =
                requested.range((topic, 0)..=(topic, u32::MAX)).map(|(_, number)| *number);
            if self.stranded_lanes(topic, of_topic).is_subset(&covered) {
                continue;
            }

            let cx = &mut self.context;
            covered.extend(cx.topics.lanes_of(topic));
            if !cx.topics[topic].is_refreshing() {
                cx.retry_describe(topic, 0);
            }
            cx.topics[topic].become_scout();
        }
    }
}
