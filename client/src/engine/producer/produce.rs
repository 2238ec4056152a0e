//! Sending records: acceptance, partitioning, batching, and the produce request. `outcomes.rs` handles the replies to
//! sent batches, and `pending.rs` holds the records that wait for topic metadata.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{
    BATCH_HEADER_BYTES, Delays, Header, NewRecord, PushError, record_bytes_max,
};
use corelog_protocol::compression::Codec;
use corelog_protocol::produce::{Intent, Produce};

use super::batch::{Batch, BatchKind, BatchState, Body};
use super::deadlines::{Deadlines, Due};
use super::flushes::Flushes;
use super::objective::Objective;
use super::pending::Pending;
use super::pool::{BatchPool, Builder, RECORDS_PER_BATCH};
use super::queue::Queue;
use super::record_deadlines::Timing;
use super::resolution::FENCE_TIMEOUT_MS;
use super::sequencer::EarlierSequences;
use crate::engine::cluster::context::{Context, FRAME_BYTES_HARD, Retry};
use crate::engine::connection::link::{UNANSWERED, UnansweredBatch};
use crate::engine::connection::request_table::{ProduceRequest, Request};
use crate::engine::step::time::{MILLIS, Monotonic, Wall, nanos};
use crate::engine::{Effect, Effects, FlushId, Latencies, Outgoing, ProducerConfig};
use crate::{Durability, Error, Partitioner, Record, Refusal, partition_of_key};

pub(crate) const INVALID_DELAY: &str = "the headers `corelog-delay-ms` and `corelog-not-before-ms` need a whole number of milliseconds";

const WEAK_CONDITIONAL: Error =
    Error::InvalidRecord("`expect_offset` needs the durability level `quorum_durable`");
const UNPLACED_CONDITIONAL: Error = Error::InvalidRecord(
    "the topic has several partitions, so `expect_offset` needs a partition or a key",
);

/// Memory charged to each batch in addition to its bytes. It covers the batch's entries in queues and maps.
pub(crate) const BATCH_OVERHEAD_BYTES: usize = 256;

/// All records accepted and not yet delivered or failed.
#[derive(Debug)]
pub(crate) struct Producer<T> {
    /// The wall clock at the latest record or event. New producer ids are prefixed with this time.
    pub wall: Wall,
    /// One queue per partition, by the index of the partition.
    pub queues: Vec<Queue<T>>,
    /// Records that are waiting for metadata, by topic and then in acceptance order.
    pub pending: BTreeMap<usize, BTreeMap<u64, Pending<T>>>,
    /// Bytes counted against `memory_bytes_max`.
    pub memory_used: usize,
    next_batch: u64,
    /// Linger deadline, partition and batch id. Sorted by time, because all batches linger equally long.
    pub lingering: VecDeque<(Monotonic, usize, u64)>,
    pub deadlines: Deadlines,
    pub flushes: Flushes,
    pub pool: BatchPool<T>,
    codec: Codec,
    pub objective: Option<Objective>,
    pub latencies: Latencies,
}

/// The connections that may have something to send after a record was accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sendable {
    /// No connection has anything to send. The record was added to a batch that is waiting for a reply, or for a timer
    /// that is already set.
    Nothing,
    On(usize),
    /// Any connection may have something to send, because metadata was requested.
    Anywhere,
}

/// The batch that a record was added to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Appended {
    ToOpenBatch,
    ToNewBatch,
}

impl<T> Producer<T> {
    pub(crate) fn new(config: &ProducerConfig) -> Self {
        let ProducerConfig { objective_nanos, batch_bytes_max, .. } = *config;
        Self {
            wall: Wall(0),
            queues: Vec::new(),
            pending: BTreeMap::new(),
            memory_used: 0,
            next_batch: 1,
            lingering: VecDeque::new(),
            deadlines: Deadlines::default(),
            flushes: Flushes::default(),
            pool: BatchPool::new(batch_bytes_max),
            codec: Codec::default(),
            objective: objective_nanos.map(Objective::new),
            latencies: Latencies::default(),
        }
    }

    /// Accepts a record, adding its due time as an extra header.
    #[cold]
    fn accept_delayed(
        &mut self,
        cx: &mut Context,
        record: &Record<'_>,
        due: crate::queue::Due,
        wall: Wall,
        token: T,
    ) -> Result<Sendable, (Error, T)> {
        let (name, value) = due.header();
        let headers = [record.headers, &[Header { name, value: Some(value.as_bytes()) }]].concat();
        self.accept(cx, &Record { headers: &headers, due: None, ..*record }, wall, token)
    }

