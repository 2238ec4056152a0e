//! The client as a deterministic state machine: routing, batching, windows, retries, deadlines, consumer positions. The
//! engine has no sockets, clock or threads, and gets random numbers only from a seed, so the real client and the
//! simulator run the same code.
//!
//! # How to drive it
//!
//!  - Call a command ([`produce`](Engine::produce), [`flush`](Engine::flush), [`assign`](Engine::assign),
//!    [`take`](Engine::take), [`request`](Engine::request)) or report an event ([`on_event`](Engine::on_event)). Each
//!    call takes the current time and appends to `effects`. Carry the effects out in order.
//!  - After each call ask [`next_wake`](Engine::next_wake), and report [`Event::Timer`] when that time has come.
//!  - Time never goes back between calls.
//!
//! The same calls with the same times and the same seed produce the same effects.
//!
//! # How a record travels
//!
//! ```text
//! produce() ─► Topic ─► Queue ─► ShardConnection ─► Link ─► broker
//!              metadata one per  one per shard      one TCP
//!                       partition of a broker       connection
//! ```
//!
//!  1. `produce.rs` picks the partition and appends the record to the open batch of the partition's `Queue`. While the
//!     topic's metadata is unknown, the record waits in its `Topic`.
//!  2. When the batch is full or has lingered, and fewer than the allowed number of the partition's batches are in
//!     flight, the batch is sent to the shard that leads the partition. A shard is one core of a broker.
//!  3. `outcomes.rs` turns the reply, the refusal or the lost connection into a retry, or into exactly one
//!     [`Effect::Delivered`] or [`Effect::Failed`].
//!  4. If the outcome is unknown, `resolution.rs` asks the leader, and [`Effect::OutcomeResolved`] follows.
//!
//! # Who owns what
//!
//! A folder imports only from the folders below it in this table.
//!
//! | folder | owner | state |
//! | --- | --- | --- |
//! | [`transaction`] | the futures of an application | open transactions, their retries and outcomes |
//! | [`moves`] | the future of an admin | the progress of a partition move |
//! | `dispatch` | [`Engine`] | all owners below |
//! | `worker` | `Workers` | leased queue records and their acks |
//! | `group` | `Members` | sessions, partitions and commits in consumer groups |
//! | `consumer` | `Consumers` | positions, fetch budgets, fetched batches |
//! | `producer` | `Producer` | records until they are delivered or failed |
//! | `cluster` | `Context` | brokers, topics, the connections to shards, admin requests |
//! | `connection` | `Link` | one TCP connection and its requests in flight |
//! | `step` | | none: settings, time, events, effects, and the kinds of admin requests |
//!
//! The producer and the consumers borrow the context for each call, but they never borrow each other. A member drives
//! one consumer.

mod cluster;
mod connection;
mod consumer;
mod dispatch;
mod group;
pub mod moves;
mod producer;
mod step;
pub mod transaction;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::context::Context;
pub use consumer::accept::{FetchedBatch, FetchedRecord};
pub use consumer::consumed::{BatchRecords, ConsumedRecord};
pub use consumer::consumers::Fetched;
use consumer::consumers::{Consumers, Taken};
pub(crate) use consumer::unpacking::{Unpacked, Unpacking};
use corelog_protocol::ids::Offset;
use corelog_protocol::random::Random;
pub(crate) use group::{Claim, ClaimEnd};
pub use group::{
    Commits, GroupConfig, GroupError, GroupEvent, Hold, Member, Rebalance, TopicPartition,
};
use producer::objective::Objective;
pub(crate) use producer::produce::INVALID_DELAY;
use producer::produce::{Producer, Sendable};
pub use step::admin::{AdminReply, AdminRequest, PartitionOffsets};
pub use step::config::{Config, ConsumerConfig, Isolation, OutOfRange, Position, ProducerConfig};
pub use step::counters::Counters;
pub use step::credentials::{Credentials, Session, TokenSource};
pub use step::event::{Accepted, Delivered, Effect, Effects, Event, Failed, Outgoing, Unresolved};
pub use step::ids::{AssignmentId, ConsumerId, FlushId, LinkId, RequestId};
pub use step::latencies::Latencies;
pub use step::metrics::{Connection, ConnectionState, Metrics};
pub use step::objective_report::{ObjectiveReport, ObjectiveState};
pub use step::time::{Monotonic, Now, Wall};
pub use step::{config, event, time};
pub use worker::{Ack, Leased, QueueConfig, QueueError, Receipt, Worker};

use crate::{Error, Record};

