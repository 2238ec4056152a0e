//! Deduplicates batches by producer sequence, with the rules of each dialect.

use corelog_api::{Dialect, Refusal};
use corelog_base::limits::PRODUCERS_MAX;
use corelog_log::{DedupResult, Log, ProducerInfo};
use corelog_protocol::ErrorCode;

use crate::lanes::batch::NewBatch;

const OF_ENDED_TRANSACTION: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "an ended transaction has used this sequence: abort, and continue in a new epoch; nothing was appended",
);

#[inline(always)]
pub(super) fn deduplicate(log: &Log, producer: &ProducerInfo, new: &NewBatch) -> DedupResult {
    match (new.dialect, new.produce.former) {
        (Dialect::Native, None) => {
            log.producers().deduplicate(producer, new.produce.sent_before, &new.sender)
        }
        (Dialect::Native, Some(previous)) => {
            log.producers().deduplicate_resequenced(producer, previous, &new.sender)
        }
        // A Kafka client does not say whether it has sent the batch before, so assume that it has.
        (Dialect::Kafka { .. }, _) => {
            log.producers().deduplicate(&producer.without_crc(), true, &new.sender)
        }
    }
}

/// Whether a batch from an unknown producer is appended regardless of its sequence. Some Kafka clients cannot recover
/// from a refusal.
pub(super) fn may_begin_anywhere(new: &NewBatch, producer: &ProducerInfo) -> bool {
    let Dialect::Kafka { may_lack_predecessor, may_join, .. } = new.dialect else { return false };
    // In version 2 of Kafka's transaction protocol, every transaction starts at sequence 0. If this batch has a
    // different sequence, it must have overtaken an earlier batch that a former leader refused.
    let has_overtaken = new.checked.is_transactional && may_join && producer.sequence != 0;
    !may_lack_predecessor && !has_overtaken
}

/// Replaces a reply that would cause a Kafka client to lose or duplicate a record.
#[cold]
pub(super) fn kafka_refusal(log: &Log, new: &NewBatch, result: DedupResult) -> Option<Refusal> {
    let batch = new.checked.producer.filter(|_| new.dialect != Dialect::Native)?;

    // After an abort, librdkafka reuses an unacknowledged batch's sequence for other records. A batch can therefore be
    // a retry only if the stored batch belongs to the open transaction. Storing this batch as a new one would be wrong
    // too, because it may be a late copy of the aborted batch.
    let open =
        log.transactions().get(batch.producer).filter(|transaction| transaction.outcome.is_none());
    let first_open = open.and_then(|transaction| transaction.first_offset(batch.partition));
    let is_of_ended = match result {
        DedupResult::Duplicate(known) => first_open.is_none_or(|first| known.base_offset < first),
        DedupResult::Mismatch | DedupResult::DuplicateForgotten => first_open.is_none(),
        _ => false,
    };
    (new.checked.is_transactional && is_of_ended).then_some(OF_ENDED_TRANSACTION)
}

const _: () = assert!(PRODUCERS_MAX == 100_000, "a refusal below names this bound");

pub(super) fn refusal(result: DedupResult) -> Refusal {
    let refusal = Refusal::new;
    match result {
        DedupResult::Gap => refusal(
            ErrorCode::OutOfOrder,
            "sequence gap: an earlier batch of this producer is missing; nothing was appended",
        ),
        DedupResult::Unknown => refusal(
            ErrorCode::UnknownProducer,
            "unknown producer id or epoch: a lane remembers at most 100,000 producer-partition pairs, \
             for a day, and none after corruption; see the counters `producers_max` \
             and `producers_evicted`",
        ),
        DedupResult::Mismatch => refusal(
            ErrorCode::DuplicateMismatch,
            "this sequence was already used for other records; nothing was appended",
        ),
        DedupResult::Fenced => refusal(
            ErrorCode::ProducerFenced,
            "the producer is fenced: a later epoch of its id has written",
        ),
        DedupResult::DuplicateForgotten => refusal(
            ErrorCode::DuplicateForgotten,
            "duplicate: appended before, but its offset is no longer known",
        ),
        DedupResult::New | DedupResult::Duplicate(_) => unreachable!("these are no refusals"),
    }
}
