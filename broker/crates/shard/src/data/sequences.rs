//! Deduplicates batches by producer sequence, with the rules of each dialect.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Dialect, Refusal};
use corelog_base::account::Account;
use corelog_base::limits::{PRODUCERS_MAX, RETRY_AFTER_MS};
use corelog_lanes::batch::NewBatch;
use corelog_lanes::retries::Verdict;
use corelog_log::{DedupResult, Log, ProducerInfo};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::produce::Intent;
use corelog_step::{Cx, LaneIndex};

use super::produce::{NotAppended, ProduceHandler};

const OF_ENDED_TRANSACTION: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "an ended transaction has used this sequence: abort, and continue in a new epoch; nothing was appended",
);

const ORIGINAL_NOT_READABLE: Refusal = Refusal {
    message: "the batch cannot be compared yet with the stored one of the same sequence: send it again; nothing was \
              appended",
    ..OVERLOADED
};

const PRODUCER_TABLE_FULL: Refusal = Refusal {
    message: "the lane's producer table is full of Kafka producers that have written in the last five minutes, \
              or of open transactions: retry later, and reuse producers instead of creating new ones; nothing was appended",
    retry_after_ms: 20 * RETRY_AFTER_MS,
    ..OVERLOADED
};

impl ProduceHandler<'_> {
    /// Corrects the producer table's result where it would lose or duplicate a record.
    #[cold]
    pub(super) fn review_sequence(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        producer: &ProducerInfo,
        new: &NewBatch,
        result: DedupResult,
    ) -> Result<DedupResult, NotAppended> {
        let is_native = new.dialect == Dialect::Native;
        if !is_native && is_of_ended_transaction(self.lanes[lane].log(), producer, new, result) {
            return Err(OF_ENDED_TRANSACTION.into());
        }

        // A query has no records, and a resequenced batch names its original itself.
        let is_comparable = new.checked.intent != Intent::Query && new.produce.former.is_none();
        let DedupResult::Duplicate(known) = result else { return Ok(result) };
        if known.crc == producer.crc || !is_comparable {
            return Ok(result);
        }

        let target = &mut self.lanes[lane];
        let verdict =
            self.inspector.comparisons.compare(cx, (lane, target), new, known.base_offset);
        // kafkajs fails all further sends if the batch is refused. Storing it under the latest sequence leaves the next
        // sequence as it is. A transactional producer can abort instead, which avoids a duplicate of the original.
        let may_reuse_sequence = !is_native
            && !new.checked.is_transactional
            && target.log().producers().is_latest(producer, &new.sender);
        match verdict {
            None => {
                target.waiting_mut().park(lane, new);
                Err(NotAppended::Parked)
            }
            Some(Verdict::NotNow) => Err(ORIGINAL_NOT_READABLE.into()),
            Some(Verdict::SameRecords) => Ok(result),
            Some(Verdict::OriginalGone) if is_native => Ok(DedupResult::Unknown),
            // If the original is gone, a duplicate is the lesser harm.
            Some(Verdict::OtherRecords | Verdict::OriginalGone) if may_reuse_sequence => {
                Ok(DedupResult::New)
            }
            Some(Verdict::OtherRecords | Verdict::OriginalGone) => Ok(DedupResult::Mismatch),
        }
    }
}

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

/// Refuses a producer's first batches in these partitions if they would evict an entry that a retry may still need.
pub(super) fn require_producer_room(
    cx: &Cx<'_>,
    log: &mut Log,
    (producer, sender): (ProducerId, &Account),
    partitions: impl IntoIterator<Item = PartitionId>,
) -> Result<(), Refusal> {
    let is_new = |partition: &PartitionId| !log.producers().contains(*partition, producer, sender);
    let count = partitions.into_iter().filter(is_new).count();
    let has_room = log.admit_producers(cx.now, sender, count, cx.config.producer_retry_ms);
    has_room.then_some(()).ok_or(PRODUCER_TABLE_FULL)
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

/// After an abort, librdkafka reuses an unacknowledged batch's sequence for other records. A batch can therefore be a
/// retry only if the stored batch belongs to the open transaction. Storing this batch as a new one would be wrong too,
/// because it may be a late copy of the aborted batch.
fn is_of_ended_transaction(
    log: &Log,
    batch: &ProducerInfo,
    new: &NewBatch,
    result: DedupResult,
) -> bool {
    let open =
        log.transactions().get(batch.producer).filter(|transaction| transaction.outcome.is_none());
    let first_open = open.and_then(|transaction| transaction.first_offset(batch.partition));
    let is_of_ended = match result {
        DedupResult::Duplicate(known) => first_open.is_none_or(|first| known.base_offset < first),
        DedupResult::Mismatch | DedupResult::DuplicateForgotten => first_open.is_none(),
        _ => false,
    };
    new.checked.is_transactional && is_of_ended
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