    /// Accepts a record, and sends nothing yet.
    pub(crate) fn accept(
        &mut self,
        cx: &mut Context,
        record: &Record<'_>,
        wall: Wall,
        token: T,
    ) -> Result<Sendable, (Error, T)> {
        if let Some(due) = record.due {
            return self.accept_delayed(cx, record, due, wall, token);
        }
        self.wall = wall;
        let new = NewRecord {
            timestamp: record.timestamp_ms.unwrap_or(wall.0),
            key: record.key,
            value: record.value,
            headers: record.headers,
        };
        let bytes = record_bytes_max(&new);
        if bytes + BATCH_HEADER_BYTES > FRAME_BYTES_HARD - Produce::CONTROL_BYTES {
            return Err((Error::InvalidRecord("larger than the largest frame, 16 MiB"), token));
        }
        let cost = bytes + BATCH_HEADER_BYTES + BATCH_OVERHEAD_BYTES;
        // Always accept a record if no memory is in use. Otherwise a record larger than the budget would be refused
        // forever.
        if self.memory_used > 0 && self.memory_used + cost > cx.config.producer.memory_bytes_max {
            return Err((Error::Full, token));
        }
        let topic = match cx.topic(record.topic) {
            Ok(topic) => topic,
            Err(error) => return Err((error, token)),
        };
        if !record.headers.is_empty() {
            let mut delays = Delays::default();
            delays.add(record.headers.iter().copied());
            if delays.has_invalid {
                return Err((Error::InvalidRecord(INVALID_DELAY), token));
            }
            cx.topics[topic].has_delays |= delays != Delays::default();
        }
        let kind = BatchKind {
            level: record.level.unwrap_or(cx.config.producer.durability),
            stages: record.stages,
            flush: self.flushes.next(),
            expected_offset: record.expected_offset,
        };
        if kind.expected_offset.is_some() && kind.level != Durability::QuorumDurable {
            return Err((WEAK_CONDITIONAL, token));
        }
        let timeout = record.deadline.map_or(cx.config.producer.delivery_nanos_max, nanos);
        let timing = Timing {
            accepted_at: cx.now,
            deadline: cx.now.after(timeout),
            has_own_deadline: record.deadline.is_some(),
        };
        if cx.topics[topic].must_wait_for(record.partition) {
            let pending = Pending::new(record, new.timestamp, kind, token, timing, cost);
            self.add_pending(topic, cx.counters.records_accepted, pending);
            self.on_accepted(cx, kind.flush);
            cx.describe_topic(topic);
            return Ok(Sendable::Anywhere);
        }
        let at = match self.choose_partition(cx, topic, record.partition, &new, kind, bytes) {
            Ok(at) => at,
            Err(error) => return Err((error, token)),
        };
        let appended = self.append(cx, at, &new, kind, token, timing)?;
        self.on_accepted(cx, kind.flush);
        self.wake_queue(cx, at);
        let has_leader = cx.topics.partitions[at].leader().is_some();
        if !has_leader || cx.topics[topic].is_stale(cx.now, cx.config.topic_nanos_max) {
            cx.describe_topic(topic);
            return Ok(Sendable::Anywhere);
        }
        // Lingering batches must not fill the budget while the connections are idle.
        if !self.lingering.is_empty() && self.memory_used > cx.config.producer.memory_bytes_max / 2
        {
            self.end_all_lingers(cx);
            return Ok(Sendable::Anywhere);
        }
        // The timers are unchanged only if the record joined an open batch and has no deadline of its own, and if the
        // producer has no latency objective. Otherwise, accepting the record may have set a timer.
        let keeps_timers = appended == Appended::ToOpenBatch
            && !timing.has_own_deadline
            && self.objective.is_none();
        let queue = &self.queues[at];
        Ok(match keeps_timers && queue.is_waiting_for_answer(cx.now) {
            true => Sendable::Nothing,
            false => Sendable::On(queue.connection),
        })
    }

    fn on_accepted(&mut self, cx: &mut Context, flush: u64) {
        cx.counters.records_accepted += 1;
        if let Some(objective) = &mut self.objective {
            objective.on_accepted(cx.now);
        }
        self.flushes.on_accepted(flush);
    }

