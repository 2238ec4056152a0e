//! Outcomes of sent batches: acknowledged, refused, connection lost. Each record ends in exactly one
//! effect, `Delivered` or `Failed`.

use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::produce::ProduceAck;

use super::batch::{Batch, BatchState};
use super::produce::Producer;
use super::resolution::may_repeat_fence;
use crate::engine::cluster::context::{Context, RETRY_NANOS};
use crate::engine::cluster::redirects::means_stale_metadata;
use crate::engine::connection::request_table::ProduceRequest;
use crate::engine::step::time::Monotonic;
use crate::engine::{Delivered, Effect, Effects, Failed};
use crate::{Durability, Error, Leader, Refusal, Report, Resolution};

/// An acknowledgment, and the connection on which it arrived.
#[derive(Clone, Copy)]
pub(crate) struct Acked<'a> {
    pub ack: &'a ProduceAck,
    pub connection: usize,
}

impl<T> Producer<T> {
    /// Whether an acknowledgment matches its batch: the right partition and record count, and at least the requested
    /// level.
    pub(crate) fn is_ack_valid(&self, request: &ProduceRequest, ack: &ProduceAck) -> bool {
        let in_flight = &self.queues[request.partition].in_flight;
        let Some(batch) = in_flight.iter().find(|batch| batch.id == request.batch) else {
            return true;
        };
        let expected_offset = batch.kind.expected_offset;
        if ack.is_fenced() {
            let may_be_fenced = request.is_fence || expected_offset.is_some();
            return may_be_fenced
                && ack.partition == request.id
                && ack.level == Durability::QuorumDurable;
        }
        if expected_offset.is_some_and(|expected| expected != ack.base_offset) {
            return false;
        }

        let level = batch.kind.level;
        let level_reached = (!level.is_durable() || ack.level.is_durable())
            && (!level.is_quorum() || ack.level.is_quorum());
        ack.partition == request.id && ack.record_count == batch.record_count && level_reached
    }

