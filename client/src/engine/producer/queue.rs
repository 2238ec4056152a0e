//! Outgoing batches of one partition: sent batches awaiting a reply, closed batches waiting to be sent, and one open
//! batch that accepts new records. Preserves their order even when the broker refuses some.
//!
//! ```text
//!  in_flight                      waiting
//!  [sent][refused][sent] ◄─ window ─ [closed][closed][open] ◄─ produce
//! ```
//!
//!  - While `in_flight` contains a refused batch, no further batch is sent. Once all batches in flight have been
//!    refused, they return to the front of `waiting` and are sent again in order.
//!  - The broker uses the producer sequences to deduplicate batches and to keep their order.
//!  - A batch of level `none` is sent only when no earlier batch is awaiting a reply, because it could not be reordered
//!    later.

use std::collections::VecDeque;

use corelog_protocol::ids::{Offset, PartitionId};

use super::batch::{Batch, BatchState};
use super::sequencer::Sequencer;
use crate::Error;
use crate::engine::cluster::redirects::Redirects;
use crate::engine::cluster::topics::Partition;
use crate::engine::step::time::Monotonic;

#[derive(Debug)]
pub(crate) struct Queue<T> {
    /// Connection that the batches are sent on. It follows the partition's leader once nothing is in flight.
    pub connection: usize,
    pub waiting: VecDeque<Batch<T>>,
    pub in_flight: VecDeque<Batch<T>>,
    /// Whether the queue is in its connection's `ready` list.
    pub is_ready: bool,
    /// Earliest time of the next send, after a refusal.
    pub not_before: Monotonic,
    /// After a refusal, limits the window to one batch until a batch has been appended.
    pub one_at_a_time: bool,
    pub redirects: Redirects,
    /// Id of the last batch of level `none` that was sent on this connection, or 0 if there is no such batch. The
    /// broker may not have read that batch yet, so batches on another connection could overtake it. Reset when a later
    /// batch is acknowledged.
    pub unconfirmed: u64,
    /// Id of the last batch that was in flight on a silent connection, 0 if none. See [`Self::must_query`].
    pub query_through: u64,
    pub sequencer: Sequencer,
    /// The partition id at the latest conditional batch. The id changes if the topic is recreated.
    conditional_partition: Option<PartitionId>,
}

