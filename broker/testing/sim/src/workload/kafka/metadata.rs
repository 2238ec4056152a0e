//! A client's view of nodes, topics and leaders. Like the Java client, it ignores a leader whose epoch is lower than
//! one it has already seen.

use std::collections::BTreeMap;

use corelog_kafka::KafkaError;
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::{MetadataRequest, MetadataRequestTopic};

use super::MILLIS;
use super::client::{Node, Reply};
use crate::check::history::PartitionRef;
use crate::cluster::number;
use crate::trace::Violation;
use crate::workload::{topic_name, topic_number};
use crate::world::Cx;

const LISTED_WHILE_ABSENT: u64 = 15 * 60_000 * MILLIS;

#[derive(Debug, Default)]
pub struct Metadata {
    nodes: BTreeMap<i32, Node>,
    topic_ids: BTreeMap<usize, Uuid>,
    leaders: BTreeMap<PartitionRef, Leader>,
}

#[derive(Clone, Copy, Debug)]
struct Leader {
    /// -1 if unknown.
    node_id: i32,
    /// -1 if the broker or the API version does not report epochs.
    epoch: i32,
}

impl Metadata {
    pub fn request(cx: &Cx) -> MetadataRequest {
        let topics = (0..cx.plan().topics.len()).map(|topic| MetadataRequestTopic {
            name: Some(topic_name(topic)),
            ..Default::default()
        });
        MetadataRequest {
            topics: Some(topics.collect()),
            allow_auto_topic_creation: false,
            ..Default::default()
        }
    }

    pub fn on_reply(&mut self, cx: &mut Cx, reply: &Reply, is_librdkafka: bool) {
        let Some(response) = reply.response::<MetadataRequest>() else { return };
        let nodes = response.brokers.iter();
        let nodes = nodes.map(|node| (node.node_id, Node::at(&node.host, node.port))).collect();
        let before = std::mem::replace(&mut self.nodes, nodes);
        if is_librdkafka {
            self.check_no_broker_is_dropped(cx, &before);
        }

        for answer in &response.topics {
            // I19: every topic existed before the request, so no broker may report it as unknown.
            if !matches!(answer.error_code, KafkaError::NONE | KafkaError::LEADER_NOT_AVAILABLE) {
                reply.unexpected(cx, answer.error_code);
            }
            let topic = answer.name.as_deref().and_then(topic_number).expect("a requested topic");
            if answer.error_code == KafkaError::NONE {
                self.topic_ids.insert(topic, answer.topic_id);
            }
            for partition in &answer.partitions {
                let place = PartitionRef { topic, partition: partition.partition_index as u32 };
                self.on_leader(place, partition.leader_id, partition.leader_epoch);
            }
        }
    }

    /// librdkafka's transactions hang if the coordinator's broker disappears from the broker list. That is only allowed
    /// after a removal or a long absence.
    fn check_no_broker_is_dropped(&self, cx: &mut Cx, before: &BTreeMap<i32, Node>) {
        let is_removed = |broker| cx.latest_metadata().is_removed(number(broker));
        if let Some(dropped) = self.dropped_member(before, is_removed)
            && cx.now() < LISTED_WHILE_ABSENT
            && !cx.is_damaged()
        {
            cx.violated(Violation::new("Kafka error", format!("{dropped:?} has left the list")));
        }
    }

    /// Returns a node of `before` whose broker is no longer listed, although it still belongs to the cluster.
    fn dropped_member(
        &self,
        before: &BTreeMap<i32, Node>,
        is_removed: impl Fn(usize) -> bool,
    ) -> Option<Node> {
        let is_listed = |broker| self.nodes.values().any(|listed| listed.broker() == broker);
        let mut members = before.values().filter(|node| !is_removed(node.broker()));
        members.find(|node| !is_listed(node.broker())).copied()
    }

    fn on_leader(&mut self, place: PartitionRef, node_id: i32, epoch: i32) {
        if epoch < 0 || epoch >= self.epoch(place) {
            self.leaders.insert(place, Leader { node_id, epoch });
        }
    }

    /// Adopts the leader named in a Produce or Fetch error, if the information is new.
    pub fn on_leader_hint(&mut self, place: PartitionRef, node_id: i32, epoch: i32) {
        if node_id >= 0 && epoch > self.epoch(place) {
            self.on_leader(place, node_id, epoch);
        }
    }

    /// Records the epoch of a committed offset. The leader is unknown until the metadata has reached that epoch.
    pub fn on_committed_epoch(&mut self, place: PartitionRef, epoch: i32) {
        if (0..epoch).contains(&self.epoch(place)) {
            self.on_leader(place, -1, epoch);
        }
    }

    pub fn epoch(&self, place: PartitionRef) -> i32 {
        self.leaders.get(&place).map_or(-1, |leader| leader.epoch)
    }

    pub fn leader(&self, place: PartitionRef) -> Option<Node> {
        self.node(self.leaders.get(&place)?.node_id)
    }

    pub fn node(&self, id: i32) -> Option<Node> {
        self.nodes.get(&id).copied()
    }

    pub fn has_all_topics(&self, cx: &Cx) -> bool {
        self.topic_ids.len() == cx.plan().topics.len()
    }

    /// Returns all zeros if the client's Metadata version has no topic ids.
    pub fn topic_id(&self, topic: usize) -> Uuid {
        self.topic_ids.get(&topic).copied().unwrap_or_default()
    }

    /// The partition that a response names. Each version has either the topic's name or its id.
    pub fn place(&self, name: &str, id: Uuid, partition: i32) -> PartitionRef {
        let by_id =
            || self.topic_ids.iter().find(|(_, known)| **known == id).map(|(topic, _)| *topic);
        let topic = topic_number(name).or_else(by_id).expect("a requested topic");
        PartitionRef { topic, partition: partition as u32 }
    }
}

/// Groups the parts of a request by topic.
pub fn by_topic<T>(parts: impl IntoIterator<Item = (PartitionRef, T)>) -> BTreeMap<usize, Vec<T>> {
    let mut topics = BTreeMap::<usize, Vec<T>>::new();
    for (place, part) in parts {
        topics.entry(place.topic).or_default().push(part);
    }
    topics
}

/// Whether the Java clients refresh their metadata and retry after this partition error.
pub fn is_retriable(error: KafkaError) -> bool {
    matches!(
        error,
        KafkaError::UNKNOWN_TOPIC_OR_PARTITION
            | KafkaError::UNKNOWN_TOPIC_ID
            | KafkaError::NOT_LEADER_OR_FOLLOWER
            | KafkaError::KAFKA_STORAGE_ERROR
            | KafkaError::OFFSET_NOT_AVAILABLE
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removed_broker_may_leave_the_list() {
        let node = |broker: i32| (broker, Node::at(&format!("broker-{broker}"), 9092));
        let before = BTreeMap::from([0, 1, 2].map(node));
        let metadata = Metadata { nodes: BTreeMap::from([node(0)]), ..Metadata::default() };

        assert_eq!(metadata.dropped_member(&before, |_| false), Some(before[&1]));
        assert_eq!(metadata.dropped_member(&before, |broker| broker == 1), Some(before[&2]));
        assert_eq!(metadata.dropped_member(&before, |broker| broker > 0), None);
    }
}
