//! A Kafka producer. It has up to five requests in flight per connection, each with batches for several partitions.
//!
//! An idempotent producer retries a partition's oldest batch first, and treats error 46 as success. If that batch is
//! out of order or too old, the producer abandons the batches that it has sent, and continues in a new epoch. A
//! rewinding producer imitates kafkajs. Other producers never retry.

use std::collections::{BTreeMap, VecDeque};

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, InitProducerIdRequest, ProduceRequest, ProduceRequestPartition, ProduceRequestTopic,
};
use corelog_protocol::batch::{BatchBuilder, NewRecord, set_max_timestamp, set_producer};
use corelog_protocol::ids::ProducerId;

use super::client::{Client, Node, Reply, Route};
use super::metadata::{by_topic, is_retriable};
use super::{BACKOFF, MILLIS};
use crate::check::history::PartitionRef;
use crate::check::record::{RecordId, VALUE_BYTES_MIN, key_of, write_value};
use crate::kafka::records_of;
use crate::trace::Violation;
use crate::workload::topic_name;
use crate::world::Cx;

const OPEN_REQUESTS_MAX: usize = 5;
/// The mean interval between bursts is chosen so that this many bursts span the fault phase.
const BURSTS: u64 = 30;

#[derive(Debug)]
pub struct Producer {
    /// The producer's number in the history.
    number: u32,
    mode: Mode,
    /// Whether this idempotent producer sends one batch at a time to a partition, and takes its sequence number back
    /// after an error. The next batch then gets that number, whichever it is, and is built anew.
    rewinds: bool,
    delivery_timeout: u64,
    burst_at: u64,
    queues: BTreeMap<PartitionRef, Queue>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    /// Idempotent, but without a producer id yet. `ask_at` is `None` while the request is pending.
    NeedsId { ask_at: Option<u64> },
    /// `acks=all`.
    Idempotent(ProducerId),
    /// `acks=1`.
    OneAck,
    /// `acks=0`.
    NoAcks,
}

/// The unresolved batches of one partition, oldest first.
#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<Batch>,
    epoch: u16,
    next_sequence: u32,
    retry_at: u64,
    /// Whether the sequence numbers cannot continue. A new epoch starts once no batch is in flight.
    needs_epoch: bool,
    /// Whether several batches have had the current sequence number, in which case no broker can tell their retries
    /// from new batches.
    is_sequence_shared: bool,
    rewinds: bool,
}

struct Batch {
    ids: Vec<RecordId>,
    bytes: Vec<u8>,
    deadline: u64,
    /// Set by the first attempt.
    sequence: Option<u32>,
    /// Whether the batch was sent under a sequence number that it has given up.
    may_be_stored: bool,
    flight: Option<Flight>,
}

#[derive(Clone, Copy, Debug)]
struct Flight {
    node: Node,
    correlation: i32,
    /// Whether all earlier batches were resolved when this attempt began.
    was_oldest: bool,
    /// Whether the same node rejected the oldest batch with a retriable error while this attempt was in flight.
    is_behind_refused: bool,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} with sequence {:?}, {:?}", self.ids, self.sequence, self.flight)
    }
}

