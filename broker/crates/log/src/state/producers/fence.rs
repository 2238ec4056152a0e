//! Fences, which turn "this batch has not arrived" into "this batch will never be stored".
//!
//! A producer asks about its oldest unacknowledged batch. If that batch is not in the log, then neither are the
//! producer's later batches, because sequences have no gaps. A fence entry then moves the producer to its next epoch, so
//! that a late copy of any of those batches is refused. The entry takes no offset.
//!
//! The table remembers the fence as an empty first batch of the new epoch. That discards the earlier batches, which the
//! producer no longer needs, and expects sequence 0 next.

use corelog_base::account::Account;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::produce::PreviousSequence;

use super::{DedupResult, KnownBatch, Producers, deduplicate_previous};
use crate::state::transactions::Transactions;
use crate::step::ProducerInfo;

impl KnownBatch {
    pub(super) fn is_fence(&self) -> bool {
        self.record_count == 0
    }
}

impl Producers {
    /// Looks up a batch whose outcome its producer does not know. Returns [`DedupResult::New`] only if it is certain
    /// that the log does not contain the batch, whether or not the batch could be appended now.
    ///
    /// `is_old` means that the batch was sent so long ago that its producer entry may have expired.
    pub fn look_up(
        &self,
        batch: &ProducerInfo,
        former: Option<PreviousSequence>,
        is_old: bool,
        sender: &Account,
    ) -> DedupResult {
        let Some(at) = self.find(batch.partition, batch.producer, sender) else {
            let may_be_forgotten = is_old || self.may_have_forgotten(batch.producer, sender);
            return if may_be_forgotten { DedupResult::Unknown } else { DedupResult::New };
        };

        let producer = &self.slots[at].pair;
        let result = match former {
            Some(former) if producer.epoch < batch.epoch => {
                deduplicate_previous(producer, batch, former)
            }
            // This request is stale, and a fence for it would take the producer back to an earlier epoch.
            _ if producer.epoch > batch.epoch.saturating_add(1) => DedupResult::Fenced,
            _ => self.deduplicate(batch, true, sender),
        };
        match result {
            DedupResult::New | DedupResult::Gap if self.has_lost_batches() => DedupResult::Unknown,
            DedupResult::Gap => DedupResult::New,
            DedupResult::Duplicate(_) if is_planted(Bug::StoredBatchFenced) => DedupResult::New,
            result => result,
        }
    }

    pub(super) fn on_fence(
        &mut self,
        header: &EntryHeader,
        partition: PartitionId,
        fenced: ProducerEpoch,
        transactions: &Transactions,
    ) {
        let (producer, epoch) = (fenced.id, fenced.epoch + 1);
        let empty =
            ProducerInfo { partition, producer, epoch, sequence: 0, record_count: 0, crc: 0 };
        let known =
            KnownBatch::new(&empty, header.lsn, Offset(0), header.epoch, header.append_time);
        self.record(&empty, known, transactions);
    }
}
