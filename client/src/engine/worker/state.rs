//! The state of a worker, and the calls of its application.

use super::acks::Acks;
use super::requests::{Sent, Source};
use super::{Ack, Leased, QueueConfig, QueueError, Receipt};
use crate::Error;
use crate::engine::context::Context;
use crate::engine::time::MILLIS;
use crate::engine::{AdminReply, ConsumerId, Effect, Effects, Monotonic, RequestId};
use corelog_protocol::message::QUEUE_RECORDS_MAX;
use std::collections::{BTreeMap, VecDeque};

/// Answers wait at most so long for the application's next fetch, to share its round trip and its flush. A much shorter
/// time would cost two system calls for the timer for every record.
const LINGER_NANOS_MAX: u64 = 25 * MILLIS;

/// The worker of a queue during one call of [`Engine::worker`](crate::engine::Engine::worker).
#[derive(Debug)]
pub struct Worker<'a, T> {
    pub(super) id: ConsumerId,
    pub(super) state: &'a mut WorkerState,
    pub(super) cx: &'a mut Context,
    pub(super) effects: &'a mut Effects<T>,
}

#[derive(Debug)]
pub(in crate::engine) struct WorkerState {
    pub(super) config: QueueConfig,
    pub(super) topic: usize,
    pub(super) demand: Demand,
    /// Indexed by the number of the partition.
    pub(super) sources: Vec<Source>,
    pub(super) in_flight: BTreeMap<RequestId, (u32, Sent)>,
    /// Records that the application has not taken, each with the time at which it is returned.
    pub(super) fetched: VecDeque<(Monotonic, Leased)>,
    pub(super) error: Option<QueueError>,
    pub(super) acks: Acks,
    /// Length of the latest lease in ms.
    pub(super) lease_ms: u32,
    /// Calls of `drain` that have not ended.
    pub(super) drains: Vec<RequestId>,
    /// The partition that is fetched first, and until when.
    pub(super) turn: (u32, Monotonic),
    /// A queue that the worker has seen is not created again: it was deleted on purpose.
    pub(super) has_seen_queue: bool,
    /// Next look for new partitions.
    pub(super) describe_at: Monotonic,
    pub(super) wake_at: Option<Monotonic>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Demand {
    /// The application is busy.
    None,
    /// The application waits for up to so many records.
    Records(u32),
    /// The application only answers the records that it has.
    Draining,
    /// The worker ends when it is drained.
    Ending,
}

impl WorkerState {
    pub(super) fn new(config: QueueConfig, topic: usize) -> Self {
        let (sources, in_flight, fetched, error, acks, drains, turn, describe_at, wake_at) =
            Default::default();
        Self {
            config,
            topic,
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

    /// Time that answers wait for the next fetch: a small part of their lease.
    pub(super) fn linger_nanos(&self) -> u64 {
        (u64::from(self.lease_ms) * MILLIS / 8).min(LINGER_NANOS_MAX)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.acks.open_calls().next().is_none()
            && !self.in_flight.values().any(|it| matches!(it.1, Sent::Fetch(_)))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.demand == Demand::Ending && self.is_drained()
    }

    /// The engine is closed. Open answers may have been sent.
    pub(super) fn close<T>(self, id: ConsumerId, effects: &mut Effects<T>) {
        let calls = self.acks.open_calls().chain(self.drains);
        effects.extend(
            calls.map(|request| Effect::Answered { request, answer: Err(Error::ConnectionLost) }),
        );
        effects.push(Effect::Readable { consumer: id });
    }
}

impl<T> Worker<'_, T> {
    /// Takes up to `count` records, at least one and at most 1,000. None: they are requested, and
    /// [`Effect::Readable`] follows.
    pub fn take(&mut self, count: usize) -> Option<Result<Vec<Leased>, QueueError>> {
        let count = count.clamp(1, QUEUE_RECORDS_MAX as usize);
        self.return_unclaimed();
        let WorkerState { fetched, error, demand, .. } = &mut *self.state;
        let outcome = match fetched.len().min(count) {
            0 => error.take().map(Err),
            count => Some(Ok(fetched.drain(..count).map(|it| it.1).collect())),
        };
        *demand = if outcome.is_some() { Demand::None } else { Demand::Records(count as u32) };
        outcome
    }

    /// The application no longer waits for the records of [`take`](Self::take).
    pub fn cancel(&mut self) {
        self.state.demand = Demand::None;
    }

    /// Answers records. [`Effect::Answered`] follows when all answers are durable or have failed.
    pub fn ack(&mut self, receipts: &[Receipt], ack: &Ack) -> RequestId {
        let linger_until = self.cx.now.after(self.state.linger_nanos());
        let (request, acks) = (self.cx.requests.next_id(), &mut self.state.acks);
        if receipts.is_empty() {
            self.effects.push(Effect::Answered { request, answer: Ok(AdminReply::Done) });
            return request;
        }
        if !acks.has_any_unsent() {
            acks.linger_until = linger_until;
        }
        acks.add(request, receipts, ack, self.cx.now.after(self.cx.config.request_nanos_max));
        request
    }

    /// Sends the answers that linger.
    pub fn flush(&mut self) {
        self.state.acks.linger_until = self.cx.now;
    }

    /// Returns the records that the application has not taken. [`Effect::Answered`] follows when no answer is open.
    pub fn drain(&mut self) -> RequestId {
        let request = self.cx.requests.next_id();
        self.state.demand = Demand::Draining;
        self.state.drains.push(request);
        request
    }

    /// Drains the worker, and then removes it.
    pub fn end(&mut self) {
        self.state.demand = Demand::Ending;
    }

    /// Gives back the records that arrived after the application had stopped waiting, and that it has not asked for since.
    pub(super) fn return_unclaimed(&mut self) {
        let is_over = matches!(self.state.demand, Demand::Draining | Demand::Ending);
        while let Some((_, (receipt, _))) =
            self.state.fetched.pop_front_if(|it| is_over || it.0 <= self.cx.now)
        {
            self.ack(&[receipt], &Ack::Return);
        }
    }
}