impl Producer {
    /// The first producer of a run is always idempotent.
    pub fn new(cx: &mut Cx, index: usize) -> Self {
        let roll = cx.below(4);
        let rewinds = roll == 2 && index > 0;
        let mode = match roll {
            0 if index > 0 => Mode::OneAck,
            1 if index > 0 => Mode::NoAcks,
            _ => Mode::NeedsId { ask_at: Some(0) },
        };
        let number = cx.checks_mut().history.add_producer();
        if matches!(mode, Mode::NeedsId { .. }) {
            cx.checks_mut().order.demand_strictly(number);
        }
        let delivery_timeout = if cx.chance(1, 4) { 1_000 * MILLIS } else { 20_000 * MILLIS };
        Self { number, mode, rewinds, delivery_timeout, burst_at: 0, queues: BTreeMap::new() }
    }

    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client) {
        if let Mode::NeedsId { ask_at } = &mut self.mode {
            if ask_at.take_if(|at| *at <= cx.now()).is_some() {
                client.send(cx, client.any_route(), &InitProducerIdRequest::default());
            }
            return;
        }
        if self.burst_at <= cx.now() && !cx.is_ending() {
            self.burst_at = cx.now() + cx.below(2 * cx.plan().end / BURSTS);
            // Often create several batches for one partition, so that they are pipelined.
            let places = cx.places();
            let mut place = places[0];
            for count in 0..1 + cx.below(8) {
                if count == 0 || cx.chance(1, 2) {
                    place = places[cx.below(places.len() as u64) as usize];
                }
                let batch = self.draw_batch(cx, place);
                let new = || Queue { rewinds: self.rewinds, ..Queue::default() };
                self.queues.entry(place).or_insert_with(new).batches.push_back(batch);
            }
        }
        self.queues.values_mut().for_each(|queue| queue.give_up_overdue(cx));
        while let Some((node, places)) = self.next_request(cx, client) {
            self.send_request(cx, client, node, &places);
        }
    }

    fn draw_batch(&self, cx: &mut Cx, place: PartitionRef) -> Batch {
        let mut builder = BatchBuilder::new(16 << 10, 100);
        let (mut ids, mut value) = (Vec::new(), Vec::new());
        // A batch with another count would be refused for good, as in Kafka.
        for _ in 0..if self.rewinds { 2 } else { 1 + cx.below(4) } {
            // An application's timestamps need not be in order.
            let timestamp = cx.wall_ms() - if cx.chance(1, 4) { cx.below(300) as i64 } else { 0 };
            let bytes = VALUE_BYTES_MIN + cx.below(400) as usize;
            let id = cx.checks_mut().history.on_send(self.number, place.topic, bytes, timestamp);
            write_value(id, bytes, &mut value);
            let key = key_of(id);
            let record =
                NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] };
            builder.push(&record).expect("the batch has room");
            ids.push(id);
        }
        let (bytes, deadline) = (builder.finish().to_vec(), cx.now() + self.delivery_timeout);
        Batch { ids, bytes, deadline, sequence: None, may_be_stored: false, flight: None }
    }

    /// Returns a node that has capacity for another request, and those of its partitions that have a batch to send.
    fn next_request(&self, cx: &Cx, client: &mut Client) -> Option<(Node, Vec<PartitionRef>)> {
        let mut ready = BTreeMap::<Node, Vec<PartitionRef>>::new();
        for (place, queue) in &self.queues {
            if queue.next_to_send(cx.now()).is_none() {
                continue;
            }
            let Some(leader) = client.leader(cx, *place) else { continue };
            // Without sequence numbers, batches stay in order only within one connection.
            let is_elsewhere =
                |batch: &Batch| batch.flight.is_some_and(|flight| flight.node != leader);
            let must_wait = self.mode == Mode::OneAck && queue.batches.iter().any(is_elsewhere);
            if !must_wait && client.open_count(Route::Data(leader)) < OPEN_REQUESTS_MAX {
                ready.entry(leader).or_default().push(*place);
            }
        }
        ready.pop_first()
    }

    fn send_request(
        &mut self,
        cx: &mut Cx,
        client: &mut Client,
        node: Node,
        places: &[PartitionRef],
    ) {
        let route = Route::Data(node);
        let stream = client.connect(cx, route);
        let (mut parts, mut indexes) = (Vec::new(), Vec::new());
        for (place, queue) in self.queues.iter_mut().filter(|(place, _)| places.contains(place)) {
            let index = queue.next_to_send(cx.now()).expect("the partition is ready");
            indexes.push((*place, index));
            let batch = queue.prepare(cx, index, self.mode);
            let now = cx.now();
            batch.ids.iter().for_each(|id| cx.checks_mut().order.on_sent(*id, stream as u64, now));
            let (index, records) = (place.partition as i32, records_of(&batch.bytes));
            parts.push((*place, ProduceRequestPartition { index, records }));
        }
        let topics =
            by_topic(parts).into_iter().map(|(topic, partition_data)| ProduceRequestTopic {
                name: topic_name(topic),
                topic_id: client.metadata.topic_id(topic),
                partition_data,
            });
        let acks = match self.mode {
            Mode::NoAcks => 0,
            Mode::OneAck => 1,
            _ => -1,
        };
        let request = ProduceRequest {
            transactional_id: None,
            acks,
            timeout_ms: 1_500,
            topic_data: topics.collect(),
        };
        let correlation = match self.mode {
            Mode::NoAcks => client.send_unanswered(cx, route, &request),
            _ => client.send(cx, route, &request),
        };
        for (place, index) in indexes {
            let queue = self.queues.entry(place).or_default();
            queue.batches[index].flight = Some(Flight {
                node,
                correlation,
                was_oldest: index == 0,
                is_behind_refused: false,
            });
            if self.mode == Mode::NoAcks {
                // The producer cannot tell when a batch has arrived, so a leader change may reorder its records.
                queue.batches[index].ids.iter().for_each(|id| cx.checks_mut().order.excuse(*id));
                queue.deliver(cx, place, index, None);
            }
        }
    }

    pub fn on_reply(&mut self, cx: &mut Cx, client: &mut Client, reply: &Reply) {
        if reply.key == InitProducerIdRequest::KEY {
            self.mode = match reply.response::<InitProducerIdRequest>() {
                Some(response) if response.error_code == KafkaError::NONE => {
                    Mode::Idempotent(ProducerId(response.producer_id.cast_unsigned()))
                }
                response => {
                    response.inspect(|response| reply.unexpected(cx, response.error_code));
                    Mode::NeedsId { ask_at: Some(cx.now() + BACKOFF) }
                }
            };
            return;
        }
        let response = reply.response::<ProduceRequest>();
        let mut results = BTreeMap::new();
        for topic in response.iter().flat_map(|response| &response.responses) {
            for answer in &topic.partition_responses {
                let place = client.metadata.place(&topic.name, topic.topic_id, answer.index);
                let leader = &answer.current_leader;
                client.metadata.on_leader_hint(place, leader.leader_id, leader.leader_epoch);
                results.insert(place, (answer.error_code, answer.base_offset));
            }
        }
        for (place, queue) in &mut self.queues {
            let is_answered = |batch: &Batch| {
                batch.flight.is_some_and(|flight| flight.correlation == reply.correlation)
            };
            let Some(index) = queue.batches.iter().position(is_answered) else { continue };
            let (error, base_offset) = match response {
                Some(_) => *results.get(place).expect("a result for each partition"),
                None => (KafkaError::REQUEST_TIMED_OUT, -1),
            };
            match error {
                KafkaError::NONE => queue.deliver(cx, *place, index, Some(base_offset as u64)),
                KafkaError::DUPLICATE_SEQUENCE_NUMBER => queue.on_duplicate(cx, *place, index),
                error => {
                    client.doubt_metadata(cx.now());
                    queue.on_error(cx, reply, index, error, self.mode);
                }
            }
        }
    }
}

