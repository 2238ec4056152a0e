//! Keeps a producer's pipelined batches in order when one of them is rejected.
//!
//! A *run* is a series of batches with increasing sequence numbers that one producer sends to one partition over one
//! connection. A run ends when its newest batch is stored, or when the producer goes back to an earlier batch. Two
//! rules depend on runs:
//!
//! - As in Kafka, a lane appends a batch from an unknown producer regardless of its sequence number. With pipelining,
//!   that alone would be wrong: batch 0 is rejected, batch 1 is appended, and the retry of batch 0 can never be stored.
//!   So the lane skips the sequence check only for the first batch of a run.
//! - If a batch is rejected temporarily, the next one hits a gap in the sequence. librdkafka reacts to
//!   `OUT_OF_ORDER_SEQUENCE_NUMBER` by bumping its epoch, and then duplicates its unacknowledged batches on all
//!   partitions. So such a batch gets a retriable error instead.
//!
//! The earlier batch may also have gone to a former leader, so that no connection of this broker has seen it. The first
//! batch of a run therefore gets the retriable error too, but only once. Clients retry a partition's batches in order,
//! after all their attempts have ended. So if the next run begins with the same batch, no earlier batch is left: the
//! gap is permanent, or the lane has never known the producer.
//!
//! A run can be out of date, because the producer may have stored the rejected batch through another broker in the
//! meantime. The later batch is then rejected unnecessarily, but the producer's retry starts a new run.

use std::collections::BTreeMap;

use corelog_protocol::batch::{BatchHeader, SEQUENCE_MAX};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::ProducerId;

use super::stream::TopicName;
use crate::KafkaError;

/// Estimated heap bytes per entry.
const ENTRY_BYTES: usize = 80;

/// A partition as the client names it. The shard may not know the partition yet, because a new topic appears in some
/// shards' metadata views later than in others.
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
    /// The producer may have an earlier batch that is not stored yet.
    pub may_lack_predecessor: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Position {
    epoch: u16,
    sequence: u32,
}

#[derive(Debug)]
struct Run {
    first: Position,
    newest: Position,
    /// Whether the latest error makes producers abandon the batch instead of retrying it. The sequence gap is then
    /// permanent, so later batches must get the out-of-order error.
    has_given_up: bool,
    /// Whether the first batch has been sent back because its predecessor is missing.
    was_sent_back: bool,
}

/// The runs of one connection, by partition and producer.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed(BTreeMap<(NamedPartition, ProducerId), Run>);

