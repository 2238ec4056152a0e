//! Keeps a producer's batches in order when its first batch for a partition is refused.
//!
//! As in Kafka, a lane appends the batch of a producer that it does not know, whatever the sequence. With pipelining
//! that alone would be wrong: batch 0 is refused, batch 1 is appended, and the retry of batch 0 can never be stored.
//! So a batch gets that exception only if no earlier batch of its producer on this connection is open or was refused.

use std::collections::BTreeMap;

use corelog_protocol::batch::{BatchHeader, SEQUENCE_MAX};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::ProducerId;

use super::stream::TopicName;
use crate::KafkaError;

/// Estimate of the heap bytes of one entry.
const ENTRY_BYTES: usize = 64;

/// A partition as the client names it. The shard may not know it yet: a new topic reaches some views later than others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct NamedPartition {
    /// Checksum of the topic's name or id.
    topic: u32,
    pub index: i32,
}

/// A batch of an idempotent producer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequenced {
    key: (NamedPartition, ProducerId),
    position: Position,
    has_one_record: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Position {
    epoch: u16,
    sequence: u32,
}

/// For each partition and producer: the oldest batch of this connection that is not known to be stored.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed(BTreeMap<(NamedPartition, ProducerId), Position>);

impl NamedPartition {
    pub fn first_of(topic: &TopicName) -> Self {
        let bytes = match topic {
            TopicName::Name(name) => name.as_bytes(),
            TopicName::Id(id) => &id.0,
        };
        Self { topic: crc32c(bytes), index: 0 }
    }
}

impl Sequenced {
    /// `None` for a batch without a producer id.
    pub fn of(partition: NamedPartition, header: &BatchHeader) -> Option<Self> {
        let position = Position { epoch: header.producer_epoch, sequence: header.base_sequence };
        let (key, has_one_record) = ((partition, header.producer_id), header.record_count == 1);
        (header.producer_id != ProducerId::NONE).then_some(Self { key, position, has_one_record })
    }
}

impl Position {
    /// Sequences wrap around, so "later" means at most half of their range ahead.
    fn is_later_than(self, other: Self) -> bool {
        let distance = self.sequence.wrapping_sub(other.sequence) & SEQUENCE_MAX;
        self.epoch == other.epoch && (1..=SEQUENCE_MAX / 2).contains(&distance)
    }
}

impl Unconfirmed {
    /// Notes a batch that has arrived, and may be called for it again. Returns whether an earlier one is unconfirmed.
    pub fn on_received(&mut self, batch: Sequenced) -> bool {
        let oldest = self.0.entry(batch.key).or_insert(batch.position);
        let follows = batch.position.is_later_than(*oldest);
        if !follows {
            *oldest = batch.position;
        }
        follows
    }

    /// The lane has stored this batch. It knows the producer now, and finds gaps by itself.
    pub fn on_stored(&mut self, batch: Sequenced) {
        if self.0.get(&batch.key).is_some_and(|oldest| oldest.epoch == batch.position.epoch) {
            self.0.remove(&batch.key);
        }
    }

    /// A batch was refused. Later batches need not wait for it if no retry can store its records.
    pub fn on_refused(&mut self, batch: Sequenced, error: KafkaError) {
        // A producer may split a large batch of several records.
        let is_final = matches!(error, KafkaError::INVALID_RECORD | KafkaError::INVALID_TIMESTAMP)
            || error == KafkaError::MESSAGE_TOO_LARGE && batch.has_one_record;
        if is_final && self.0.get(&batch.key) == Some(&batch.position) {
            self.0.remove(&batch.key);
        }
    }

    pub fn held_bytes(&self) -> usize {
        self.0.len() * ENTRY_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(epoch: u16, sequence: u32) -> Sequenced {
        Sequenced {
            key: (NamedPartition::default(), ProducerId(1)),
            position: Position { epoch, sequence },
            has_one_record: true,
        }
    }

    #[test]
    fn later_batches_follow_a_refused_one_until_its_retry_is_stored() {
        let mut unconfirmed = Unconfirmed::default();
        assert!(!unconfirmed.on_received(batch(0, SEQUENCE_MAX)));
        assert!(unconfirmed.on_received(batch(0, 4)), "the sequence has wrapped around");
        assert!(!unconfirmed.on_received(batch(0, SEQUENCE_MAX)), "the retry");
        unconfirmed.on_stored(batch(0, SEQUENCE_MAX));
        assert_eq!(unconfirmed.held_bytes(), 0);
        assert!(!unconfirmed.on_received(batch(0, 4)));
    }

    #[test]
    fn new_epoch_starts_afresh_and_is_not_confirmed_by_a_batch_of_the_old_one() {
        let mut unconfirmed = Unconfirmed::default();
        unconfirmed.on_received(batch(0, 0));
        assert!(!unconfirmed.on_received(batch(1, 5)));
        unconfirmed.on_stored(batch(0, 0));
        assert!(unconfirmed.on_received(batch(1, 6)));
    }
}