/// The state machine. `T` is the driver's token for a record, such as a handle, a callback or a number. The token is
/// returned with the record's outcome.
///
/// ```
/// use corelog::Record;
/// use corelog::engine::{Config, Effect, Engine, Monotonic, Now, Wall};
///
/// let mut engine = Engine::new(Config::new(vec!["127.0.0.1:7420".parse()?]), 1);
/// let mut effects = Vec::new();
/// let now = Now { monotonic: Monotonic(0), wall: Wall(1_700_000_000_000) };
/// engine.produce(now, &Record::to("orders").value("3 apples"), "token", &mut effects).unwrap();
/// // The first effect opens a connection, over which the engine will request the topic's metadata.
/// assert!(matches!(effects[0], Effect::Connect { .. }));
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Debug)]
pub struct Engine<T> {
    context: Context,
    producer: Producer<T>,
    consumers: Consumers,
    members: group::Members,
    workers: worker::Workers,
    atomic_ids: transaction::AtomicIds,
    is_closed: bool,
}

impl<T> Engine<T> {
    /// Creates an engine. `seed` determines the reconnect jitter and the first partition for records without a key.
    /// Producer ids are also derived from the seed, so two engines with the same seed could be mistaken for one
    /// producer.
    ///
    /// # Panics
    /// If there is no address, or if a limit that must be positive is 0.
    #[must_use]
    pub fn new(mut config: Config, seed: u64) -> Self {
        assert!(!config.addresses.is_empty() || !config.names.is_empty(), "at least one address");
        assert!(config.producer.window_batches > 0);
        assert!(config.reconnect_nanos_min > 0);
        assert!(config.reconnect_nanos_max >= config.reconnect_nanos_min);
        config.producer.window_batches =
            config.producer.window_batches.min(producer::sequencer::WINDOW_MAX);
        let random = Random::new(seed);
        let producer = Producer::new(&config.producer);
        Self {
            context: Context::new(config, random),
            producer,
            consumers: Consumers::default(),
            members: group::Members::new(),
            workers: worker::Workers::new(),
            atomic_ids: transaction::AtomicIds::default(),
            is_closed: false,
        }
    }

    /// Processes a connection or timer event, then sends everything that may be sent.
    pub fn on_event(&mut self, now: Now, event: Event<'_>, effects: &mut Effects<T>) {
        if self.is_closed {
            return;
        }
        (self.context.now, self.producer.wall) = (now.monotonic, now.wall);
        match event {
            Event::Connected { link } => self.on_connected(link, effects),
            Event::Received { link, bytes } => self.on_received(link, bytes, effects),
            Event::Sent { link, bytes } => self.on_sent(link, bytes, effects),
            Event::Closed { link } => self.on_closed(link, "the connection was closed", effects),
            Event::ConnectFailed { link, cause } => self.on_closed(link, cause, effects),
            Event::TlsFailed { link, cause } => self.on_tls_failed(link, cause, effects),
            Event::Resolved { name, found } => self.context.on_resolved(name, found),
            Event::Timer => self.on_timer(effects),
        }
        self.producer.evaluate_objective(&self.context, effects);
        self.pump_all(effects);
    }

    /// Accepts a record. The engine then reports the record as delivered or failed exactly once, within the delivery
    /// deadline.
    ///
    /// # Errors
    /// Returns the token if the record is not accepted: [`Error::Full`], `InvalidRecord`, `InvalidArgument`,
    /// `UnknownTopic`, `UnknownPartition`, `Closed`. The call has no effect in that case.
    pub fn produce(
        &mut self,
        now: Now,
        record: &Record<'_>,
        token: T,
        effects: &mut Effects<T>,
    ) -> Result<Accepted, (Error, T)> {
        if self.is_closed {
            return Err((Error::Closed, token));
        }
        self.context.now = now.monotonic;
        match self.producer.accept(&mut self.context, record, now.wall, token)? {
            Sendable::Nothing => return Ok(Accepted::Joined),
            Sendable::On(connection) => self.pump(connection, effects),
            Sendable::Anywhere => self.pump_all(effects),
        }
        Ok(Accepted::Scheduled)
    }

    /// Like [`produce`](Self::produce), but sends nothing yet, so that the next records join the same batch. Call
    /// [`send_enqueued`](Self::send_enqueued) after the last one.
    ///
    /// # Errors
    /// As for [`produce`](Self::produce).
    pub fn enqueue(&mut self, now: Now, record: &Record<'_>, token: T) -> Result<(), (Error, T)> {
        if self.is_closed {
            return Err((Error::Closed, token));
        }
        self.context.now = now.monotonic;
        self.producer.accept(&mut self.context, record, now.wall, token).map(drop)
    }

    /// Sends the batches that [`enqueue`](Self::enqueue) has filled, as far as linger and windows allow.
    pub fn send_enqueued(&mut self, effects: &mut Effects<T>) {
        if !self.is_closed {
            self.pump_all(effects);
        }
    }