    pub(crate) fn on_ack(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        ack: Acked<'_>,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        if id > queue.unconfirmed {
            queue.unconfirmed = 0;
        }
        queue.redirects.count = 0;
        queue.one_at_a_time = false;
        if ack.ack.is_fenced() {
            self.on_fenced(cx, at, id, ack.ack.base_offset, effects);
        } else if let Some(batch) = queue.take(id) {
            self.conclude(cx, at, batch, Ok(Some(ack)), effects);
        }
        self.reschedule_queue(cx, at);
    }

    /// Called when a batch of level `none` has been fully written to the socket, which completes the batch.
    pub(crate) fn on_written(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        queue.one_at_a_time = false;
        if let Some(batch) = queue.take(id) {
            self.conclude(cx, at, batch, Ok(None), effects);
        }
        self.reschedule_queue(cx, at);
    }

    pub(crate) fn on_refused(
        &mut self,
        cx: &mut Context,
        request: &ProduceRequest,
        refusal: Refusal,
        effects: &mut Effects<T>,
    ) {
        let ProduceRequest { partition: at, batch: id, .. } = *request;
        let has_peers = cx.cluster.is_known();
        let queue = &mut self.queues[at];
        let Some(batch) = queue.in_flight.iter().find(|batch| batch.id == id) else { return };
        let code = refusal.code;
        // The refusing broker's own metadata may be out of date, so the client relies only on the refresh that is
        // requested below.
        let is_stale = means_stale_metadata(code, has_peers);
        if request.is_fence && !is_stale && !may_repeat_fence(code) {
            return self.on_fence_refused(cx, at, id, refusal, effects);
        }
        // The batch may have been appended, on this leader or its successor. The next leader recognizes the batch by
        // its producer sequence, so sending it again is safe.
        let is_outcome_unknown = batch.sequence.is_some()
            && matches!(code, ErrorCode::OutcomeUnknown | ErrorCode::StorageFailed);
        let is_gap = matches!(
            code,
            ErrorCode::OutOfOrder | ErrorCode::UnknownProducer | ErrorCode::ProducerFenced
        );
        if is_gap && batch.sequence.is_some() {
            return self.on_out_of_sequence(cx, at, id, refusal, effects);
        }
        if matches!(
            code,
            ErrorCode::KeyRequired | ErrorCode::BatchTooLarge | ErrorCode::InvalidTimestamp
        ) && batch.record_count > 1
            && !batch.outcome_unknown
        {
            // `send_batch` splits the batch once the batches after it have been refused too.
            queue.on_refused(id, Error::Refused(refusal), 0);
            return self.reschedule_queue(cx, at);
        }
        if code == ErrorCode::BatchMissing && batch.outcome_unknown {
            // Sequences have no gaps, so all later batches are missing too.
            queue.query_through = queue.query_through.min(id - 1);
            self.lose_answer(cx, at, id, effects);
            // Store the refusal in the batch, so that `send_batch` knows that the broker does not have the batch.
            self.queues[at].on_refused(id, Error::Refused(refusal), 0);
            return self.reschedule_queue(cx, at);
        }
        let may_have_new_leader = is_stale || is_outcome_unknown;
        // Batches refused together count as one refusal.
        let redirects = queue.redirects.count;
        if may_have_new_leader && !queue.has_refused() {
            queue.redirects.add();
        }
        if code == ErrorCode::NotLeader && redirects > 0 {
            cx.switch_metadata_broker();
        }
        if matches!(code, ErrorCode::NotLeader | ErrorCode::Moved) && id > queue.unconfirmed {
            // The broker has read this batch, so it has read all earlier ones on the connection.
            queue.unconfirmed = 0;
        }
        let hint = cx.hint_nanos(&refusal);
        let retry_nanos = match may_have_new_leader {
            true if has_peers => hint.max(cx.redirect_nanos(redirects)),
            _ if hint > 0 => hint,
            _ => RETRY_NANOS,
        };
        let Some(batch) = queue.in_flight.iter_mut().find(|batch| batch.id == id) else { return };
        // This client builds only valid frames, so `Malformed` means that the frame was damaged in transit.
        let is_damaged_in_transit = code == ErrorCode::Malformed;
        let is_retriable = is_outcome_unknown
            || code.is_definite() && (code.may_retry() || is_stale || is_damaged_in_transit);
        let is_in_time = cx.now.after(retry_nanos) < batch.deadline;
        let may_retry = request.is_fence || is_retriable && is_in_time;
        if may_retry {
            batch.outcome_unknown |= is_outcome_unknown;
        }
        if may_have_new_leader {
            tracing::debug!(partition = request.id.0, %code, "the broker does not lead the \
                partition: refreshing metadata");
            cx.describe_topic(cx.topics.partitions[at].topic);
        }
        if may_retry {
            queue.on_refused(id, Error::Refused(refusal), retry_nanos);
        } else {
            let topic = &cx.topics[cx.topics.partitions[at].topic].name;
            let error = cx.refused(refusal, Operation::Write, topic);
            self.fail_batch(cx, at, id, error, effects);
        }
        self.reschedule_queue(cx, at);
    }

    /// Handles a refused producer sequence: an earlier batch is missing, the epoch is fenced, or the broker has
    /// forgotten this producer. The batch was not appended under this sequence.
    fn on_out_of_sequence(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        refusal: Refusal,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        let is_fenced = refusal.code == ErrorCode::ProducerFenced;
        let waits_for_earlier = !is_fenced && queue.has_earlier(id);
        let Some(batch) = queue.in_flight.iter_mut().find(|batch| batch.id == id) else { return };
        let Some(sequence) = batch.sequence.map(|it| it.current) else { return };
        // A batch with sequence 0 starts a new epoch, so no earlier batch can be missing. The refusal must therefore
        // mean that the leader could not check the earlier epoch's sequence that the retry carried.
        let is_unjudged = refusal.code == ErrorCode::UnknownProducer
            && sequence.sequence == 0
            && batch.earlier.named().is_some();
        let names_another = is_unjudged && batch.earlier.try_next();
        let is_final = batch.outcome_unknown && (is_fenced || is_unjudged && !names_another);
        if queue.sequencer.is_current(sequence) && !waits_for_earlier && !names_another {
            queue.begin_epoch();
            cx.counters.producer_epochs += 1;
        }
        if is_final && !waits_for_earlier {
            self.fail_batch(cx, at, id, Error::Refused(refusal), effects);
        } else {
            queue.on_refused(id, Error::Refused(refusal), 0);
        }
        self.reschedule_queue(cx, at);
    }

    /// Updates one partition's batches after a link was lost. `sent` is the number of stream bytes that had been
    /// written to the socket.
    pub(crate) fn on_link_lost(
        &mut self,
        cx: &mut Context,
        at: usize,
        sent: u64,
        effects: &mut Effects<T>,
    ) {
        let mut lost = Vec::new();
        for batch in &mut self.queues[at].in_flight {
            match batch.state {
                // The batch was not sent completely, so the broker cannot have appended it.
                BatchState::Sent { end } if end > sent => {
                    batch.state = BatchState::Refused { error: cx.unreachable(), retry_nanos: 0 };
                }
                BatchState::Sent { .. } => lost.push(batch.id),
                BatchState::Refused { .. } | BatchState::Waiting => {}
            }
        }
        for id in lost {
            self.lose_answer(cx, at, id, effects);
        }
        self.reschedule_queue(cx, at);
    }

    /// Called when the reply to a batch was invalid, which leaves its outcome unknown.
    pub(crate) fn on_invalid_ack(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        effects: &mut Effects<T>,
    ) {
        self.lose_answer(cx, at, id, effects);
        self.reschedule_queue(cx, at);
    }

    /// Resends a batch whose reply was lost. If the first attempt was appended, the broker deduplicates the batch. A
    /// batch without a sequence fails instead.
    fn lose_answer(&mut self, cx: &mut Context, at: usize, id: u64, effects: &mut Effects<T>) {
        let queue = &mut self.queues[at];
        let Some(batch) = queue.in_flight.iter_mut().find(|batch| batch.id == id) else { return };
        if batch.sequence.is_some() {
            batch.outcome_unknown = true;
            queue.on_refused(id, Error::ConnectionLost, 0);
        } else {
            self.fail_batch(cx, at, id, Error::ConnectionLost, effects);
        }
    }

    pub(super) fn reschedule_queue(&mut self, cx: &mut Context, at: usize) {
        self.queues[at].requeue_refused(cx.now);
        self.wake_queue(cx, at);
    }

    /// Fails all records of a batch in the queue. If the batch may have been stored, it stays until that is resolved.
    pub(super) fn fail_batch(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let queue = &mut self.queues[at];
        let Some(batch) = queue.get_mut(id) else { return };
        batch.outcome_unknown |= !error.is_definite();
        if batch.outcome_unknown && batch.sequence.is_some() {
            let error = cx.with_doubt(error);
            queue.on_refused(id, error.clone(), 0);
            self.report_unknown(cx, at, id, Monotonic(u64::MAX), error, effects);
        } else if let Some(batch) = queue.remove(id) {
            self.conclude(cx, at, batch, Err(error), effects);
        }
    }

    /// Reports the outcome of a batch that has been removed from its queue. `Ok(None)` means that a batch of level
    /// `none` was sent.
    pub(crate) fn conclude(
        &mut self,
        cx: &mut Context,
        at: usize,
        batch: Batch<T>,
        outcome: Result<Option<Acked<'_>>, Error>,
        effects: &mut Effects<T>,
    ) {
        self.memory_used -= batch.bytes;
        match outcome {
            Ok(acked) => self.deliver(cx, at, batch, acked, effects),
            Err(error) => self.abandon(cx, at, batch, error, effects),
        }
    }

    fn abandon(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let is_in_doubt = batch.outcome_unknown || !error.is_definite();
        let resolution = |_: &Context| match is_in_doubt {
            true => Resolution::Indeterminate(error.clone()),
            false => Resolution::NeverStored,
        };
        batch.resolve(cx, resolution, effects);

        self.pool.return_body(batch.body);
        if !batch.tokens.is_empty() {
            let error = if is_in_doubt { cx.with_doubt(error) } else { error };
            self.fail(cx, at, batch.tokens, batch.kind.flush, error, effects);
        }
    }

    fn deliver(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        acked: Option<Acked<'_>>,
        effects: &mut Effects<T>,
    ) {
        let ack = acked.map(|acked| acked.ack);
        let leader = acked.map(|acked| {
            let connection = &cx.connections[acked.connection];
            Leader { broker: connection.broker, shard: connection.shard }
        });
        let (partition, level) = (cx.topics.partitions[at], batch.kind.level);
        let delivered = |cx: &Context, position: u32, tokens| Delivered {
            topic: Arc::clone(&cx.topics[partition.topic].name),
            partition: partition.number,
            base_offset: ack.map(|ack| ack.base_offset.advance(position.into())),
            level: ack.map_or(level, |ack| ack.level),
            append_time_ms: ack.map_or(0, |ack| ack.append_time),
            leader,
            stages: ack.and_then(|ack| ack.stages),
            tokens,
        };
        let stored =
            |cx: &Context| Resolution::Stored(Report::of_first(&delivered(cx, 0, Vec::new())));
        batch.resolve(cx, stored, effects);

        let Batch { mut tokens, kind, accepted_at, record_deadlines, record_count, body, .. } =
            batch;
        self.pool.return_body(body);
        let records = tokens.len() as u64;
        if records == 0 {
            return;
        }
        self.note_latency(cx, records, accepted_at);
        cx.counters.records_delivered += records;

        if records == u64::from(record_count) {
            effects.push(Effect::Delivered(delivered(cx, 0, tokens)));
        } else {
            // Records that expired in flight were stored too, but have already been reported as failed. They leave
            // holes among the offsets of the remaining records, so report each run of consecutive records separately.
            let mut rest = tokens.drain(..);
            for (position, count) in record_deadlines.runs() {
                let run = rest.by_ref().take(count).collect();
                effects.push(Effect::Delivered(delivered(cx, position, run)));
            }
        }
        self.pool.return_deadlines(record_deadlines);
        self.on_records_done(kind.flush, records, effects);
    }

    /// Reports failed records of a partition. `flush` is the flush that waits for them.
    pub(crate) fn fail(
        &mut self,
        cx: &mut Context,
        at: usize,
        tokens: Vec<T>,
        flush: u64,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        let failed = cx.failed(at, tokens, error);
        self.report_failure(cx, failed, flush, effects);
    }

    pub(super) fn report_failure(
        &mut self,
        cx: &mut Context,
        failed: Failed<T>,
        flush: u64,
        effects: &mut Effects<T>,
    ) {
        let records = failed.tokens.len() as u64;
        cx.counters.records_failed += records;
        if !failed.error.is_definite() {
            cx.counters.records_unknown += records;
            cx.counters.records_indeterminate +=
                if failed.unresolved.is_none() { records } else { 0 };
        }
        effects.push(Effect::Failed(failed));
        self.on_records_done(flush, records, effects);
    }

    /// Fails all waiting batches of a partition with this error.
    pub(crate) fn fail_waiting(
        &mut self,
        cx: &mut Context,
        at: usize,
        error: &Error,
        effects: &mut Effects<T>,
    ) {
        while let Some(batch) = self.queues[at].waiting.pop_front() {
            self.conclude(cx, at, batch, Err(error.clone()), effects);
        }
    }

    /// Fails all records when the client is closed. The connections are gone, so no batch is in flight.
    pub(crate) fn fail_all(&mut self, cx: &mut Context, error: &Error, effects: &mut Effects<T>) {
        for at in 0..self.queues.len() {
            self.fail_waiting(cx, at, error, effects);
        }
        for topic in self.pending.keys().copied().collect::<Vec<_>>() {
            self.fail_pending(cx, topic, error, effects);
        }
    }
}

