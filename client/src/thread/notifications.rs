//! Passes the engine's results to waiting threads, tasks and callbacks.
//!
//! Results are delivered after the lock is released, possibly by several threads at once. A flush may complete only
//! when all earlier results have been delivered, so the deliveries in progress are tracked.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::delivery::{Listeners, Outcome, Token};
use super::failures::Failures;
use super::signal::Signal;
use crate::Error;
use crate::engine::{AdminReply, ConsumerId, Effect, FlushId, RequestId};
use crate::resolution::PendingBatches;

/// Results that are not delivered yet, and the threads and tasks that wait for them. Protected by the lock.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    pub flushes: BTreeMap<FlushId, Arc<Signal<()>>>,
    pub requests: BTreeMap<RequestId, Arc<Signal<Result<AdminReply, Error>>>>,
    pub consumers: BTreeMap<ConsumerId, Arc<Signal<()>>>,
    /// Tasks that wait for space in the memory budget.
    pub senders: Vec<Weak<Signal<()>>>,
    memory_used: usize,
    pub listeners: Listeners,
    pub pending_batches: PendingBatches,
    outcomes: Vec<Outcome>,
    answers: Vec<Answer>,
    /// Results with callbacks, to be delivered by the IO thread.
    deferred: Vec<Outcome>,
    /// Ticket of the deferred results.
    deferred_ticket: Option<Ticket>,
    tracker: DeliveryTracker,
}

/// Results of one step, to be delivered by the thread that ran the step.
#[derive(Debug)]
pub(super) struct StepResults {
    outcomes: Vec<Outcome>,
    answers: Vec<Answer>,
    flushes: Vec<Arc<Signal<()>>>,
    ticket: Option<Ticket>,
}

impl StepResults {
    /// Delivers the results. Returns their ticket, if they have one, which the caller must then mark as delivered.
    pub(super) fn deliver(self, failures: &Failures) -> Option<Ticket> {
        self.outcomes.into_iter().for_each(|outcome| drop(outcome.report(failures)));
        self.answers.into_iter().for_each(Answer::send);
        self.flushes.into_iter().for_each(|flush| flush.set(()));
        self.ticket
    }
}

impl Notifications {
    /// Adds the result that an effect carries. Connection effects carry none.
    pub(super) fn add(&mut self, effect: Effect<Token>) {
        match effect {
            Effect::Connect { .. }
            | Effect::Send { .. }
            | Effect::Close { .. }
            | Effect::Resolve { .. } => {}
            Effect::Delivered(delivered) => self.outcomes.push(Outcome::Delivered(delivered)),
            Effect::Failed(failed) => {
                let unknown = self.pending_batches.on_failed(&failed);
                self.outcomes.push(Outcome::Failed(failed, unknown));
            }
            Effect::OutcomeResolved { batch, resolution } => {
                let batch = self.pending_batches.take(batch);
                self.outcomes.extend(batch.map(|batch| Outcome::Resolved(batch, resolution)));
            }
            Effect::ConnectionChanged(connection) => {
                if let Some(listener) = &self.listeners.connection {
                    self.outcomes.push(Outcome::Connection(connection, listener.clone()));
                }
            }
            Effect::Flushed { flush } => {
                if let Some(signal) = self.flushes.remove(&flush) {
                    self.tracker.on_flushed(signal);
                }
            }
            Effect::Answered { request, answer } => {
                if let Some(signal) = self.requests.remove(&request) {
                    self.answers.push(Answer::Request(signal, answer));
                }
            }
            Effect::Objective(report) => {
                if let Some(listener) = &self.listeners.objective {
                    self.outcomes.push(Outcome::Objective(report, listener.clone()));
                }
            }
            Effect::Readable { consumer } => {
                if let Some(signal) = self.consumers.get(&consumer) {
                    self.answers.push(Answer::Readable(Arc::clone(signal)));
                }
            }
        }
    }

    /// Wakes the tasks that wait for memory budget, if the step has freed some.
    pub(super) fn on_memory_used(&mut self, bytes: usize) {
        if bytes < std::mem::replace(&mut self.memory_used, bytes) {
            self.answers
                .extend(self.senders.drain(..).filter_map(|it| it.upgrade()).map(Answer::Readable));
        }
    }

