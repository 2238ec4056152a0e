//! A worker's state, and the calls that the application makes on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use corelog_protocol::message::QUEUE_RECORDS_MAX;

use super::acks::Acks;
use super::held::{Held, Terms};
use super::requests::{InFlight, Sent, Source};
use super::{Ack, Leased, QueueConfig, QueueError, Receipt};
use crate::Error;
use crate::engine::cluster::context::Context;
use crate::engine::step::time::{MILLIS, nanos};
use crate::engine::{AdminReply, ConsumerId, Effect, Effects, Monotonic, RequestId};

/// Maximum time that acks wait for the application's next fetch, so that they can share that fetch's round trip and
/// fsync. A much shorter time would cost two timer system calls for every record.
const LINGER_NANOS_MAX: u64 = 25 * MILLIS;

/// Access to a queue worker for the duration of one call of [`Engine::worker`](crate::engine::Engine::worker).
#[derive(Debug)]
pub struct Worker<'a, T> {
    pub(crate) id: ConsumerId,
    pub(crate) state: &'a mut WorkerState,
    pub(crate) cx: &'a mut Context,
    pub(crate) effects: &'a mut Effects<T>,
}

#[derive(Debug)]
pub(crate) struct WorkerState {
    pub(super) config: QueueConfig,
    pub(super) topic: usize,
    /// The id by which brokers know this worker. Never 0.
    pub(super) worker_id: u64,
    pub(super) settings_check: SettingsCheck,
    pub(super) demand: Demand,
    /// The state of each partition, indexed by partition number.
    pub(super) sources: Vec<Source>,
    pub(super) in_flight: BTreeMap<RequestId, InFlight>,
    /// Records that the application has not taken yet, ordered by the time at which the worker will give them back.
    pub(super) fetched: VecDeque<Fetched>,
    pub(super) held: Held,
    /// The partitions whose lost fetches have not been reported yet. A worker that is shutting down stops trying to
    /// report them at the given time.
    pub(super) unreported: BTreeMap<u32, Monotonic>,
    pub(super) error: Option<QueueError>,
    pub(super) acks: Acks,
    /// Length of the latest lease in ms.
    pub(super) lease_ms: u32,
    /// Calls to `drain` that have not completed.
    pub(super) drains: Vec<RequestId>,
    /// A drain abandons the outstanding acks at this time. If None, each ack gets the request timeout.
    pub(super) drain_deadline: Option<Monotonic>,
    /// The reason why a drain abandoned its first ack. The drain fails with this error.
    pub(super) abandoned: Option<Error>,
    /// The partition that the worker tries first when it fetches, and the time at which this preference ends.
    pub(super) turn: (u32, Monotonic),
    /// Whether the worker has confirmed that its queue exists. If the queue then disappears, it must have been deleted
    /// deliberately, so the worker does not recreate it.
    pub(super) has_seen_queue: bool,
    /// Time of the next check for new partitions.
    pub(super) describe_at: Monotonic,
    pub(super) wake_at: Option<Monotonic>,
}

#[derive(Debug)]
pub(super) struct Fetched {
    pub return_at: Monotonic,
    pub terms: Terms,
    pub leased: Leased,
}

/// A worker with non-default settings compares them with the queue's before its first fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SettingsCheck {
    Due,
    InFlight,
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Demand {
    /// The application is busy.
    None,
    /// The application is waiting for up to this many records.
    Records(u32),
    /// The application only acks the records that it already has.
    Draining,
    /// The worker ends when it is drained.
    Ending,
}

impl WorkerState {
    pub(crate) fn new(config: QueueConfig, topic: usize, worker_id: u64) -> Self {
        let (sources, in_flight, fetched, error, acks, drains, turn, describe_at, wake_at) =
            Default::default();
        let settings_check =
            if config.has_chosen_settings() { SettingsCheck::Due } else { SettingsCheck::Done };
        Self {
            config,
            topic,
            worker_id,
            settings_check,
            held: Held::default(),
            abandoned: None,
            drain_deadline: None,
            unreported: BTreeMap::new(),
            demand: Demand::None,
            sources,
            in_flight,
            fetched,
            error,
            acks,
            lease_ms: 0,
            drains,
            turn,
            has_seen_queue: false,
            describe_at,
            wake_at,
        }
    }

