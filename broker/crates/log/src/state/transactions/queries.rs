//! Questions of the shard that need both tables: the transactions and the producers.

use corelog_base::account::Account;
use corelog_base::producer::ProducerEpoch;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{PartitionProducer, TRANSACTION_PAGE_MAX};

use super::Transactions;
use crate::format::transactions::LaneTransaction;
use crate::state::producers::Producers;

/// The outcome of an atomic write, as far as the lane remembers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AtomicHistory {
    New,
    Ended(TransactionOutcome),
    /// The producer has made a later write since.
    Superseded,
    /// The write is a retry, and the lane may have forgotten its first copy.
    Forgotten,
}

impl Transactions {
    /// The outcome of an atomic write whose producer has no unfinished transaction. `partition`: that of any of its batches.
    ///
    /// The outcome of a retry's first copy may be evicted or corrupt. The table of producers tells when that is possible: a
    /// committed write has left its producer there for each of its partitions, and corruption empties that table.
    pub fn atomic_history(
        &self,
        producers: &Producers,
        producer: ProducerId,
        number: u64,
        partition: Option<PartitionId>,
        sent_before: bool,
        sender: &Account,
    ) -> AtomicHistory {
        let is_known =
            partition.is_some_and(|partition| producers.contains(partition, producer, sender));
        // A producer has one write in flight. So if it has written since the corruption, its latest outcome is intact.
        let may_be_corrupt = sent_before && producers.has_lost_batches() && !is_known;
        let may_be_evicted = sent_before
            && self.atomic_outcomes.may_have_evicted()
            && (is_known || partition.is_none() || producers.may_have_forgotten(producer, sender));

        match self.atomic_outcomes.latest(producer, sender) {
            Some(latest) if latest.number > number => AtomicHistory::Superseded,
            Some(latest) if latest.number == number => match latest.outcome {
                // A leader also aborts a committed write whose `End` is corrupt, although consumers may have read it.
                TransactionOutcome::Abort if may_be_corrupt => AtomicHistory::Forgotten,
                outcome => AtomicHistory::Ended(outcome),
            },
            None if may_be_evicted => AtomicHistory::Forgotten,
            _ if may_be_corrupt => AtomicHistory::Forgotten,
            _ => AtomicHistory::New,
        }
    }

    /// The producers of a partition. Those with an unfinished transaction come first, the oldest one first.
    pub fn describe_producers(
        &self,
        table: &Producers,
        partition: PartitionId,
    ) -> Vec<PartitionProducer> {
        let describe = |transaction: &LaneTransaction| {
            let ProducerEpoch { id: producer, epoch } = transaction.producer;
            let first_offset = transaction.first_offset(partition)?;
            let last = table.describe(partition, producer..=producer).next().unwrap_or_default();
            Some(PartitionProducer { producer, epoch, is_open: true, first_offset, ..last })
        };
        let mut producers: Vec<_> = self.unfinished().filter_map(describe).collect();
        producers.sort_by_key(|producer| producer.first_offset);

        let is_open = |id| {
            self.get(id).is_some_and(|transaction| transaction.first_offset(partition).is_some())
        };
        let all = table.describe(partition, ProducerId(0)..=ProducerId::MAX);
        producers.extend(all.filter(|known| !is_open(known.producer)).take(TRANSACTION_PAGE_MAX));
        producers.truncate(TRANSACTION_PAGE_MAX);
        producers
    }
}
