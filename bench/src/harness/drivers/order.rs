//! The messages that the drivers of NATS and Redis pass to their threads.

use corelog_rig::drivers::{Failure, Message, TopicPlan};
use corelog_rig::history::RecordId;

/// A message for a broker without topics and partitions, where each partition is a stream with a name.
pub struct Order {
    pub id: RecordId,
    pub partition: u32,
    pub stream: String,
    pub key: Option<Vec<u8>>,
    pub value: Vec<u8>,
}

impl Order {
    /// The partition follows from the key, or else from the record's stream, so that its records stay in order.
    pub fn new(message: &Message<'_>, plan: &TopicPlan) -> Self {
        let hash = message.key.map_or(message.id.stream, corelog_protocol::checksum::crc32c);
        let partition = hash % plan.partitions;
        Self {
            id: message.id,
            partition,
            stream: plan.stream(message.topic, partition),
            key: message.key.map(<[u8]>::to_vec),
            value: message.value.to_vec(),
        }
    }

    pub fn disconnected() -> Failure {
        Failure { definite: true, text: "the connection is closed".into() }
    }
}