    /// How long acks wait for the next fetch: a small fraction of their lease.
    pub(super) fn linger_nanos(&self) -> u64 {
        (u64::from(self.lease_ms) * MILLIS / 8).min(LINGER_NANOS_MAX)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.acks.open_calls().next().is_none()
            && self.unreported.is_empty()
            && !self.in_flight.values().any(|request| {
                matches!(request.sent, Sent::Fetch(_)) || request.report_deadline.is_some()
            })
    }

    /// Whether the application has stopped asking for records.
    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.demand, Demand::Draining | Demand::Ending)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.demand == Demand::Ending && self.is_drained()
    }

    pub(crate) fn is_drain_overdue(&self, now: Monotonic) -> bool {
        self.drain_deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Fails all waiting calls, because the engine is closed or a drain has timed out. The error is indefinite, since
    /// outstanding acks may already have been sent.
    pub(crate) fn close<T>(self, id: ConsumerId, effects: &mut Effects<T>) {
        let calls = self.acks.open_calls().chain(self.drains).chain(self.held.watchers());
        effects.extend(
            calls.map(|request| Effect::Answered { request, answer: Err(Error::ConnectionLost) }),
        );
        effects.push(Effect::Readable { consumer: id });
    }
}

impl<T> Worker<'_, T> {
    /// Takes up to `count` records, at least one and at most 1,000. None means that the worker has requested records
    /// from a broker, and that [`Effect::Readable`] follows.
    pub fn take(&mut self, count: usize) -> Option<Result<Vec<Leased>, QueueError>> {
        if self.state.is_stopping() {
            return None;
        }
        let count = count.clamp(1, QUEUE_RECORDS_MAX as usize);
        self.return_unclaimed();
        let WorkerState { config, fetched, held, error, demand, .. } = &mut *self.state;
        let renewed_until =
            self.cx.now.after(config.processing_max.as_nanos().try_into().unwrap_or(u64::MAX));
        let hand_out = |Fetched { terms, leased, .. }| {
            held.insert(leased.0, terms, renewed_until);
            leased
        };
        let outcome = match fetched.len().min(count) {
            0 => error.take().map(Err),
            count => Some(Ok(fetched.drain(..count).map(hand_out).collect())),
        };
        *demand = if outcome.is_some() { Demand::None } else { Demand::Records(count as u32) };
        outcome
    }

    /// Called when the application is no longer waiting for records from [`take`](Self::take).
    pub fn cancel(&mut self) {
        if !self.state.is_stopping() {
            self.state.demand = Demand::None;
        }
    }

    /// Acks records. [`Effect::Answered`] follows when all acks are durable or have failed.
    ///
    /// An ack that ends a lease is retried until its outcome is known, through outages of any length. Only a draining
    /// worker abandons such an ack, after the request timeout.
    pub fn ack(&mut self, receipts: &[Receipt], ack: &Ack) -> RequestId {
        if !matches!(ack, Ack::Renew(_)) {
            receipts.iter().for_each(|receipt| self.state.held.remove(*receipt));
        }
        self.queue_ack(receipts, ack, self.cx.now.after(self.cx.config.request_nanos_max))
    }

    fn queue_ack(&mut self, receipts: &[Receipt], ack: &Ack, deadline: Monotonic) -> RequestId {
        let linger_until = self.cx.now.after(self.state.linger_nanos());
        let (request, acks) = (self.cx.requests.next_id(), &mut self.state.acks);
        if receipts.is_empty() {
            self.effects.push(Effect::Answered { request, answer: Ok(AdminReply::Done) });
            return request;
        }
        if !acks.has_any_unsent() {
            acks.linger_until = linger_until;
        }
        acks.add(request, receipts, ack, deadline);
        request
    }

    /// Like [`Ack::Detach`], but sends no request if an ack for the record follows immediately.
    pub fn detach(&mut self, receipt: Receipt) {
        let at = self.cx.now.after(self.state.linger_nanos());
        self.state.held.detach(receipt, at);
    }

    /// Stops renewing the lease of a record that a transaction has accepted. Sends nothing.
    pub fn forget(&mut self, receipt: Receipt) {
        self.state.held.remove(receipt);
    }

    /// How long the lease of a taken record lasts without another renewal. Zero means that it may have ended.
    #[must_use]
    pub fn time_left(&self, receipt: Receipt) -> Duration {
        let ends_at = self.state.held.ends_at(receipt);
        Duration::from_nanos(ends_at.map_or(0, |ends_at| ends_at.since(self.cx.now)))
    }

    /// Whether a broker has refused a renewal of a taken record, or the record has been acked.
    #[must_use]
    pub fn has_lease_ended(&self, receipt: Receipt) -> bool {
        self.state.held.ends_at(receipt).is_none()
    }

    /// Whether the application holds a record that may have crashed earlier workers.
    #[must_use]
    pub fn holds_isolated(&self) -> bool {
        self.state.held.has_isolated()
    }

    /// Watches the lease of a taken record. [`Effect::Answered`] follows when its [time left](Self::time_left) reaches
    /// zero.
    pub fn watch_lease(&mut self, receipt: Receipt) -> RequestId {
        let request = self.cx.requests.next_id();
        self.state.held.watch(request, receipt);
        request
    }

    /// Completes a call to [`watch_lease`](Self::watch_lease) immediately, unless it has already completed.
    pub fn unwatch_lease(&mut self, request: RequestId) {
        if self.state.held.unwatch(request) {
            self.effects.push(Effect::Answered { request, answer: Ok(AdminReply::Done) });
        }
    }

    /// Sends the lingering acks.
    pub fn flush(&mut self) {
        self.state.acks.linger_until = self.cx.now;
    }

    /// Gives back the records that the application has not taken. [`Effect::Answered`] follows when no ack is
    /// outstanding.
    pub fn drain(&mut self) -> RequestId {
        let request = self.cx.requests.next_id();
        if self.state.demand != Demand::Ending {
            self.state.demand = Demand::Draining;
        }
        self.state.drains.push(request);
        request
    }

    /// Like [`drain`](Self::drain). If acks are still outstanding after this time, they fail and the worker ends.
    pub fn drain_within(&mut self, timeout: Duration) -> RequestId {
        self.state.drain_deadline =
            self.state.drain_deadline.max(Some(self.cx.now.after(nanos(timeout))));
        self.drain()
    }

    /// Drains the worker, and then removes it.
    pub fn end(&mut self) {
        self.state.demand = Demand::Ending;
    }

    /// Gives back the records that arrived after the application had stopped waiting, unless the application has asked
    /// for records again.
    pub(super) fn return_unclaimed(&mut self) {
        let is_stopping = self.state.is_stopping();
        while let Some(Fetched { leased: (receipt, _), .. }) =
            self.state.fetched.pop_front_if(|first| is_stopping || first.return_at <= self.cx.now)
        {
            self.ack(&[receipt], &Ack::Return);
        }
    }

    /// Renews or detaches the leases that are due, and notifies the watchers of any lease that has ended.
    pub(super) fn keep_leases(&mut self) {
        let now = self.cx.now;
        let detached_by = if self.state.is_stopping() { Monotonic::NEVER } else { now };
        let mut detached = self.state.held.take_detached(detached_by);
        if let Some(due) = self.state.held.take_due_renewals(now) {
            for (length_ms, receipts) in due.renewals {
                let length = Duration::from_millis(length_ms.into());
                self.queue_ack(&receipts, &Ack::Renew(Some(length)), now);
                self.flush();
            }
            if let Some(receipt) = due.overdue.first() {
                let QueueConfig { topic, queue, processing_max, .. } = &self.state.config;
                tracing::warn!(topic, queue, %receipt, ?processing_max, "a job is taking too long, and its \
                    lease will expire");
            }
            // Detach the overdue jobs. The fault lies with the job, so the broker must not interpret the expired lease
            // as a sign that the worker has died.
            detached.extend(due.overdue);
        }
        if !detached.is_empty() {
            self.queue_ack(&detached, &Ack::Detach, now.after(self.cx.config.request_nanos_max));
            self.flush();
        }
        let ended = |request| Effect::Answered { request, answer: Ok(AdminReply::Done) };
        self.effects.extend(self.state.held.take_watchers(now).into_iter().map(ended));
    }
}