    /// Sends lingering batches immediately. [`Effect::Flushed`] follows once every previously accepted record has been
    /// delivered or has failed.
    pub fn flush(&mut self, now: Now, effects: &mut Effects<T>) -> FlushId {
        self.context.now = now.monotonic;
        let flush = self.producer.flush(&mut self.context, effects);
        self.pump_all(effects);
        flush
    }

    /// Creates a consumer: a group of assignments that share a fetch budget, and whose batches are taken through the
    /// same call.
    pub fn consumer(&mut self, mut config: ConsumerConfig) -> ConsumerId {
        config.rack = config.rack.or_else(|| self.context.config.rack.clone());
        self.consumers.create(config)
    }

    /// Removes a consumer and all its assignments. Its id may be reused.
    pub fn end_consumer(&mut self, now: Now, consumer: ConsumerId, effects: &mut Effects<T>) {
        for assignment in self.consumers.assignments_of(consumer) {
            self.unassign(now, assignment, effects);
        }
        self.consumers.end(consumer);
    }

    /// Starts to read a partition from `position`. An unknown topic or partition is reported as an error by
    /// [`take`](Self::take).
    ///
    /// # Panics
    /// If there is no such consumer.
    pub fn assign(
        &mut self,
        now: Now,
        consumer: ConsumerId,
        topic: &str,
        partition: u32,
        position: Position,
        effects: &mut Effects<T>,
    ) -> AssignmentId {
        self.context.now = now.monotonic;
        let cx = &mut self.context;
        let id = self.consumers.assign(cx, consumer, topic, partition, position, effects);
        self.pump_all(effects);
        id
    }

    /// Removes an assignment and drops its fetched batches.
    pub fn unassign(&mut self, now: Now, assignment: AssignmentId, effects: &mut Effects<T>) {
        self.context.now = now.monotonic;
        self.consumers.unassign(&mut self.context, assignment);
        self.pump_all(effects);
    }

    /// Continues from `position`. Drops fetched batches and clears an error.
    pub fn seek(
        &mut self,
        now: Now,
        assignment: AssignmentId,
        position: Position,
        effects: &mut Effects<T>,
    ) {
        self.context.now = now.monotonic;
        self.consumers.seek(&mut self.context, assignment, position, effects);
        self.pump_all(effects);
    }

    /// Pauses (true) or resumes an assignment. While an assignment is paused, its batches are neither fetched nor
    /// handed out. Batches that were already fetched are kept, unless other assignments need the budget. Discarded
    /// batches are fetched again after the pause.
    pub fn pause(
        &mut self,
        now: Now,
        assignment: AssignmentId,
        is_paused: bool,
        effects: &mut Effects<T>,
    ) {
        self.context.now = now.monotonic;
        self.consumers.pause(&mut self.context, assignment, is_paused, effects);
        self.pump_all(effects);
    }

    /// Offset of the record that [`take`](Self::take) returns next, once it is known.
    #[must_use]
    pub fn position(&self, assignment: AssignmentId) -> Option<Offset> {
        self.consumers.position(assignment)
    }

    /// Takes a consumer's next batch or error, visiting its assignments round-robin. The freed budget is used for the
    /// next fetches.
    ///
    /// # Panics
    /// If there is no such consumer.
    pub fn take(
        &mut self,
        now: Now,
        consumer: ConsumerId,
        effects: &mut Effects<T>,
    ) -> Option<Fetched> {
        self.context.now = now.monotonic;
        loop {
            match self.consumers.take(&mut self.context, consumer, effects)? {
                Taken::Fetched(error @ Fetched::Error { .. }) => return Some(error),
                Taken::Fetched(batch) => {
                    self.pump_all(effects);
                    return Some(batch);
                }
                Taken::Damaged => self.pump_all(effects),
            }
        }
    }

    /// The decompression state of a consumer or member, for a driver that decompresses the batches itself.
    pub(crate) fn unpacking(&mut self, consumer: ConsumerId) -> &mut Unpacking {
        &mut self.consumers[consumer].unpacking
    }

    /// Takes back the unread remainder of a batch, and hands it out again before later batches. If the driver calls
    /// this method, it must do so before [`seek`](Engine::seek). Ignored if the assignment has ended, or has restarted
    /// in a recreated topic.
    pub fn give_back(&mut self, batch: FetchedBatch, effects: &mut Effects<T>) {
        self.consumers.give_back(&self.context, batch, effects);
    }

