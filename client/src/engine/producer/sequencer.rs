//! Producer sequences for one partition's batches, which brokers use to deduplicate retries.
//!
//! A batch gets its sequence when it is first sent, and keeps it on every retry. Within a producer epoch, the broker
//! accepts only consecutive sequences.
//!
//! A gap in the sequence remains if a batch was abandoned before the broker appended it, or was lost along with the
//! leader that had acknowledged it. The next batch is then refused, so the producer starts a new epoch, and all
//! unacknowledged batches get new sequences.
//!
//! A batch may already have been appended under its previous sequence. Its retry therefore carries the previous
//! sequence as well, and the leader checks both together. After several epochs there are several previous sequences.
//! The leader can check only the sequence that belongs to the last epoch in its log, so successive retries cycle
//! through the previous sequences.
//!
//! After the last epoch (32,767), the partition continues with a new producer id, for which the previous sequences are
//! meaningless.

use corelog_protocol::batch::{PRODUCER_EPOCH_MAX, advance_sequence};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::produce::PreviousSequence;
use corelog_protocol::random::Random;

use super::batch::Batch;
use crate::engine::step::time::Wall;

/// Maximum number of batches in flight per partition. Brokers remember this many per producer, and could not
/// deduplicate a retry of an older one.
pub(crate) const WINDOW_MAX: usize = 5;

/// Identifies a batch of a producer within its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProducerSequence {
    pub producer: ProducerId,
    pub epoch: u16,
    /// Sequence number of the first record.
    pub sequence: u32,
}

/// The sequence of one batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSequence {
    pub current: ProducerSequence,
    /// The batch's ordinal, counting only those of the partition's batches that have a sequence.
    ordinal: u64,
}

/// A batch with an unknown outcome is retried through at most this many producer epochs. A new epoch begins only after
/// another data loss.
const EARLIER_EPOCHS_MAX: usize = 256;

/// The sequences that a batch had in earlier producer epochs. A batch gets a new sequence in each epoch. If its outcome
/// is unknown, the batch may already be in the log under any of those sequences. One entry is added each time an epoch
/// ends.
#[derive(Debug, Default)]
pub(crate) struct EarlierSequences {
    oldest_first: Vec<ProducerSequence>,
    /// Number of retries in the current epoch for which the leader could not check the previous sequence.
    misses: usize,
}

impl EarlierSequences {
    /// The previous sequence that the next retry carries.
    pub(crate) fn named(&self) -> Option<PreviousSequence> {
        let at = self.misses.checked_rem(self.oldest_first.len())?;
        let ProducerSequence { epoch, sequence, .. } = self.oldest_first[at];
        Some(PreviousSequence { epoch, sequence, has_older: at > 0 })
    }

    /// Selects the next earlier sequence for the retry to carry. Returns false after all of them have been tried twice,
    /// which means that the leader has forgotten the producer.
    pub(crate) fn try_next(&mut self) -> bool {
        self.misses += 1;
        // Go through the list twice, because the leader may change during one pass.
        self.misses + 1 < 2 * self.oldest_first.len()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sequencer {
    /// The producer id. It is [`ProducerId::NONE`] until the first batch needs an id.
    producer: ProducerId,
    epoch: u16,
    /// Sequence number for the next record that does not have one yet.
    next: u32,
    /// Number of batches that have been assigned a sequence.
    count: u64,
}

impl Sequencer {
    pub(crate) fn new() -> Self {
        Self { producer: ProducerId::NONE, epoch: 0, next: 0, count: 0 }
    }

    /// Generates the producer id, if the partition has none yet.
    pub(crate) fn ensure_id(&mut self, random: &mut Random, now: Wall) {
        if self.producer == ProducerId::NONE {
            self.producer = ProducerId::draw_evictable(now, random.next_u64());
        }
    }

    /// Whether the sequence belongs to the current epoch.
    pub(crate) fn is_current(&self, it: ProducerSequence) -> bool {
        (it.producer, it.epoch) == (self.producer, self.epoch)
    }

    /// The sequence with which a batch must be sent. Returns None if the batch's outcome is unknown and a retry could
    /// no longer be deduplicated. That happens after too many epochs, or after the producer id has changed.
    pub(crate) fn sequence_for<T>(&self, batch: &Batch<T>) -> Option<ProducerSequence> {
        let is_last = |it: BatchSequence| {
            batch.earlier.oldest_first.len() > EARLIER_EPOCHS_MAX
                || it.current.producer != self.producer
        };
        match batch.sequence {
            Some(it) if self.is_current(it.current) => Some(it.current),
            Some(it) if batch.outcome_unknown && is_last(it) => None,
            _ => Some(ProducerSequence {
                producer: self.producer,
                epoch: self.epoch,
                sequence: self.next,
            }),
        }
    }

    /// Gives a batch the sequence from `sequence_for`, unless the batch already has that sequence.
    pub(crate) fn assign<T>(&mut self, batch: &mut Batch<T>, current: ProducerSequence) {
        let old = batch.sequence.map(|it| it.current);
        if old != Some(current) {
            batch.earlier.misses = 0;
            if !batch.outcome_unknown {
                batch.earlier.oldest_first.clear();
            }
            batch.sequence = Some(BatchSequence { current, ordinal: self.count });
            self.count += 1;
            self.next = advance_sequence(current.sequence, batch.record_count);
        }
    }

    /// Whether another batch may get a sequence. The broker remembers only the last `WINDOW_MAX` batches, and `oldest`
    /// must remain one of them.
    pub(crate) fn has_room_after(&self, oldest: BatchSequence) -> bool {
        self.count - oldest.ordinal < WINDOW_MAX as u64
    }

    /// Called when an epoch ends. If the batch has ever been sent, adds its sequence in this epoch to its earlier
    /// sequences.
    pub(crate) fn remember_epoch<T>(&self, batch: &mut Batch<T>) {
        let Some(BatchSequence { current, .. }) = batch.sequence else { return };
        // If the batch was not sent in this epoch, record a sequence that no batch has used, so that the leader cannot
        // mistake the batch for a duplicate.
        let unused =
            ProducerSequence { producer: self.producer, epoch: self.epoch, sequence: self.next };
        batch.earlier.oldest_first.push(if self.is_current(current) { current } else { unused });
    }

    /// Drops a producer id that has used half of its epochs. Call this only while no batch can be in doubt. Each fence
    /// takes an epoch, and the outcome of a batch could not be resolved if the id changed while it was in flight.
    pub(crate) fn rotate_id_if_epochs_low(&mut self) {
        if self.epoch > PRODUCER_EPOCH_MAX / 2 {
            (self.producer, self.epoch, self.next) = (ProducerId::NONE, 0, 0);
        }
    }

    /// Begins a new epoch, since the sequence has a gap that no batch will fill.
    pub(crate) fn begin_epoch(&mut self) {
        self.next = 0;
        if self.epoch < PRODUCER_EPOCH_MAX {
            self.epoch += 1;
        } else {
            (self.producer, self.epoch) = (ProducerId::NONE, 0);
        }
    }
}