impl Context {
    /// The failure of some records of a partition, with an error that means something to the application.
    pub(super) fn failed<T>(&self, at: usize, tokens: Vec<T>, error: Error) -> Failed<T> {
        use ErrorCode::{
            BatchMissing, DeadlineExceeded, Expired, Moved, NotLeader, OutOfOrder, OutcomeUnknown,
            ProducerFenced, UnknownProducer,
        };

        // These refusals are routine steps of a retry, and surface only because the time ran out.
        let error = self.with_cause(error);
        let error = match error.code() {
            Some(
                BatchMissing | DeadlineExceeded | Expired | Moved | NotLeader | OutOfOrder
                | OutcomeUnknown | ProducerFenced | UnknownProducer,
            ) => Error::DeadlineExceeded { sent: !error.is_definite() },
            _ => error,
        };

        let partition = &self.topics.partitions[at];
        let topic = Arc::clone(&self.topics[partition.topic].name);
        Failed { topic, partition: Some(partition.number), error, tokens, unresolved: None }
    }

    /// Makes an error indefinite. Whatever the last attempt's error is, an earlier attempt that got no reply may have
    /// been appended.
    fn with_doubt(&self, error: Error) -> Error {
        match self.with_cause(error) {
            error if !error.is_definite() => error,
            Error::QuorumLost { tried, .. } => Error::QuorumLost { sent: true, tried },
            Error::Refused(refusal) if refusal.code == ErrorCode::UnknownProducer => {
                Error::ProducerForgotten(refusal.message)
            }
            _ => Error::ConnectionLost,
        }
    }
}
