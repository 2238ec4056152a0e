//! The records that the NATS and Redis drivers pass to their threads.

use corelog_rig::drivers::{Failure, Outgoing, TopicPlan};
use corelog_rig::history::RecordId;

/// A record for a broker without topics and partitions, where each partition is a stream with a name.
pub struct Order {
    pub id: RecordId,
    pub partition: u32,
    pub stream: String,
    pub key: Option<Vec<u8>>,
    pub value: Vec<u8>,
}

impl Order {
    /// Builds the record to send. Its partition is derived from the key, or otherwise from the record's stream, so that
    /// a stream's records stay in order.
    pub fn new(outgoing: &Outgoing<'_>, plan: &TopicPlan) -> Self {
        let hash = outgoing.key.map_or(outgoing.id.stream, corelog_protocol::checksum::crc32c);
        let partition = hash % plan.partitions;
        Self {
            id: outgoing.id,
            partition,
            stream: plan.stream(outgoing.topic, partition),
            key: outgoing.key.map(<[u8]>::to_vec),
            value: outgoing.value.to_vec(),
        }
    }

    pub fn disconnected() -> Failure {
        Failure { definite: true, text: "the connection is closed".into() }
    }
}
