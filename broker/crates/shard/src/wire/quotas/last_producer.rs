//! [`LastProducer`]: the pairs of producer and partition that a Kafka connection has paid for.

use std::collections::BTreeSet;

use corelog_protocol::ids::{PartitionId, ProducerId};

/// Bounds the memory of a connection. A producer that has paid for this many partitions pays for further ones only at
/// sequence 0. The alternative would charge an honest producer for each batch.
const PARTITIONS_MAX: usize = 1024;

/// A producer on one partition: the unit of the quota `producer-ids`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerPair {
    pub producer: ProducerId,
    pub partition: PartitionId,
}

/// The producer of a connection's latest batch, with the partitions that it has written. A Kafka client has only one
/// producer id at a time.
#[derive(Debug, Default)]
pub(super) struct LastProducer {
    id: Option<ProducerId>,
    partitions: BTreeSet<PartitionId>,
}

impl LastProducer {
    pub fn has_paid_for(&self, pair: ProducerPair) -> bool {
        self.id == Some(pair.producer)
            && (self.partitions.len() >= PARTITIONS_MAX
                || self.partitions.contains(&pair.partition))
    }

    /// Remembers a pair that was not paid for until now.
    pub fn insert(&mut self, pair: ProducerPair) {
        if self.id.replace(pair.producer) != Some(pair.producer) {
            self.partitions.clear();
        }
        self.partitions.insert(pair.partition);
    }
}