impl NamedPartition {
    pub fn first_of(topic: &TopicName) -> Self {
        let bytes = match topic {
            TopicName::Name(name) => name.as_slice(),
            TopicName::Id(id) => &id.0,
        };
        Self { topic: crc32c(bytes), index: 0 }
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
    /// Records the arrival of a batch. Call this once per batch. Returns `None` if the batch has no producer id.
    /// `may_change_leader` is false if all of the partition's batches go to one node.
    pub fn on_received(
        &mut self,
        partition: NamedPartition,
        header: &BatchHeader,
        may_change_leader: bool,
    ) -> Option<Sequenced> {
        if header.producer_id == ProducerId::NONE {
            return None;
        }
        let key = (partition, header.producer_id);
        let position = Position { epoch: header.producer_epoch, sequence: header.base_sequence };
        let may_lack_predecessor = self.extend_run(key, position, may_change_leader);
        Some(Sequenced {
            key,
            position,
            has_one_record: header.record_count == 1,
            may_lack_predecessor,
        })
    }

    /// Adds a batch to its run, or begins a new run. Returns whether the batch may lack its predecessor.
    fn extend_run(
        &mut self,
        key: (NamedPartition, ProducerId),
        position: Position,
        may_change_leader: bool,
    ) -> bool {
        let new = |was_sent_back| Run {
            first: position,
            newest: position,
            has_given_up: false,
            was_sent_back,
        };
        let run = self.0.entry(key).or_insert_with(|| new(false));
        if position.is_later_than(run.newest) {
            run.newest = position;
            return true;
        }
        *run = new(run.was_sent_back && run.first == position);
        may_change_leader && position.sequence != 0 && !run.was_sent_back
    }

    /// Called when the lane has stored this batch. The lane now knows the producer and detects sequence gaps itself.
    pub fn on_stored(&mut self, batch: Sequenced) {
        if self.0.get(&batch.key).is_some_and(|run| run.newest == batch.position) {
            self.0.remove(&batch.key);
        }
    }

    /// Called when the lane lacks this batch's predecessor. Returns whether the producer may still send that one, in
    /// which case the batch must get a retriable error.
    pub fn on_gap(&mut self, batch: Sequenced) -> bool {
        let run = self.0.get_mut(&batch.key).filter(|_| batch.may_lack_predecessor);
        let Some(run) = run.filter(|run| !run.has_given_up) else { return false };
        run.was_sent_back |= run.first == batch.position;
        true
    }

    /// Called when a batch is rejected and the client gets this error.
    pub fn on_refused(&mut self, batch: Sequenced, error: KafkaError) {
        let Some(run) = self.0.get_mut(&batch.key) else { return };
        if run.first.epoch != batch.position.epoch {
            return;
        }
        run.has_given_up = !is_retriable(error);

        // If no retry can ever store the run's first batch, end the run, so that later batches do not wait for it. The
        // rejection of an oversized batch is final only if the batch has a single record, because a producer may split
        // a batch with several records and retry.
        let is_final = matches!(error, KafkaError::INVALID_RECORD | KafkaError::INVALID_TIMESTAMP)
            || error == KafkaError::MESSAGE_TOO_LARGE && batch.has_one_record;
        if is_final && run.first == batch.position {
            self.0.remove(&batch.key);
        }
    }

    pub fn held_bytes(&self) -> usize {
        self.0.len() * ENTRY_BYTES
    }
}

/// Whether producers send the same batch again after this error.
fn is_retriable(error: KafkaError) -> bool {
    matches!(
        error,
        KafkaError::CORRUPT_MESSAGE
            | KafkaError::UNKNOWN_TOPIC_OR_PARTITION
            | KafkaError::UNKNOWN_TOPIC_ID
            | KafkaError::NOT_LEADER_OR_FOLLOWER
            | KafkaError::REQUEST_TIMED_OUT
            | KafkaError::NOT_ENOUGH_REPLICAS
            | KafkaError::KAFKA_STORAGE_ERROR
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(unconfirmed: &mut Unconfirmed, epoch: u16, sequence: u32) -> Sequenced {
        let (key, position) =
            ((NamedPartition::default(), ProducerId(1)), Position { epoch, sequence });
        let may_lack_predecessor = unconfirmed.extend_run(key, position, false);
        Sequenced { key, position, has_one_record: true, may_lack_predecessor }
    }

    #[test]
    fn later_batches_follow_a_refused_one_until_its_retry_is_stored() {
        let runs = &mut Unconfirmed::default();
        assert!(!receive(runs, 0, SEQUENCE_MAX).may_lack_predecessor);
        assert!(receive(runs, 0, 4).may_lack_predecessor, "the sequence has wrapped around");

        let retry = receive(runs, 0, SEQUENCE_MAX);
        assert!(!retry.may_lack_predecessor);
        runs.on_stored(retry);
        assert_eq!(runs.held_bytes(), 0);
        assert!(!receive(runs, 0, 4).may_lack_predecessor);
    }

    #[test]
    fn late_acknowledgment_of_an_earlier_batch_does_not_hide_a_refused_one() {
        let runs = &mut Unconfirmed::default();
        let [stored, refused] = [0, 1].map(|sequence| receive(runs, 0, sequence));
        runs.on_refused(refused, KafkaError::NOT_LEADER_OR_FOLLOWER);
        runs.on_stored(stored);

        let behind = receive(runs, 0, 2);
        assert!(runs.on_gap(behind));
    }

    #[test]
    fn gap_behind_a_batch_that_the_producer_gives_up_is_reported() {
        let runs = &mut Unconfirmed::default();
        let [_, invalid, behind] = [0, 1, 2].map(|sequence| receive(runs, 0, sequence));
        runs.on_refused(invalid, KafkaError::INVALID_RECORD);
        assert!(!runs.on_gap(behind));
    }

    #[test]
    fn new_epoch_starts_afresh_and_is_not_confirmed_by_a_batch_of_the_old_one() {
        let runs = &mut Unconfirmed::default();
        let old = receive(runs, 0, 0);
        assert!(!receive(runs, 1, 5).may_lack_predecessor);
        runs.on_stored(old);
        assert!(receive(runs, 1, 6).may_lack_predecessor);
    }
}
