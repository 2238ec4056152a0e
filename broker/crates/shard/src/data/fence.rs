//! Tells a producer that its batch will never be stored, either because it has asked for the outcome of a batch that has
//! not arrived, or because a conditional batch does not get its expected offset.
//!
//! Both cases append a fence entry, and are answered once it is committed. That one commit proves everything that the
//! reply promises: this broker was still the leader, the partition's end at the fence is committed, and no earlier
//! attempt can be appended afterwards, whichever broker leads then (I37, I38).

use corelog_api::Refusal;
use corelog_api::refusal::UNKNOWN_PARTITION;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::ProducerEpoch;
use corelog_lanes::batch::NewBatch;
use corelog_log::{Appended, DedupResult, ProducerInfo, TransactionEntry};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::PRODUCER_EPOCH_MAX;
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};
use corelog_protocol::produce::Intent;
use corelog_step::{Cx, LaneIndex};

use super::produce::{NotAppended, OUTSIDE_TRANSACTION, ProduceHandler, open_number};
use super::sequences;

const NOT_IDEMPOTENT: Refusal = Refusal::new(
    ErrorCode::InvalidBatch,
    "conditional appends and fences need a batch with a producer id, outside any transaction",
);

/// Refuses a conditional batch that could not be fenced, whatever offset it would get.
#[inline(never)]
pub(super) fn check_conditional(new: &NewBatch) -> Result<(), Refusal> {
    producer_of(new).map(drop)
}

fn producer_of(new: &NewBatch) -> Result<ProducerInfo, Refusal> {
    let is_valid = |batch: &ProducerInfo| {
        batch.producer <= ProducerId::MAX
            && batch.epoch <= PRODUCER_EPOCH_MAX
            && batch.record_count > 0
            && !new.checked.is_transactional
    };
    new.checked.producer.filter(is_valid).ok_or(NOT_IDEMPOTENT)
}

impl ProduceHandler<'_> {
    /// Acknowledges the batch with this header if it is in the log, and fences it if it is certainly not.
    #[inline(never)]
    pub(super) fn resolve(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
        is_old: bool,
    ) -> Result<(), NotAppended> {
        let batch = producer_of(new)?;
        let producers = self.lanes[lane].log().producers();
        match producers.look_up(&batch, new.produce.former, is_old, &new.sender) {
            DedupResult::Duplicate(known) => {
                self.acknowledge_duplicate(cx, lane, new, &known);
                Ok(())
            }
            DedupResult::New => self.fence(cx, lane, new),
            undecided => Err(sequences::refusal(undecided).into()),
        }
    }

    /// Whether the partition's next record gets this offset.
    #[inline(never)]
    pub(super) fn ends_at(&self, lane: LaneIndex, partition: PartitionId, offset: Offset) -> bool {
        let bounds = self.lanes[lane].log().partition(partition);
        bounds.is_some_and(|bounds| bounds.next_offset == offset)
            && !is_planted(Bug::MatchingOffsetRefused)
    }

    /// Ends the producer epoch of a batch that is not in the log.
    #[inline(never)]
    pub(super) fn fence(
        &mut self,
        cx: &mut Cx<'_>,
        lane: LaneIndex,
        new: &NewBatch,
    ) -> Result<(), NotAppended> {
        let batch = producer_of(new)?;
        let log = self.lanes[lane].log();
        if open_number(log, &batch, &new.sender).is_some() {
            return Err(OUTSIDE_TRANSACTION.into());
        }
        let end = log.partition(batch.partition).ok_or(UNKNOWN_PARTITION)?.next_offset;

        let (log, writer) = (self.lanes[lane].log_mut(), (batch.producer, &new.sender));
        sequences::require_producer_room(cx, log, writer, [batch.partition])?;
        self.announce_owner(cx, lane, &batch, &new.sender, false)?;
        let producer = ProducerEpoch { id: batch.producer, epoch: batch.epoch };
        let fence = TransactionEntry::Fence { partition: batch.partition, producer };
        let appended = self.lanes[lane].log_mut().append_transaction_entry(&mut cx.io(), &fence);
        let appended = appended.map_err(|error| self.on_append_error(lane, error))?;

        match new.checked.intent {
            Intent::AppendAt(_) => cx.counters.batches_offset_mismatch += 1,
            _ => cx.counters.batches_fenced += 1,
        }
        self.acknowledge_fence(cx, lane, new, &Appended { base_offset: end, ..appended });
        Ok(())
    }
}