    /// Whether records were delivered or failed, which frees memory.
    pub(super) fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty()
    }

    /// Takes the results for a thread other than the IO thread. Results with callbacks are left to the IO thread, so
    /// that callbacks run in order and are never nested. Also returns whether the IO thread must be woken to run them.
    pub(super) fn take(&mut self) -> (StepResults, bool) {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        let has_callback = outcomes.iter().any(Outcome::has_callback);
        if has_callback {
            self.deferred.append(&mut outcomes);
            self.deferred_ticket.get_or_insert_with(|| self.tracker.begin());
        }
        let results = StepResults {
            ticket: (!outcomes.is_empty()).then(|| self.tracker.begin()),
            outcomes,
            answers: std::mem::take(&mut self.answers),
            flushes: self.tracker.take_completed(),
        };
        (results, has_callback)
    }

    /// Adds all results to `pending`, for the IO thread.
    pub(super) fn take_all(&mut self, pending: &mut PendingNotifications) {
        pending.tickets.extend(self.deferred_ticket.take());
        pending.outcomes.append(&mut self.deferred);
        if !self.outcomes.is_empty() {
            pending.tickets.push(self.tracker.begin());
            pending.outcomes.append(&mut self.outcomes);
        }
        pending.answers.append(&mut self.answers);
        pending.flushes.append(&mut self.tracker.take_completed());
    }

    /// Marks the results with these tickets as delivered. Returns the flushes that were waiting for those results. The
    /// caller must signal the flushes outside the lock.
    pub(super) fn end(
        &mut self,
        tickets: impl IntoIterator<Item = Ticket>,
    ) -> Vec<Arc<Signal<()>>> {
        tickets.into_iter().for_each(|ticket| self.tracker.end(ticket));
        self.tracker.take_completed()
    }

    /// Removes and returns all flushes, finished or not.
    pub(super) fn take_flushes(&mut self) -> Vec<Arc<Signal<()>>> {
        let mut all = self.tracker.take_all();
        all.extend(std::mem::take(&mut self.flushes).into_values());
        all
    }
}

/// Identifies a set of results that were taken together under the lock. Lower numbers were taken earlier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket(u64);

/// A notification for one waiting thread or task.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "an answer lives only until the lock is released")]
pub(super) enum Answer {
    Request(Arc<Signal<Result<AdminReply, Error>>>, Result<AdminReply, Error>),
    /// A batch or an error is ready for a consumer, or space is available for a sender.
    Readable(Arc<Signal<()>>),
}

impl Answer {
    pub(super) fn send(self) {
        match self {
            Self::Request(signal, answer) => signal.set(answer),
            Self::Readable(signal) => signal.set(()),
        }
    }
}

/// Deliveries in progress, and the flushes that wait for them. Protected by the lock.
#[derive(Debug, Default)]
struct DeliveryTracker {
    next: u64,
    /// Tickets in progress. There are only a few: one per delivering thread, plus a few for the IO thread.
    open: Vec<Ticket>,
    /// Flushes whose records have all finished, each with the last ticket that the flush still waits for.
    flushes: Vec<(Ticket, Arc<Signal<()>>)>,
}

impl DeliveryTracker {
    fn begin(&mut self) -> Ticket {
        let ticket = Ticket(self.next);
        self.next += 1;
        self.open.push(ticket);
        ticket
    }

    fn end(&mut self, ticket: Ticket) {
        self.open.retain(|open| *open != ticket);
    }

    /// Adds a flush whose records are all finished. Some of their results may not have been taken yet, so the flush
    /// waits for all tickets up to and including the next one.
    fn on_flushed(&mut self, signal: Arc<Signal<()>>) {
        self.flushes.push((Ticket(self.next), signal));
    }

    /// Removes and returns the flushes whose results have been delivered. They must be signaled outside the lock.
    fn take_completed(&mut self) -> Vec<Arc<Signal<()>>> {
        let Self { open, flushes, .. } = self;
        flushes
            .extract_if(.., |(last, _)| open.iter().all(|open| open > last))
            .map(|(_, signal)| signal)
            .collect()
    }

    /// Removes and returns all flushes, even if deliveries are in progress.
    fn take_all(&mut self) -> Vec<Arc<Signal<()>>> {
        self.flushes.drain(..).map(|(_, signal)| signal).collect()
    }
}

/// Results that the IO thread has to deliver.
#[derive(Debug, Default)]
pub(super) struct PendingNotifications {
    pub outcomes: Vec<Outcome>,
    pub answers: Vec<Answer>,
    pub tickets: Vec<Ticket>,
    pub flushes: Vec<Arc<Signal<()>>>,
}

impl PendingNotifications {
    pub(super) fn is_empty(&self) -> bool {
        self.outcomes.is_empty() && self.answers.is_empty() && self.flushes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flush(tracker: &mut DeliveryTracker) -> Arc<Signal<()>> {
        let signal = Arc::new(Signal::default());
        tracker.on_flushed(Arc::clone(&signal));
        signal
    }

    #[test]
    fn flush_waits_for_earlier_results_but_not_for_later_ones() {
        let mut tracker = DeliveryTracker::default();
        let before = tracker.begin();
        flush(&mut tracker);
        let own = tracker.begin();
        let later = tracker.begin();
        assert!(tracker.take_completed().is_empty());
        tracker.end(own);
        assert!(tracker.take_completed().is_empty(), "an older one is still being delivered");
        tracker.end(before);
        assert_eq!(tracker.take_completed().len(), 1, "a later one does not hold it");
        tracker.end(later);
        assert!(tracker.take_completed().is_empty(), "each is returned once");
    }

    #[test]
    fn flush_completes_at_once_without_deliveries_in_progress() {
        let mut tracker = DeliveryTracker::default();
        flush(&mut tracker);
        assert_eq!(tracker.take_completed().len(), 1);
        assert!(tracker.take_completed().is_empty(), "each is returned once");
    }
}
