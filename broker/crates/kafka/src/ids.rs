//! Kafka's names for the cluster, its topics and their partitions.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use corelog_controller::LaneAssignment;
use corelog_controller::topic::Topic;
use corelog_controller::view::View;
use corelog_protocol::ids::{ClusterId, PartitionId, TopicId};
use corelog_protocol::message::is_state_topic;

use crate::KafkaError;
use crate::codec::Uuid;

/// A partition of a topic, and the lane that stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partition {
    pub id: PartitionId,
    pub assignment: LaneAssignment,
}

/// The cluster id that Kafka clients see, also within topic ids. It differs from that of an earlier cluster that was
/// founded under the same `configured` id.
pub fn kafka_cluster(configured: ClusterId, founding: u64) -> ClusterId {
    ClusterId(configured.0 ^ u128::from(founding) << u64::BITS)
}

/// Returns the cluster's id as Kafka prints it: 22 characters.
pub fn cluster_name(cluster: ClusterId) -> String {
    URL_SAFE_NO_PAD.encode(cluster.0.to_be_bytes())
}

/// Returns 12 bytes of the cluster id followed by the topic id. A later topic with the same name gets a different UUID.
/// So does a topic that is undeleted under another name, because clients take a UUID to stand for one name.
pub fn topic_uuid(cluster: ClusterId, topic: &Topic) -> Uuid {
    uuid_of(cluster, topic.id, topic.renames)
}

/// The UUID of a topic that has been undeleted under another name `renames` times.
pub fn uuid_of(cluster: ClusterId, topic: TopicId, renames: u8) -> Uuid {
    let prefix = (cluster.0 & !u128::from(u32::MAX)) ^ u128::from(renames) << u32::BITS;
    let bits = prefix | u128::from(topic.0);
    // Kafka reserves the ids 0 and 1, and avoids a dash as the first character. Setting the top two bits to 01 rules
    // out all three cases.
    Uuid((bits & (u128::MAX >> 2) | 1 << 126).to_be_bytes())
}

/// The inverse of [`topic_uuid`]. Returns `None` if the id belongs to another cluster's topic. The topic may have had
/// another name when it had this UUID.
pub fn topic_id(cluster: ClusterId, uuid: Uuid) -> Option<TopicId> {
    let bits = u128::from_be_bytes(uuid.0);
    let (id, renames) = (TopicId(bits as u32), ((bits ^ cluster.0) >> u32::BITS) as u8);
    (uuid_of(cluster, id, renames) == uuid).then_some(id)
}

/// Finds a topic that is visible to Kafka clients. If the client may not access the name, the error is the same whether
/// or not the topic exists.
pub fn topic_by_name<'v>(
    view: &'v View,
    name: &str,
    is_allowed: impl FnOnce(&str) -> bool,
) -> Result<&'v Arc<Topic>, KafkaError> {
    if !is_allowed(name) {
        return Err(KafkaError::TOPIC_AUTHORIZATION_FAILED);
    }
    let topic = view.topic(name).filter(|_| !is_state_topic(name));
    topic.ok_or(KafkaError::UNKNOWN_TOPIC_OR_PARTITION)
}

/// Finds a topic that is visible to Kafka clients, provided that access to its name is allowed.
pub fn topic_by_uuid(
    view: &View,
    cluster: ClusterId,
    uuid: Uuid,
    is_allowed: impl FnOnce(&str) -> bool,
) -> Result<&Arc<Topic>, KafkaError> {
    let topic = topic_id(cluster, uuid).and_then(|id| view.state().topic_with_id(id));
    match topic.filter(|topic| topic_uuid(cluster, topic) == uuid && !is_state_topic(&topic.name)) {
        Some(topic) if is_allowed(&topic.name) => Ok(topic),
        Some(_) => Err(KafkaError::TOPIC_AUTHORIZATION_FAILED),
        None => Err(KafkaError::UNKNOWN_TOPIC_ID),
    }
}

/// Finds the partition with this number.
pub fn partition(topic: &Topic, index: i32) -> Result<Partition, KafkaError> {
    let find = || {
        let index = u32::try_from(index).ok()?;
        let assignment = *topic.assignments.get(index as usize)?;
        Some(Partition { id: topic.partition(index)?, assignment })
    };
    find().ok_or(KafkaError::UNKNOWN_TOPIC_OR_PARTITION)
}