    /// Chooses the partition for a record of at most `bytes`, and returns its index. Uses the record's own partition if
    /// it names one, or else the application's partitioner, the key's hash, or the built-in partitioner.
    pub(crate) fn choose_partition(
        &self,
        cx: &mut Context,
        topic: usize,
        partition: Option<u32>,
        record: &NewRecord<'_>,
        kind: BatchKind,
        bytes: usize,
    ) -> Result<usize, Error> {
        let partitioner = cx.config.producer.partitioner;
        let topic = &mut cx.topics[topic];
        let count = topic.partition_count;
        if count == 0 {
            return Err(Error::UnknownTopic(Arc::clone(&topic.name)));
        }
        let partition = match (partition, &cx.config.producer.custom_partitioner) {
            (None, Some(custom)) => custom.choose(&topic.name, record, count)?,
            _ => partition,
        };
        let number = match (partition, record.key) {
            (Some(number), _) if number < count => number,
            (Some(partition), _) => {
                return Err(Error::UnknownPartition { topic: Arc::clone(&topic.name), partition });
            }
            (None, Some(key)) => partition_of_key(key, count),
            (None, None) if kind.expected_offset.is_some() && count > 1 => {
                return Err(UNPLACED_CONDITIONAL);
            }
            (None, None) => {
                // Move to another partition after a full batch, even if the next batch could start in the same
                // partition immediately. Otherwise, a fast sender would never leave the partition.
                let has_room = |number: u32| {
                    let last = self.queues[topic.partitions[number as usize]].waiting.back();
                    last.is_some_and(|batch| batch.has_room(bytes))
                };
                let may_stay = |it| partitioner != Partitioner::RoundRobin && has_room(it);
                topic.sticky.choose(count, may_stay)
            }
        };
        Ok(topic.partitions[number as usize])
    }

