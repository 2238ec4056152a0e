//! Timers for linger, delivery deadlines, retries and reply timeouts.

use crate::engine::cluster::context::Retry;
use crate::engine::producer::deadlines::Due;
use crate::engine::producer::objective::Objective;
use crate::engine::producer::produce::Producer;
use crate::engine::step::time::Monotonic;
use crate::engine::{Context, Effects, Engine, Now};

impl<T> Engine<T> {
    /// Time at which to report [`Event::Timer`](crate::engine::Event::Timer), unless another event comes first. May be
    /// earlier than necessary. If the time has already passed, report the event immediately.
    #[must_use]
    pub fn next_wake(&self) -> Option<Monotonic> {
        if self.is_closed {
            return None;
        }
        [
            self.producer.next_wake(),
            self.context.retries.first().map(|&(at, _)| at),
            self.context.next_wake_of_connections(),
            self.context.requests.next_deadline(),
            self.context.addresses.next_wake(),
            self.consumers.next_outage_check(&self.context),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(crate) fn on_timer(&mut self, effects: &mut Effects<T>) {
        let Self { context: cx, producer, consumers, .. } = self;
        producer.end_lingers(cx);
        while let Some(&(at, retry)) = cx.retries.first()
            && at <= cx.now
        {
            cx.retries.remove(&(at, retry));
            match retry {
                Retry::Partition(partition) => producer.wake_queue(cx, partition),
                Retry::Topic(topic) => cx.on_topic_retry(topic),
                Retry::Assignment(assignment) => consumers.resume(cx, assignment, effects),
                Retry::Request(request) => cx.on_request_retry(request, effects),
                Retry::Member(member) => cx.requests.for_members.push_back((member, None)),
                Retry::Subscribers(topic) => consumers.look_for_partitions(cx, topic),
                Retry::Fetches(_) => {}
            }
        }
        self.on_deadlines(effects);
        self.context.expire_requests(effects);
        self.consumers.report_outages(&self.context, effects);
        self.check_links(effects);
        self.context.addresses.resolve_if_due(self.context.now, effects);
    }

    /// Fails the records whose deadline has passed. A driver calls this, and carries out the effects, before it resumes
    /// writing to a socket that was full. Otherwise, a late timer would let an expired record be sent.
    pub fn expire_records(&mut self, now: Now, effects: &mut Effects<T>) {
        self.context.now = now.monotonic;
        self.on_deadlines(effects);
        self.pump_all(effects);
    }

    fn on_deadlines(&mut self, effects: &mut Effects<T>) {
        while let Some((_, due)) =
            self.producer.next_deadline().filter(|&(at, _)| at <= self.context.now)
        {
            self.producer.deadlines.remove_first();
            match due {
                Due::Batch { partition, batch } => {
                    // If the batch has not been fully written yet, close the link so that the expired record is never
                    // stored: the broker discards an incomplete frame. The link's other batches are resent, and the
                    // broker deduplicates them.
                    if let Some(connection) =
                        self.producer.connection_with_unsent(&self.context, partition, batch)
                    {
                        self.close_link(connection, effects);
                        self.context.connections[connection].was_closed_for_deadline = true;
                    }
                    self.producer.expire_records(&mut self.context, partition, batch, effects);
                }
                Due::Pending { topic, number } => {
                    self.producer.expire_pending(&mut self.context, topic, number, effects)
                }
            }
        }
    }
}

impl<T> Producer<T> {
    fn next_wake(&self) -> Option<Monotonic> {
        [
            self.lingering.front().map(|&(at, ..)| at),
            self.deadlines.first().map(|(at, _)| at),
            self.objective.as_ref().and_then(Objective::due),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Releases the batches whose linger has ended.
    fn end_lingers(&mut self, cx: &mut Context) {
        while let Some(&(at, partition, batch)) = self.lingering.front() {
            let is_gone = self.queues[partition].oldest().is_none_or(|oldest| oldest > batch);
            if at > cx.now && !is_gone {
                break;
            }
            self.lingering.pop_front();
            if !is_gone {
                self.wake_queue(cx, partition);
            }
        }
    }

    /// Next deadline that still has unfinished records. Drops any obsolete deadlines that precede it.
    fn next_deadline(&mut self) -> Option<(Monotonic, Due)> {
        while let Some((at, due)) = self.deadlines.first() {
            if !self.is_obsolete(at, due) {
                return Some((at, due));
            }
            self.deadlines.remove_first();
        }
        None
    }

    /// Whether this entry is obsolete, because its records are finished or their batch now has another entry.
    fn is_obsolete(&self, at: Monotonic, due: Due) -> bool {
        match due {
            Due::Batch { batch, partition } => {
                self.queues[partition].get(batch).is_none_or(|batch| batch.next_deadline() != at)
            }
            Due::Pending { topic, number } => {
                self.pending.get(&topic).is_none_or(|records| !records.contains_key(&number))
            }
        }
    }

    /// Drops obsolete deadlines, and up to two obsolete linger entries at the front. Each batch adds at most one linger
    /// entry, so removing two entries keeps the linger list short.
    pub(crate) fn prune_timers(&mut self) {
        if self.deadlines.needs_pruning() {
            let mut deadlines = std::mem::take(&mut self.deadlines);
            deadlines.prune(|at, due| self.is_obsolete(at, due));
            self.deadlines = deadlines;
        }
        for _ in 0..2 {
            if let Some(&(_, partition, batch)) = self.lingering.front()
                && self.queues[partition].oldest().is_none_or(|oldest| oldest > batch)
            {
                self.lingering.pop_front();
            }
        }
    }
}
