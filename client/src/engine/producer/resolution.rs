//! Finds out what became of records that were reported with an unknown outcome.
//!
//! Their batch keeps its place in the queue, but its records are not sent again. Its next attempt is a fence request
//! with only the header: the leader either acknowledges the batch, or commits a fence that keeps it from ever being
//! stored. Because the batch also keeps its place in the window of five, later batches cannot make the leader forget it.
//!
//! A fence ends the producer epoch, which settles all later batches too. Records whose deadline has not passed yet are
//! then sent again in the next epoch, in their original order. If the leader refuses the fence, a record whose outcome stays
//! indeterminate can be sent again as part of a batch with such records.

use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BATCH_HEADER_BYTES;
use corelog_protocol::ids::Offset;
use corelog_protocol::produce::Intent;

use super::batch::{Batch, Body};
use super::deadlines::Due;
use super::produce::{BATCH_OVERHEAD_BYTES, Producer};
use crate::engine::cluster::context::Context;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{Effect, Effects, Failed, Unresolved};
use crate::{Error, Refusal, Resolution};

/// How long the client keeps trying to resolve a batch. Brokers forget a producer after a day.
const RESOLVE_NANOS_MAX: u64 = 24 * 3_600_000 * MILLIS;
/// From this age of a batch on, a leader that does not know its producer cannot conclude that the batch never arrived.
/// It is half a day, because a jump of the broker's clock can take up to the other half.
const OLD_MS: u64 = 12 * 3_600_000;
/// How long a leader may take to commit a fence, before the client asks again.
pub(super) const FENCE_TIMEOUT_MS: u32 = 3_000;

/// Whether a fence request that was refused with this code may succeed later.
pub(super) fn may_repeat_fence(code: ErrorCode) -> bool {
    use ErrorCode::{DeadlineExceeded, Expired, Malformed, OutcomeUnknown, StorageFailed};
    code.may_retry()
        || matches!(code, DeadlineExceeded | Expired | Malformed | OutcomeUnknown | StorageFailed)
}

impl<T> Batch<T> {
    /// Reports the final outcome of the batch's unresolved records, if it has any.
    pub(super) fn resolve(
        &mut self,
        cx: &mut Context,
        resolution: impl FnOnce(&Context) -> Resolution,
        effects: &mut Effects<T>,
    ) {
        let count = u64::from(std::mem::take(&mut self.unresolved_count));
        if count == 0 {
            return;
        }
        let resolution = resolution(cx);
        let counters = &mut cx.counters;
        *match &resolution {
            Resolution::Stored(_) => &mut counters.records_resolved_stored,
            Resolution::NeverStored => &mut counters.records_resolved_never_stored,
            Resolution::Indeterminate(_) => &mut counters.records_indeterminate,
        } += count;
        effects.push(Effect::OutcomeResolved { batch: self.id, resolution });
    }
}

impl<T> Producer<T> {
    /// Fails the batch's records with a deadline up to `time`, with an indefinite error. The batch stays in its queue
    /// until their outcome is resolved.
    pub(super) fn report_unknown(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        time: Monotonic,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let Some(batch) = self.queues[at].get_mut(id).filter(|batch| !batch.tokens.is_empty())
        else {
            return;
        };
        let unresolved = Unresolved { batch: id, positions: batch.positions_due_by(time) };
        let mut tokens = self.pool.tokens();
        batch.expire(time, &mut tokens);
        batch.unresolved_count += tokens.len() as u32;

        // Without records to deliver, only the header is needed, so give the memory back to the application.
        if batch.tokens.is_empty() {
            batch.deadline = cx.now.after(RESOLVE_NANOS_MAX);
            if let Body::Built(bytes) = &batch.body {
                batch.body = Body::Built(Arc::new(bytes[..BATCH_HEADER_BYTES].to_vec()));
                self.memory_used -= batch.bytes - BATCH_OVERHEAD_BYTES;
                batch.bytes = BATCH_OVERHEAD_BYTES;
            }
        }
        self.deadlines.add(batch.next_deadline(), Due::Batch { batch: id, partition: at });

        let flush = batch.kind.flush;
        let failed = Failed { unresolved: Some(unresolved), ..cx.failed(at, tokens, error) };
        self.report_failure(cx, failed, flush, effects);
    }

    /// Called before each attempt of a batch with unresolved records. Resolves them if that needs no fence request.
    pub(super) fn resolve_before_attempt(
        cx: &mut Context,
        at: usize,
        batch: &mut Batch<T>,
        effects: &mut Effects<T>,
    ) {
        let partition = cx.topics.partitions[at];
        if !batch.outcome_unknown {
            batch.resolve(cx, |_| Resolution::NeverStored, effects);
        } else if batch.sent_to != partition.id {
            // The new topic cannot tell what the deleted one has stored.
            let name = Arc::clone(&cx.topics[partition.topic].name);
            batch.resolve(cx, |_| Resolution::Indeterminate(Error::TopicRecreated(name)), effects);
        }
    }

    pub(super) fn fence_intent(&self, cx: &Context, batch: &Batch<T>) -> Intent {
        let wall_ms = self.wall.0.saturating_sub(batch.accepted_wall.0).max(0).cast_unsigned();
        Intent::Fence { is_old: wall_ms.max(cx.now.since(batch.accepted_at) / MILLIS) > OLD_MS }
    }

    /// Called when the leader has committed a fence instead of the oldest batch. `end` is the partition's end offset.
    pub(super) fn on_fenced(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        end: Offset,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        let Some(expected) = queue.get(id).map(|batch| batch.kind.expected_offset) else { return };
        queue.on_fenced();
        cx.counters.producer_epochs += 1;

        // An ordinary batch goes back to the front of the queue, where its expired records are resolved and removed.
        let Some(expected) = expected else {
            return queue.on_refused(id, Error::DeadlineExceeded { sent: false }, 0);
        };
        let partition = &cx.topics.partitions[at];
        let (topic, partition) = (Arc::clone(&cx.topics[partition.topic].name), partition.number);
        let error = Error::OffsetMismatch { topic, partition, expected, end };
        self.fail_batch(cx, at, id, error, effects);
    }

    /// Called when the leader cannot tell whether it has stored a batch, or cannot fence it.
    pub(super) fn on_fence_refused(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        refusal: Refusal,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        let Some(batch) = queue.get_mut(id) else { return };

        // The leader can check only one of the sequences that the batch has had.
        let is_unknown_producer = refusal.code == ErrorCode::UnknownProducer;
        if !(is_unknown_producer && batch.earlier.try_next()) {
            let error = match is_unknown_producer {
                true => Error::ProducerForgotten(refusal.message),
                false => Error::Refused(refusal),
            };
            tracing::warn!(%error, "cannot find out whether some records were stored");
            batch.resolve(cx, |_| Resolution::Indeterminate(error), effects);
        }
        // Any records that have no result yet are retried as usual. That sends the indeterminate ones too, because the
        // leader deduplicates only identical batches.
        queue.on_refused(id, Error::ConnectionLost, 0);
        self.reschedule_queue(cx, at);
    }
}