    /// Adds a record to the open batch of a partition, or to a new one.
    pub(crate) fn append(
        &mut self,
        cx: &mut Context,
        at: usize,
        record: &NewRecord<'_>,
        kind: BatchKind,
        token: T,
        timing: Timing,
    ) -> Result<Appended, (Error, T)> {
        // The broker would refuse the whole batch because of this keyless record. A batch of level `none` is never
        // resent, so its other records would be lost too. Refuse the record here instead.
        if !kind.level.is_acknowledged()
            && record.key.is_none()
            && cx.topics[cx.topics.partitions[at].topic].is_compacted
        {
            let message = "the topic is compacted, and the record has no key".into();
            return Err((
                Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::KeyRequired) }),
                token,
            ));
        }
        if let Some(batch) = self.queues[at].waiting.back_mut()
            && batch.is_open()
            && let Body::Open(builder) = &mut batch.body
        {
            let before = builder.batch.len_bytes();
            // Unless they have explicit deadlines, all records in a batch expire together with the first one. A record
            // that arrives much later therefore starts a new batch.
            let age_max = cx.config.producer.delivery_nanos_max / 8;
            let is_alike =
                timing.accepted_at.since(batch.accepted_at) <= age_max && batch.kind == kind;
            if is_alike && builder.batch.push(record).is_ok() {
                let added = builder.batch.len_bytes() - before + size_of::<T>();
                batch.bytes += added;
                self.memory_used += added;

                let timer_at = batch.next_deadline();
                batch.add_record(token, timing);
                if batch.next_deadline() < timer_at {
                    self.deadlines
                        .add(timing.deadline, Due::Batch { batch: batch.id, partition: at });
                }
                return Ok(Appended::ToOpenBatch);
            }
            batch.close();
        }
        match self.builder_with(record) {
            Ok(builder) => {
                self.add_batch(cx, at, builder, kind, token, timing);
                Ok(Appended::ToNewBatch)
            }
            Err(reason) => Err((Error::InvalidRecord(reason), token)),
        }
    }

    /// A builder that contains this record. A record larger than the maximum batch gets its own batch.
    fn builder_with(&mut self, record: &NewRecord<'_>) -> Result<Box<Builder>, &'static str> {
        let mut builder = self.pool.builder();
        let error = match builder.batch.push(record) {
            Ok(()) => return Ok(builder),
            Err(error) => error,
        };
        self.pool.return_builder(builder);
        match error {
            PushError::TooLarge { bytes, .. } => {
                let mut builder = Builder::new(bytes, 1);
                builder.batch.push(record).map_err(|_| "too large")?;
                Ok(builder)
            }
            PushError::Full | PushError::TimestampSpread => Err("does not fit into an empty batch"),
        }
    }

    fn add_batch(
        &mut self,
        cx: &mut Context,
        at: usize,
        builder: Box<Builder>,
        kind: BatchKind,
        token: T,
        timing: Timing,
    ) {
        self.prune_timers();
        let id = self.next_batch;
        // Reserve an id for each record, in case the batch must be split.
        self.next_batch += u64::from(RECORDS_PER_BATCH);
        let ProducerConfig { linger_nanos, gather_nanos, delivery_nanos_max, .. } =
            cx.config.producer;
        // A record must not time out while it lingers.
        let linger_nanos = linger_nanos.min(delivery_nanos_max / 2);
        let linger_until = cx.now.after(linger_nanos);
        let gather_until = cx.now.after(gather_nanos);
        let bytes = builder.batch.len_bytes() + BATCH_OVERHEAD_BYTES + size_of::<T>();
        self.memory_used += bytes;
        let mut batch = Batch {
            id,
            kind,
            tokens: self.pool.tokens(),
            record_count: 0,
            body: Body::Open(builder),
            is_closed: kind.expected_offset.is_some(),
            bytes,
            linger_until,
            gather_until,
            accepted_at: timing.accepted_at,
            accepted_wall: self.wall,
            deadline: timing.deadline,
            record_deadlines: self.pool.deadlines(),
            state: BatchState::Waiting,
            refusal: None,
            sequence: None,
            earlier: EarlierSequences::default(),
            outcome_unknown: false,
            sent_to: cx.topics.partitions[at].id,
            unresolved_count: 0,
        };
        batch.add_record(token, timing);

        if batch.gather_until > batch.linger_until && !self.queues[at].is_empty() {
            cx.retries.insert((batch.gather_until, Retry::Partition(at)));
        }
        self.queues[at].waiting.push_back(batch);
        if linger_nanos > 0 {
            self.lingering.push_back((linger_until, at, id));
        }
        self.deadlines.add(timing.deadline, Due::Batch { batch: id, partition: at });
    }

    /// Lists the queue as ready on its connection if the next batch may be sent. If the leader is on another connection
    /// and nothing is in flight, first moves the queue to that connection.
    pub(crate) fn wake_queue(&mut self, cx: &mut Context, at: usize) {
        let partition = cx.topics.partitions[at];
        let queue = &mut self.queues[at];
        let ready = &mut cx.connections[queue.connection].ready;
        if queue.is_moving(&partition) && queue.in_flight.is_empty() && queue.unconfirmed == 0 {
            if std::mem::take(&mut queue.is_ready) {
                ready.retain(|&other| other != at);
            }
            queue.connection = partition.connection;
        } else if partition.leader().is_none() && std::mem::take(&mut queue.is_ready) {
            ready.retain(|&other| other != at);
        }
        if queue.not_before > cx.now && !queue.waiting.is_empty() {
            cx.retries.insert((queue.not_before, Retry::Partition(at)));
        } else if !queue.is_ready
            && queue.may_send(&partition, cx.now, cx.config.producer.window_batches)
        {
            queue.is_ready = true;
            cx.connections[queue.connection].ready.push_back(at);
        }
    }

    /// Sends batches from a connection's ready queues while the connection's window has space.
    pub(crate) fn send_batches(
        &mut self,
        cx: &mut Context,
        connection: usize,
        effects: &mut Effects<T>,
    ) {
        let window = cx.config.producer.window_batches;
        while let Some(&at) = cx.connections[connection].ready.front() {
            let Some(link) = cx.connections[connection].open_link() else { return };
            if link.produce_bytes >= cx.config.producer.window_bytes {
                return;
            }
            // If the socket is full, hold back a batch whose records have their own deadlines. Once the batch has been
            // passed to the driver, an expired record can be withdrawn only by closing the link.
            let next = self.queues[at].waiting.front();
            if link.sent < link.ordered
                && next.is_some_and(|batch| !batch.record_deadlines.is_empty())
            {
                return;
            }
            let frame_bytes_max = link.peer_frame_bytes;
            cx.connections[connection].ready.pop_front();
            let queue = &mut self.queues[at];
            queue.is_ready = false;
            if queue.connection != connection {
                self.wake_queue(cx, at);
                continue;
            }
            if !queue.may_send(&cx.topics.partitions[at], cx.now, window) {
                continue;
            }
            // A deadline may have passed although its timer has not fired yet, so check before sending.
            if let Some(late) =
                queue.waiting.front().filter(|batch| batch.next_deadline() <= cx.now)
            {
                let id = late.id;
                self.expire_records(cx, at, id, effects);
                continue;
            }
            let Some(batch) = queue.waiting.pop_front() else { continue };
            if queue.waiting.is_empty() {
                // Cancel the batching timer, which would now wake the driver for nothing.
                cx.retries.remove(&(batch.gather_until, Retry::Partition(at)));
            }
            self.send_batch(cx, at, batch, frame_bytes_max, effects);
            self.wake_queue(cx, at);
        }
    }

    /// Builds a batch with its producer sequence, and sends the batch. Fails the batch if it cannot be sent.
    fn send_batch(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        frame_bytes_max: usize,
        effects: &mut Effects<T>,
    ) {
        if batch.unresolved_count > 0 {
            Self::resolve_before_attempt(cx, at, &mut batch, effects);
        }
        if batch.tokens.is_empty() && !batch.needs_fence() {
            // Every record has its final outcome, so this only frees the batch.
            return self.conclude(cx, at, batch, Ok(None), effects);
        }
        if batch.has_expired_records()
            && !batch.outcome_unknown
            && !cx.config.producer.sends_expired_records
        {
            return self.drop_expired(cx, at, batch, effects);
        }
        let partition = &cx.topics.partitions[at];
        if !batch.needs_fence() && self.queues[at].expects_deleted_topic(&batch, partition.id) {
            let (id, topic) = (batch.id, Arc::clone(&cx.topics[partition.topic].name));
            self.queues[at].waiting.push_front(batch);
            return self.fail_batch(cx, at, id, Error::TopicRecreated(topic), effects);
        }

        let mut sequence = None;
        if batch.kind.level.is_acknowledged() {
            let sequencer = &mut self.queues[at].sequencer;
            sequencer.ensure_id(&mut cx.random, self.wall);
            sequence = sequencer.sequence_for(&batch);
            if sequence.is_none() {
                return self.conclude(cx, at, batch, Err(Error::ConnectionLost), effects);
            }
        }
        let new = sequence.filter(|_| sequence != batch.sequence.map(|it| it.current));
        let (compression, codec) = (cx.config.producer.compression, &mut self.codec);
        let saved = &mut cx.counters.bytes_saved;
        let bytes = self.pool.build(&mut batch.body, new, |bytes| {
            *saved += codec.pack(compression, bytes) as u64;
        });
        let has_code =
            |code| move |error: &mut Error| matches!(error, Error::Refused(it) if it.code == code);
        if let Some(error) = batch.refusal.take_if(has_code(ErrorCode::KeyRequired)) {
            return self.fail_keyless(cx, at, batch, &bytes, error, effects);
        }
        // Split the batch in half, so that repeated refusals isolate the records that are at fault.
        for code in [ErrorCode::BatchTooLarge, ErrorCode::InvalidTimestamp] {
            if let Some(error) = batch.refusal.take_if(has_code(code)) {
                return self.split_or_fail(cx, at, batch, &bytes, error, effects);
            }
        }
        let control_bytes =
            Produce::CONTROL_BYTES + batch.kind.expected_offset.map_or(0, |_| Intent::EXTRA_BYTES);
        if bytes.len() + control_bytes > frame_bytes_max && !batch.needs_fence() {
            let is_missing = matches!(&batch.refusal, Some(Error::Refused(it)) if it.code == ErrorCode::BatchMissing);
            if !batch.outcome_unknown || is_missing {
                let bytes_max = frame_bytes_max.saturating_sub(control_bytes);
                let error = Error::RecordTooLarge { bytes: bytes.len(), bytes_max };
                return self.split_or_fail(cx, at, batch, &bytes, error, effects);
            }
            // This leader may already have received the batch from the previous leader, so send a query first. The
            // query carries only the batch's header.
            let queue = &mut self.queues[at];
            queue.query_through = queue.query_through.max(batch.id);
        }
        if let Some(sequence) = sequence {
            self.queues[at].sequencer.assign(&mut batch, sequence);
        }
        self.send_produce(cx, at, batch, bytes, effects);
    }

    fn send_produce(
        &mut self,
        cx: &mut Context,
        at: usize,
        mut batch: Batch<T>,
        bytes: Arc<Vec<u8>>,
        effects: &mut Effects<T>,
    ) {
        let intent = match batch.kind.expected_offset {
            _ if batch.needs_fence() => self.fence_intent(cx, &batch),
            _ if self.queues[at].must_query(&batch) => Intent::Query,
            Some(offset) => Intent::AppendAt(offset),
            None => Intent::Append,
        };
        let is_fence = matches!(intent, Intent::Fence { .. });

        let queue = &mut self.queues[at];
        let partition = &cx.topics.partitions[at];
        let Some(link) = cx.connections[queue.connection].open_link() else { return };
        // Before the queue moves to another connection, its last batch must be acknowledged. The acknowledgment proves
        // that the broker has received all earlier batches.
        let durability = match queue.needs_confirmation(partition) {
            _ if is_fence => Durability::QuorumDurable,
            true if !batch.kind.level.is_acknowledged() => Durability::LeaderMemory,
            _ => batch.kind.level,
        };
        let remaining_ms = batch.deadline.since(cx.now) / MILLIS;
        let timeout_ms = remaining_ms.clamp(1, u64::from(u32::MAX)) as u32;
        let produce = Produce {
            partition: partition.id,
            timeout_ms: if is_fence { FENCE_TIMEOUT_MS } else { timeout_ms },
            durability,
            want_stages: batch.kind.stages,
            check_delays: cx.topics[partition.topic].has_delays,
            sent_before: batch.outcome_unknown,
            former: batch.earlier.named(),
            name_tag: cx.topics[partition.topic].name_tag,
        };
        let frame_bytes = intent.frame_bytes(bytes.len());
        let end;
        let correlation;
        if durability.is_acknowledged() {
            let request = Request::Produce(ProduceRequest {
                partition: at,
                batch: batch.id,
                bytes: frame_bytes,
                id: partition.id,
                is_fence,
            });
            correlation = link.begin(request, cx.now.after(cx.config.request_nanos_max));
            end = link.order(correlation, frame_bytes);
        } else {
            queue.unconfirmed = batch.id;
            correlation = UNANSWERED | batch.id;
            end = link.order_unanswered(frame_bytes);
            link.unanswered.push_back(UnansweredBatch {
                end,
                partition: at,
                batch: batch.id,
                bytes: frame_bytes,
            });
        }
        link.produce_bytes += frame_bytes;
        let bytes = match intent {
            Intent::Append => {
                Outgoing::produce(produce.encode_head(correlation, bytes.len()), bytes)
            }
            _ => Outgoing::frames(produce.encode_request(intent, correlation, &bytes)),
        };
        if !batch.outcome_unknown {
            batch.sent_to = partition.id;
        }
        cx.counters.batches_sent += 1;
        cx.counters.batches_retried += u64::from(batch.refusal.is_some());
        cx.counters.bytes_sent += frame_bytes as u64;
        batch.state = BatchState::Sent { end };
        queue.in_flight.push_back(batch);
        effects.push(Effect::Send { link: link.id, bytes });
    }

    fn end_all_lingers(&mut self, cx: &mut Context) {
        while let Some((_, at, _)) = self.lingering.pop_front() {
            if let Some(batch) = self.queues[at].waiting.back_mut() {
                batch.linger_until = cx.now;
                self.wake_queue(cx, at);
            }
        }
    }

    /// Closes all open batches, so that they are sent immediately, and returns the flush that waits for them.
    pub(crate) fn flush(&mut self, cx: &mut Context, effects: &mut Effects<T>) -> FlushId {
        let id = self.flushes.request();
        for at in 0..self.queues.len() {
            if let Some(batch) = self.queues[at].waiting.back_mut() {
                batch.close();
                self.wake_queue(cx, at);
            }
        }
        self.report_flushes(effects);
        id
    }

    /// Reports the flushes whose records are all delivered or failed.
    fn report_flushes(&mut self, effects: &mut Effects<T>) {
        while let Some(flush) = self.flushes.take_finished() {
            effects.push(Effect::Flushed { flush });
        }
    }

    /// Called when records have been delivered or have failed, so that they no longer block their flush.
    pub(crate) fn on_records_done(&mut self, flush: u64, records: u64, effects: &mut Effects<T>) {
        self.flushes.on_done(flush, records);
        self.report_flushes(effects);
    }
}