    /// Returns a partition that cannot deliver records now. Either the partition's leader is unknown, or the broker
    /// that serves its fetches is not responding. An idle consumer uses this to distinguish "no new records" from "no
    /// contact".
    #[must_use]
    pub fn unreachable_partition(&self, consumer: ConsumerId) -> Option<(Arc<str>, u32)> {
        self.consumers.unreachable_partition(&self.context, consumer)
    }

    /// Tries this bootstrap address next, since the driver knows that the address responds. Does nothing for any other
    /// address.
    pub fn prefer_address(&mut self, address: std::net::SocketAddr) {
        self.context.addresses.prefer(address);
    }

    /// Sends an admin request. [`Effect::Answered`] follows no later than `deadline`.
    pub fn request(
        &mut self,
        now: Now,
        request: AdminRequest,
        deadline: Monotonic,
        effects: &mut Effects<T>,
    ) -> RequestId {
        self.context.now = now.monotonic;
        if self.is_closed {
            let request = self.context.requests.next_id();
            effects.push(Effect::Answered { request, answer: Err(Error::Closed) });
            return request;
        }
        let id = self.context.request(None, request, deadline, effects);
        self.pump_all(effects);
        id
    }

    /// Fails all outstanding records and requests, and closes every connection. Later records and requests are refused,
    /// and later events are ignored.
    pub fn close(&mut self, now: Now, effects: &mut Effects<T>) {
        if self.is_closed {
            return;
        }
        self.context.now = now.monotonic;
        for connection in 0..self.context.connections.len() {
            self.close_link(connection, effects);
        }
        self.is_closed = true;
        self.close_members(effects);
        self.close_workers(effects);
        self.producer.fail_all(&mut self.context, &Error::Closed, effects);
        for request in self.context.requests.take_all() {
            effects.push(Effect::Answered { request, answer: Err(Error::Closed) });
        }
    }

    /// The producer's settings.
    #[must_use]
    pub fn producer_config(&self) -> &ProducerConfig {
        &self.context.config.producer
    }

    /// Size in bytes of the largest frame that is accepted by all brokers seen so far.
    #[must_use]
    pub fn peer_frame_bytes(&self) -> usize {
        self.context.peer_frame_bytes
    }

    /// Counters since the engine was created.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.context.counters
    }

    /// The counters, the producer's queue depth, and the producer's latencies.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        let counters = *self.counters();
        let resolved = counters.records_resolved_stored
            + counters.records_resolved_never_stored
            + counters.records_indeterminate;
        Metrics {
            counters,
            records_unresolved: counters.records_unknown - resolved,
            records_queued: self.records_in_flight(),
            bytes_queued: self.memory_used(),
            latency: self.producer.latencies.clone(),
        }
    }

    /// The state of each connection that was ever needed.
    #[must_use]
    pub fn connections(&self) -> Vec<Connection> {
        (0..self.context.connections.len())
            .map(|index| self.context.describe_connection(index))
            .collect()
    }

    /// The offsets that a consumer has yet to return, by partition. `current` is the batch that the driver is
    /// returning.
    #[must_use]
    pub fn lag(
        &self,
        consumer: ConsumerId,
        current: Option<&BatchRecords>,
    ) -> BTreeMap<TopicPartition, u64> {
        let current = current.or_else(|| self.members.get(&consumer)?.current());
        let lag_of = |id| {
            let assignment = self.consumers.assignments.get(&id)?;
            let current = current.filter(|records| records.batch().assignment == id);
            let position = current.map(BatchRecords::offset).or(self.consumers.position(id))?;
            let name = TopicPartition {
                topic: Arc::clone(&assignment.name),
                partition: assignment.partition,
            };
            Some((name, assignment.known_end?.0.saturating_sub(position.0)))
        };
        self.consumers.assignments_of(consumer).into_iter().filter_map(lag_of).collect()
    }

    /// Measured send latency, and whether it meets the objective. Returns `None` if the producer has no latency
    /// objective.
    #[must_use]
    pub fn objective(&self) -> Option<ObjectiveReport> {
        self.producer.objective.as_ref().map(Objective::report)
    }

    /// Number of records accepted and not yet delivered or failed.
    #[must_use]
    pub fn records_in_flight(&self) -> u64 {
        let Counters { records_accepted, records_delivered, records_failed, .. } = *self.counters();
        records_accepted.saturating_sub(records_delivered + records_failed)
    }

    /// Bytes accepted and not yet delivered or failed, as counted against `memory_bytes_max`.
    #[must_use]
    pub fn memory_used(&self) -> usize {
        self.producer.memory_used
    }

    /// Takes a token vector back for reuse, which saves an allocation per batch.
    pub fn recycle(&mut self, tokens: Vec<T>) {
        self.producer.pool.return_tokens(tokens);
    }
}

#[cfg(test)]
pub(crate) mod tests;
