//! Fails each record at its deadline. An expired record that is still unsent is never sent.
//!
//! | The record's batch | The error is | The other records in the batch |
//! | --- | --- | --- |
//! | is waiting, or was definitely refused | definite | are copied into a new batch just before they are sent |
//! | is at least partly in the driver's buffer | definite, because the engine closes that link first | the same |
//! | was sent and has no reply yet | indefinite, until it is resolved | share its outcome if it is stored, and are otherwise copied: see `resolution.rs` |
//!
//! Records with different deadlines share a batch, because a batch for each deadline would end batching, and applying the
//! earliest deadline to all would fail records early.

use super::batch::{Batch, BatchState};
use super::deadlines::Due;
use super::produce::Producer;
use crate::Error;
use crate::engine::Effects;
use crate::engine::cluster::context::Context;

impl<T> Producer<T> {
    /// Returns the batch's connection if an expired record can still be withdrawn. That requires that the batch has
    /// been passed to the driver but not fully written, and that no earlier attempt can have been stored. The caller
    /// closes the link, so that the expired record is not sent.
    pub(crate) fn connection_with_unsent(&self, cx: &Context, at: usize, id: u64) -> Option<usize> {
        let queue = &self.queues[at];
        let batch = queue.get(id)?;
        let link = cx.connections[queue.connection].link.as_ref()?;

        let is_unsent = matches!(batch.state, BatchState::Sent { end } if end > link.sent);
        (is_unsent && !batch.outcome_unknown).then_some(queue.connection)
    }

    /// Fails the expired records of a batch. The batch's next deadline must have passed.
    pub(crate) fn expire_records(
        &mut self,
        cx: &mut Context,
        at: usize,
        id: u64,
        effects: &mut Effects<T>,
    ) {
        let Some(batch) = self.queues[at].get(id) else { return };
        let error = self.deadline_error(cx, at, batch);
        let is_resolvable = !error.is_definite() && batch.sequence.is_some();
        let is_last_deadline = batch.deadline <= cx.now;

        if is_resolvable && !batch.tokens.is_empty() {
            self.report_unknown(cx, at, id, cx.now, error, effects);
        } else if is_last_deadline {
            if let Some(batch) = self.queues[at].remove(id) {
                self.conclude(cx, at, batch, Err(error), effects);
            }
        } else if let Some(batch) = self.queues[at].get_mut(id) {
            // Only some records have expired. Leave the batch's body as it is for now, so that the body is rebuilt only
            // once even if more records expire later.
            let (mut expired, flush) = (self.pool.tokens(), batch.kind.flush);
            batch.expire(cx.now, &mut expired);
            self.deadlines.add(batch.next_deadline(), Due::Batch { batch: id, partition: at });
            self.fail(cx, at, expired, flush, error, effects);
        }
        self.reschedule_queue(cx, at);
    }

    /// The error for an expired record of this batch.
    fn deadline_error(&self, cx: &Context, at: usize, batch: &Batch<T>) -> Error {
        // The error blames the broker only if the partition has a leader, and the link to that leader has really
        // failed.
        let is_unreachable = cx.topics.partitions[at].leader().is_some() && {
            let connection = &cx.connections[self.queues[at].connection];
            !connection.is_open() && !connection.was_closed_for_deadline
        };
        // After a fence, a batch may still have the indefinite error of an attempt that is now known to have failed.
        let is_refusal =
            |error: &Error| error.is_definite() && !matches!(error, Error::Unreachable(_));

        match (&batch.state, &batch.refusal) {
            (BatchState::Sent { .. }, _) => Error::DeadlineExceeded { sent: true },
            _ if batch.outcome_unknown => Error::DeadlineExceeded { sent: true },
            (BatchState::Refused { error, .. }, _) if is_refusal(error) => error.clone(),
            (_, Some(refusal)) if is_refusal(refusal) => refusal.clone(),
            _ if is_unreachable => cx.unreachable(),
            _ => Error::DeadlineExceeded { sent: false },
        }
    }
}
