//! Producer sequences of one partition's batches, by which brokers recognize a batch that is sent again.
//!
//! A batch gets its sequence when it is first sent, and keeps it on every retry. Within a producer epoch the broker
//! accepts sequences only without gaps.
//!
//! A gap remains when a batch was given up before the broker appended it, or was lost with the leader that had
//! acknowledged it. The next batch is then refused. The producer begins a new epoch, and all unanswered batches get new
//! sequences.
//!
//! A batch may already have been appended under its previous sequence. Its retry therefore names the previous sequence
//! as well, and the leader checks both at once. After several epochs there are several previous sequences. The leader can
//! judge only the one of the last epoch in its log, so the retries name them in turn.
//!
//! After the last epoch (32,767) the partition continues with a new producer id, for which the previous sequences mean
//! nothing.

use corelog_protocol::batch::{PRODUCER_EPOCH_MAX, advance_sequence};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::produce::PreviousSequence;
use corelog_protocol::random::Random;

use super::batch::Batch;
use crate::engine::step::time::Wall;

/// Maximum batches in flight per partition. Brokers remember as many per producer: they could not
/// recognize a retry of an older one.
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
    /// Ordinal among the partition's batches with a sequence.
    ordinal: u64,
}

/// Maximum number of epochs that a batch with an unknown outcome lives through. Each needs another loss of data.
const EARLIER_EPOCHS_MAX: usize = 256;

/// Sequences under which a batch may be in the log: one for each ended epoch since its outcome became unknown.
#[derive(Debug, Default)]
pub(crate) struct EarlierSequences {
    oldest_first: Vec<ProducerSequence>,
    /// Retries in the current epoch whose previous sequence the leader could not judge.
    misses: usize,
}

impl EarlierSequences {
    /// The sequence that the next retry names.
    pub(crate) fn named(&self) -> Option<PreviousSequence> {
        let at = self.misses.checked_rem(self.oldest_first.len())?;
        let ProducerSequence { epoch, sequence, .. } = self.oldest_first[at];
        Some(PreviousSequence { epoch, sequence, has_older: at > 0 })
    }

    /// Turns to the next sequence. Returns false if the leader has forgotten the producer, so that none will do.
    pub(crate) fn try_next(&mut self) -> bool {
        self.misses += 1;
        // Two rounds, since the leader may change during one.
        self.misses + 1 < 2 * self.oldest_first.len()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sequencer {
    /// [`ProducerId::NONE`] until the first batch needs an id.
    producer: ProducerId,
    epoch: u16,
    /// Sequence number of the next record without one.
    next: u32,
    /// Number of batches that have got a sequence.
    count: u64,
}

impl Sequencer {
    pub(crate) fn new() -> Self {
        Self { producer: ProducerId::NONE, epoch: 0, next: 0, count: 0 }
    }

    /// Draws the producer id, if the partition has none yet.
    pub(crate) fn ensure_id(&mut self, random: &mut Random, now: Wall) {
        if self.producer == ProducerId::NONE {
            self.producer = ProducerId::draw(now, random.next_u64());
        }
    }

    /// Whether the sequence belongs to the current epoch.
    pub(crate) fn is_current(&self, it: ProducerSequence) -> bool {
        (it.producer, it.epoch) == (self.producer, self.epoch)
    }

    /// Sequence to send a batch with. None if the batch must not get a new one: its outcome is unknown in too
    /// many epochs, or under another producer id.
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

    /// Gives a batch the sequence from `sequence_for`, if it does not have that one yet.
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

    /// Whether another batch may get a sequence while the broker still remembers that of `oldest`.
    pub(crate) fn has_room_after(&self, oldest: BatchSequence) -> bool {
        self.count - oldest.ordinal < WINDOW_MAX as u64
    }

    /// Adds the current epoch to the earlier sequences of a batch that was sent.
    pub(crate) fn remember_epoch<T>(&self, batch: &mut Batch<T>) {
        let Some(BatchSequence { current, .. }) = batch.sequence else { return };
        // A batch that was not sent in this epoch names a sequence that no batch had.
        let unused =
            ProducerSequence { producer: self.producer, epoch: self.epoch, sequence: self.next };
        batch.earlier.oldest_first.push(if self.is_current(current) { current } else { unused });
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