impl Queue {
    /// The index of the batch that may be sent now.
    fn next_to_send(&self, now: u64) -> Option<usize> {
        let index = self.batches.iter().position(|batch| batch.flight.is_none())?;
        let goes_alone = self.batches[index].sequence.is_some() || self.rewinds;
        let is_due = !self.needs_epoch && self.retry_at <= now;
        (is_due && index < if goes_alone { 1 } else { OPEN_REQUESTS_MAX }).then_some(index)
    }

    /// Assigns a sequence number to a batch, unless it is a retry.
    fn prepare(&mut self, cx: &mut Cx, index: usize, mode: Mode) -> &Batch {
        let batch = &mut self.batches[index];
        match (mode, batch.sequence) {
            (Mode::Idempotent(id), None) => {
                set_producer(&mut batch.bytes, id, self.epoch, self.next_sequence);
                batch.sequence = Some(self.next_sequence);
                self.next_sequence += batch.ids.len() as u32;
            }
            (Mode::Idempotent(id), Some(_)) => {
                cx.count("Kafka batches retried");
                if cx.plan().may_forget_producers() {
                    cx.checks_mut().allow_repetition(id, &batch.ids);
                }
            }
            _ => {}
        }
        if let Mode::Idempotent(id) = mode
            && self.rewinds
        {
            // The broker corrects the maximum timestamp, so only the checksum tells the attempts apart.
            set_max_timestamp(&mut batch.bytes, cx.wall_ms());
            if self.is_sequence_shared {
                cx.checks_mut().allow_repetition(id, &batch.ids);
            }
        }
        batch
    }

    /// Every acknowledgment promises a commit, also with `acks=1`.
    fn deliver(
        &mut self,
        cx: &mut Cx,
        place: PartitionRef,
        index: usize,
        base_offset: Option<u64>,
    ) {
        let batch = self.batches.remove(index).expect("it was in flight");
        self.is_sequence_shared = false;
        cx.count_many("Kafka records delivered", batch.ids.len() as u64);
        for (delta, id) in (0..).zip(&batch.ids) {
            let offset = base_offset.map(|base| base + delta);
            let checked = cx.checks_mut().history.on_delivered(*id, place, offset, true);
            cx.check(checked);
        }
        if let Some(base) = base_offset {
            cx.checks_mut().history.on_committed(place, base + batch.ids.len() as u64);
        }
    }