impl<T> Queue<T> {
    pub(crate) fn new(connection: usize) -> Self {
        Self {
            connection,
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            is_ready: false,
            not_before: Monotonic(0),
            one_at_a_time: false,
            redirects: Redirects::default(),
            unconfirmed: 0,
            query_through: 0,
            sequencer: Sequencer::new(),
            conditional_partition: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// True if a batch is in flight, and the next batch is neither ready to be sent nor delayed after a refusal.
    pub(crate) fn is_waiting_for_answer(&self, now: Monotonic) -> bool {
        !self.in_flight.is_empty() && !self.is_ready && self.not_before <= now
    }

    /// Id of the oldest unfinished batch.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.in_flight.front().or(self.waiting.front()).map(|batch| batch.id)
    }

    /// Returns an unfinished batch. Both lists are sorted by id.
    pub(crate) fn get(&self, id: u64) -> Option<&Batch<T>> {
        let lists = [&self.in_flight, &self.waiting];
        lists.into_iter().find_map(|list| list.get(index_in(list, id)?))
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Batch<T>> {
        let lists = [&mut self.in_flight, &mut self.waiting];
        lists.into_iter().find_map(|list| list.get_mut(index_in(list, id)?))
    }

    /// Removes and returns an unfinished batch.
    pub(crate) fn remove(&mut self, id: u64) -> Option<Batch<T>> {
        self.take(id).or_else(|| self.waiting.remove(index_in(&self.waiting, id)?))
    }

    /// Whether the next batch may be sent, as far as this partition is concerned. The connection has its own window.
    pub(crate) fn may_send(&self, partition: &Partition, now: Monotonic, window: usize) -> bool {
        let Some(next) = self.waiting.front() else { return false };
        self.is_due(next, now)
            && self.has_route(partition)
            && self.has_room_in_window(window)
            && !self.awaits_retry(now)
            && self.keeps_order(next)
    }

    /// Whether the next batch has finished lingering and accumulating records, or another batch is waiting behind it.
    fn is_due(&self, next: &Batch<T>, now: Monotonic) -> bool {
        let is_behind = !self.in_flight.is_empty();
        next.is_due(now, is_behind) || self.waiting.len() > 1
    }

    /// Whether the partition has a leader, and the queue's connection is the right one for the next batch.
    fn has_route(&self, partition: &Partition) -> bool {
        partition.leader().is_some()
            && (!self.is_moving(partition) || self.needs_confirmation(partition))
    }

    fn has_room_in_window(&self, window: usize) -> bool {
        let window = if self.one_at_a_time { 1 } else { window };
        self.in_flight.len() < window
    }

    /// Whether the backoff after a refusal is still running, or batches in flight must return to `waiting` first.
    fn awaits_retry(&self, now: Monotonic) -> bool {
        now < self.not_before
            || self.has_refused()
            || self.in_flight.iter().any(|batch| !self.is_current(batch))
    }

    /// Whether sending the batch now preserves ordering. No earlier unacknowledged batch may end up after this batch in
    /// the log. In addition, the broker remembers only a few batches for deduplication, and this batch must not
    /// displace the oldest unacknowledged one.
    fn keeps_order(&self, batch: &Batch<T>) -> bool {
        if !self.must_query(batch) && self.in_flight.iter().any(|it| self.must_query(it)) {
            return false;
        }
        // A fence makes the broker forget the earlier batches, so they must have their replies first.
        if batch.may_be_fenced() && !self.in_flight.is_empty() {
            return false;
        }
        let mut unanswered = self.in_flight.iter().filter(|it| it.kind.level.is_acknowledged());
        if !batch.kind.level.is_acknowledged() {
            return unanswered.next().is_none();
        }
        // Acknowledged batches are removed from `in_flight`, but still take up a slot in the broker's state for this
        // producer.
        let oldest = unanswered.find_map(|it| it.sequence);
        batch.sequence.is_some() || oldest.is_none_or(|it| self.sequencer.has_room_after(it))
    }

    /// Whether the client must first ask if the broker already has the batch, instead of resending the records right
    /// away.
    pub(crate) fn must_query(&self, batch: &Batch<T>) -> bool {
        batch.id <= self.query_through && batch.outcome_unknown
    }

    /// Starts a new producer epoch. Batches that were already sent remember their sequence from the previous epoch.
    pub(crate) fn begin_epoch(&mut self) {
        for batch in self.in_flight.iter_mut().chain(&mut self.waiting) {
            self.sequencer.remember_epoch(batch);
        }
        self.sequencer.begin_epoch();
    }

    /// Called before each attempt. True if the batch expects an offset of an earlier topic with the same name, which the
    /// new topic could reach too. A writer that expects offset 0 relies on no history, unless it may be stored already.
    pub(crate) fn expects_deleted_topic(
        &mut self,
        batch: &Batch<T>,
        partition: PartitionId,
    ) -> bool {
        let Some(expected) = batch.kind.expected_offset else { return false };
        let previous = self.conditional_partition.replace(partition);
        let is_recreated = batch.sent_to != partition || previous.is_some_and(|id| id != partition);
        is_recreated && (expected > Offset(0) || batch.outcome_unknown)
    }

    /// Called when the leader has fenced the oldest batch. Neither it nor any later batch is stored, and no attempt so
    /// far can still be appended.
    pub(crate) fn on_fenced(&mut self) {
        for batch in self.in_flight.iter_mut().chain(&mut self.waiting) {
            batch.outcome_unknown = false;
        }
        if self.in_flight.front().is_some_and(|fenced| self.is_current(fenced)) {
            self.begin_epoch();
        }
        if self.in_flight.len() == 1 {
            self.sequencer.rotate_id_if_epochs_low();
        }
    }

    /// Whether the batch's sequence is either unset or from the current epoch. Batches from an earlier epoch must
    /// return to `waiting` first.
    fn is_current(&self, batch: &Batch<T>) -> bool {
        batch.sequence.is_none_or(|it| self.sequencer.is_current(it.current))
    }

    /// Whether an earlier batch of the current epoch is still awaiting its reply or a resend.
    pub(crate) fn has_earlier(&self, id: u64) -> bool {
        let mut earlier = self.in_flight.iter().take_while(|batch| batch.id != id);
        earlier.any(|batch| batch.sequence.is_some() && self.is_current(batch))
    }

    /// Whether the partition has a leader on another connection, to which the queue has not moved yet.
    pub(crate) fn is_moving(&self, partition: &Partition) -> bool {
        self.connection != partition.connection
    }

    /// Whether the next batch must request an acknowledgment, whatever its level. The queue moves to another connection
    /// only after the broker has confirmed all batches of level `none` on the old one.
    pub(crate) fn needs_confirmation(&self, partition: &Partition) -> bool {
        self.is_moving(partition) && self.unconfirmed > 0 && self.in_flight.is_empty()
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.in_flight.iter().any(Batch::is_refused)
    }

    /// Removes and returns a batch in flight.
    pub(crate) fn take(&mut self, id: u64) -> Option<Batch<T>> {
        // Replies usually arrive in order, so the batch is usually first in the list.
        let at = self.in_flight.iter().position(|batch| batch.id == id)?;
        self.in_flight.remove(at)
    }

    /// Marks a refused batch for a retry.
    pub(crate) fn on_refused(&mut self, id: u64, error: Error, retry_nanos: u64) {
        if let Some(batch) = self.in_flight.iter_mut().find(|batch| batch.id == id) {
            batch.state = BatchState::Refused { error, retry_nanos };
        }
    }

    /// Returns all batches in flight to `waiting`, in order, if all of them were refused. Call this after each change
    /// to `in_flight`.
    pub(crate) fn requeue_refused(&mut self, now: Monotonic) {
        if !self.in_flight.iter().all(Batch::is_refused) {
            return;
        }
        while let Some(mut batch) = self.in_flight.pop_back() {
            let state = std::mem::replace(&mut batch.state, BatchState::Waiting);
            if let BatchState::Refused { error, retry_nanos } = state {
                self.not_before = self.not_before.max(now.after(retry_nanos));
                self.one_at_a_time |= retry_nanos > 0;
                batch.refusal = Some(error);
            }
            self.waiting.push_front(batch);
        }
    }
}

fn index_in<T>(list: &VecDeque<Batch<T>>, id: u64) -> Option<usize> {
    list.binary_search_by_key(&id, |batch| batch.id).ok()
}
