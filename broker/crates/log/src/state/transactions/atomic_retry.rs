//! Decides whether an atomic write is new or a retry. An atomic write is sent in a single request. Its producer numbers
//! these writes, sends one at a time, and retries a write if the response is lost.
//!
//! The lane remembers each producer's latest outcome (`atomic_outcomes`), but outcomes can be evicted from a full table
//! or lost to corruption. If the lane cannot be sure, the result is `Forgotten`: the client learns that the outcome is
//! unknown, and nothing is stored twice.
//!
//! | remembered outcome | result | unless |
//! | --- | --- | --- |
//! | of a later write | `Superseded` | |
//! | of this write: committed | `Ended` | |
//! | of this write: aborted | `Ended` | entries may be corrupt |
//! | of an earlier write | `New` | entries may be corrupt |
//! | none | `New` | entries may be corrupt, or the outcome may have been evicted |

use corelog_base::account::Account;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{PartitionId, ProducerId};

use super::Transactions;
use crate::state::producers::Producers;

/// The outcome of an atomic write, as far as the lane remembers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AtomicRetry {
    New,
    Ended(TransactionOutcome),
    /// The producer has made another atomic write after this one.
    Superseded,
    /// The write is a retry, and the lane may have forgotten the original attempt.
    Forgotten,
}

impl Transactions {
    /// Returns the outcome of an atomic write. Applies when the producer has no unfinished transaction. `partition` is
    /// any one of the write's partitions.
    ///
    /// `sent_before` is the client's own retry flag. A first attempt is never in doubt.
    pub fn atomic_retry_of(
        &self,
        producers: &Producers,
        producer: ProducerId,
        number: u64,
        partition: Option<PartitionId>,
        sent_before: bool,
        sender: &Account,
    ) -> AtomicRetry {
        // The producer table is a second source of evidence, because a committed write leaves a producer entry for each
        // partition that it wrote to.
        let is_known =
            partition.is_some_and(|partition| producers.contains(partition, producer, sender));

        // Corruption clears the producer table. So if the producer is in the table, the producer has written since the
        // corruption, and its latest outcome is intact.
        let may_be_corrupt = sent_before && producers.has_lost_batches() && !is_known;

        // An eviction matters only if the outcome table has been full and this producer may have committed a write. A
        // committed write leaves a producer entry. So if the producer has no such entry, and no entry can have been
        // forgotten, the producer has never committed a write. The lookup in the producer table requires a partition.
        let may_have_committed =
            partition.is_none() || producers.may_have_forgotten(producer, sender);
        // A producer entry without an outcome proves an eviction, even in a table that was never full: the partition may
        // have moved here from another lane.
        let may_be_evicted = sent_before
            && (is_known || self.atomic_outcomes.may_have_evicted() && may_have_committed);

        match self.atomic_outcomes.latest(producer, sender) {
            Some(latest) if latest.number > number => AtomicRetry::Superseded,
            Some(latest) if latest.number == number => match latest.outcome {
                // If the entry that committed the write is lost to corruption, the next leader finds the write
                // unfinished and aborts it. Consumers may already have read the write's records, so reporting an abort
                // could be wrong.
                TransactionOutcome::Abort if may_be_corrupt => AtomicRetry::Forgotten,
                outcome => AtomicRetry::Ended(outcome),
            },
            None if may_be_evicted => AtomicRetry::Forgotten,
            _ if may_be_corrupt => AtomicRetry::Forgotten,
            _ => AtomicRetry::New,
        }
    }
}