    /// The Java client reports such a batch as delivered, without an offset, so it must have been on a disk.
    fn on_duplicate(&mut self, cx: &mut Cx, place: PartitionRef, index: usize) {
        let batch = &self.batches[index];
        if !cx.checks().disks.has_had_batch(&batch.bytes) {
            let text =
                format!("{batch:?} is reported as a duplicate in {place:?}, and was never stored");
            cx.violated(Violation::new("I1", text));
        }
        self.deliver(cx, place, index, None);
    }

    fn on_error(
        &mut self,
        cx: &mut Cx,
        reply: &Reply,
        index: usize,
        error: KafkaError,
        mode: Mode,
    ) {
        self.retry_at = cx.now() + BACKOFF;
        let batch = &mut self.batches[index];
        let flight = batch.flight.take().expect("it was in flight");
        let is_refused = is_retriable(error) || error == KafkaError::NOT_ENOUGH_REPLICAS;
        match (error, batch.sequence) {
            (KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER, Some(sequence)) if flight.was_oldest => {
                // A later batch may have overtaken this one on another connection. Nothing else explains the error.
                let is_latest = sequence + batch.ids.len() as u32 == self.next_sequence;
                if is_latest && !cx.plan().may_forget_producers() {
                    reply.unexpected(cx, error);
                }
                self.needs_epoch = true;
            }
            // librdkafka would start a new epoch, and its unacknowledged batches would be stored twice.
            (KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER, Some(sequence))
                if flight.is_behind_refused
                    && sequence + batch.ids.len() as u32 == self.next_sequence =>
            {
                reply.unexpected(cx, error);
            }
            (KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER, Some(_))
            | (KafkaError::REQUEST_TIMED_OUT, _) => {}
            _ if is_refused => {}
            _ => reply.unexpected(cx, error),
        }
        if is_refused && flight.was_oldest {
            let later = self.batches.iter_mut().filter_map(|batch| batch.flight.as_mut());
            for later in later.take_while(|later| later.node == flight.node) {
                later.is_behind_refused = true;
            }
        }
        if mode == Mode::OneAck {
            self.batches.remove(index).expect("it was in flight").fail(cx, is_refused);
        }
        if let Mode::Idempotent(id) = mode
            && self.rewinds
            && cx.chance(1, 2)
        {
            self.pass_sequence_on(cx, id);
        }
    }

    /// Lets the next batch overtake the one that has just failed, and gives it that batch's sequence number.
    fn pass_sequence_on(&mut self, cx: &mut Cx, producer: ProducerId) {
        if self.batches.len() < 2 {
            return;
        }
        cx.count("Kafka sequences rewound");
        cx.checks_mut().allow_repetition(producer, &self.batches[0].ids);
        self.next_sequence = self.batches[0].sequence.take().expect("it was in flight");
        self.batches[0].may_be_stored = true;
        self.batches.swap(0, 1);
        self.is_sequence_shared = true;
    }

    /// Fails the batches that have timed out, and starts a new epoch if the sequence numbers cannot continue.
    fn give_up_overdue(&mut self, cx: &mut Cx) {
        let now = cx.now();
        let is_overdue = |batch: &Batch| batch.deadline < now && batch.flight.is_none();
        let is_in_doubt = |batch: &Batch| batch.sequence.is_some() || self.is_sequence_shared;
        self.needs_epoch |=
            self.batches.front().is_some_and(|batch| is_overdue(batch) && is_in_doubt(batch));
        if self.needs_epoch && self.batches.iter().all(|batch| batch.flight.is_none()) {
            cx.count("Kafka producer epochs raised");
            while let Some(batch) = self.batches.pop_front_if(|batch| batch.sequence.is_some()) {
                // A lane that has forgotten the new epoch accepts a delayed batch from the old one.
                if cx.plan().may_forget_producers() {
                    batch.ids.iter().for_each(|id| cx.checks_mut().order.excuse(*id));
                }
                batch.fail(cx, false);
            }
            (self.epoch, self.next_sequence, self.needs_epoch) = (self.epoch + 1, 0, false);
            self.is_sequence_shared = false;
        }
        while let Some(batch) =
            self.batches.pop_front_if(|batch| is_overdue(batch) && batch.sequence.is_none())
        {
            batch.fail(cx, true);
        }
    }
}

impl Batch {
    /// `is_definite` is set if the batch was never sent, or the broker has confirmed that it is not stored.
    fn fail(self, cx: &mut Cx, is_definite: bool) {
        for id in self.ids {
            let checked = cx.checks_mut().history.on_failed(id, is_definite && !self.may_be_stored);
            cx.check(checked);
        }
    }
}
