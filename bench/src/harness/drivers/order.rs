//! The records that the NATS and Redis drivers pass to their threads.

use corelog_rig::drivers::{Failure, Outgoing, TopicPlan};
use corelog_rig::history::RecordId;

/// A record for a broker that has no topics or partitions. On such a broker, each partition is a named stream.
pub struct Order {
    pub id: RecordId,
    pub partition: u32,
    pub stream: String,
    pub key: Option<Vec<u8>>,
    pub value: Vec<u8>,
}

impl Order {
    /// Builds the record to send. If the record has a key, the key determines the partition. Otherwise the record's
    /// stream does, so that a stream's records stay in order.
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
