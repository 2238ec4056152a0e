//! Fetch: a single native fetch for all partitions. Stored batches are sent to the client unchanged.
//!
//! A full fetch lists all its partitions and may start a session, which `incremental_fetch.rs` continues. For a lagging
//! consumer, `sub_fetches.rs` adds more sub-fetches.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::{FetchDialect, Refusal, Reply, Request, SubFetchKind};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{KAFKA_FETCH_PARTITIONS_MAX, RETRY_AFTER_MS};
use corelog_controller::{LaneAssignment, Topic, View};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Fetch, FetchPartition, FetchedPartition};

use super::fetch_answer::{FetchAnswer, WrittenTopics};
use super::incremental_fetch::{continue_session, open_session};
use super::placement::NO_NODE;
use super::sub_fetches::fill_response;
use crate::codec::{Records, Uuid, Writer};
use crate::fetch_session::Position;
use crate::message::{
    Api, FetchRequest, FetchRequestTopic, FetchResponse, FetchResponseAbortedTransaction,
    FetchResponsePartition, FetchResponseTopic, LeaderIdAndEpoch, NodeEndpoint,
};
use crate::{Broker, ClientFamily, KafkaError, ids};

/// The first version that names topics by their ids.
const TOPIC_IDS_FROM: i16 = 13;
/// The first version whose clients know `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_FROM: i16 = 6;
pub(super) const READ_COMMITTED: i8 = 1;

/// Maximum number of extra reads that one fetch makes to skip empty batches. A read stops at the end of its segment,
/// and few segments end with an empty batch.
const READS_BEHIND_EMPTY_MAX: usize = 4;

/// Looking up this many topics takes about one time slice, and so does building their responses.
const TOPICS_PER_TURN: usize = 250;
/// Number of partition results that are processed in one time slice.
const RESULTS_PER_TURN: usize = 1_000;

/// Heap bytes that each partition needs between the end of the read and the encoding of the response, assuming a long
/// topic name.
pub(super) const ANSWER_BYTES: usize = 640;

/// The topics and partitions of a response, in response order. A long poll keeps this plan instead of the much larger
/// request.
#[derive(Default)]
pub(super) struct Plan {
    topics: Vec<PlannedTopic>,
    partitions: Vec<Wanted>,
}

#[derive(Clone)]
struct PlannedTopic {
    name: Box<str>,
    id: Uuid,
    partition_count: usize,
}

struct Wanted {
    position: Position,
    /// `None` if the partition is unknown or forbidden.
    partition: Option<ids::Partition>,
    /// The reason not to read the partition, or `NONE`.
    error: KafkaError,
}

/// One sub-fetch: a single native fetch made for a Kafka fetch.
pub(super) struct SubFetch {
    pub kind: SubFetchKind,
    pub partitions: Vec<FetchPartition>,
    pub bytes_max: u32,
    /// The longest time to wait for records. A sub-fetch that waits is a long poll.
    pub wait_max_ms: u32,
}

/// The result of the native fetch for one partition.
pub(super) struct Found {
    pub result: FetchedPartition,
    pub batches: Vec<Piece>,
    /// The offset after the batches that were read, if any.
    pub end: Option<Offset>,
    /// Whether the batches that were read contain any records. False if compaction has emptied them all.
    has_records: bool,
}

impl SubFetch {
    pub fn first(
        request: &FetchRequest,
        partitions: Vec<FetchPartition>,
        wait_max_ms: u32,
    ) -> Self {
        let bytes_max = not_negative(request.max_bytes);
        Self { kind: SubFetchKind::First, partitions, bytes_max, wait_max_ms }
    }
}

impl Found {
    pub fn end_of_empty_batches(&self) -> Option<Offset> {
        self.end.filter(|_| !self.has_records)
    }

    pub fn readable_end(&self, request: &FetchRequest) -> Offset {
        let read_committed = request.isolation_level == READ_COMMITTED;
        if read_committed { self.result.stable_end } else { self.result.committed_end }
    }

    /// Appends the result of a later sub-fetch. The later result's offset bounds replace the earlier ones, because the
    /// later bounds cover the batches of both sub-fetches.
    pub fn append(&mut self, mut later: Self) {
        // A transaction may have batches in both sub-fetches. Clients expect each aborted transaction to be listed
        // once, in offset order.
        let aborted = &mut later.result.aborted;
        aborted.append(&mut self.result.aborted);
        aborted.sort_by_key(|range| range.first);
        aborted.dedup();

        self.result = later.result;
        self.batches.append(&mut later.batches);
        self.end = later.end;
        self.has_records |= later.has_records;
    }
}

pub(super) async fn fetch(broker: &Broker, mut request: FetchRequest) -> FetchAnswer {
    // Only brokers send this field. Drop it so that it does not hold unaccounted memory during the wait.
    request.cluster_id = None;

    // Epochs 0 and -1 open and close a session. Any other epoch continues one.
    if !matches!(request.session_epoch, 0 | -1) {
        return continue_session(broker, request).await.into();
    }
    let session = broker.fetch_session();
    if request.session_epoch == 0 || session.borrow().id() == Some(request.session_id) {
        session.borrow().close();
    }
    if broker.withholds_records() {
        return throttled(broker).into();
    }

    request.forgotten_topics_data = Vec::new();
    let plan = Plan::of_request(broker, std::mem::take(&mut request.topics)).await;
    let wait_ms = not_negative(request.max_wait_ms);
    if request.session_epoch == -1 {
        return answer_without_session(broker, &request, plan, wait_ms).await;
    }
    let mut response = answer(broker, &request, &plan, wait_ms).await;
    response.session_id = open_session(broker, &request, &plan, &response);
    response.into()
}

/// The response for a throttled client. It lists no partitions, so its throttle time must be at least 1 ms: clients
/// reject an empty response to a full fetch unless it is throttled.
pub(super) fn throttled(broker: &Broker) -> FetchResponse {
    FetchResponse { throttle_time_ms: broker.fetch_throttle_ms().max(1), ..Default::default() }
}

/// Reads the partitions of a plan, and returns a response with all of them.
pub(super) async fn answer(
    broker: &Broker,
    request: &FetchRequest,
    plan: &Plan,
    wait_ms: u32,
) -> FetchResponse {
    let found = read_plan(broker, request, plan, wait_ms).await;
    let mut builder = ResponseBuilder::new(broker, request, &plan.partitions, found);
    let responses = plan.topics.iter().map(|topic| builder.next_topic(topic.clone())).collect();
    FetchResponse { responses, ..builder.finish() }
}

/// Like [`answer`], but time-sliced, because without a session every response lists all of the consumer's topics.
async fn answer_without_session(
    broker: &Broker,
    request: &FetchRequest,
    plan: Plan,
    wait_ms: u32,
) -> FetchAnswer {
    let found = read_plan(broker, request, &plan, wait_ms).await;
    let mut builder = ResponseBuilder::new(broker, request, &plan.partitions, found);

    // An encoded topic is smaller than the plan and result that it replaces, so the memory already accounted for is
    // enough.
    let count = plan.topics.len();
    let mut writer = Writer::new(FetchRequest::version(broker.version()));
    for (index, topic) in plan.topics.into_iter().enumerate() {
        writer.write(&builder.next_topic(topic));
        if (index + 1).is_multiple_of(TOPICS_PER_TURN) {
            broker.take_turn().await;
        }
    }
    FetchAnswer { response: builder.finish(), topics: Some(WrittenTopics { count, writer }) }
}

async fn read_plan(
    broker: &Broker,
    request: &FetchRequest,
    plan: &Plan,
    wait_ms: u32,
) -> BTreeMap<PartitionId, Found> {
    let mut partitions: Vec<_> = plan.partitions.iter().filter_map(Wanted::fetch).collect();
    if partitions.len() > KAFKA_FETCH_PARTITIONS_MAX {
        return broker.disconnect("a fetch names more than 32,768 partitions").await;
    }
    partitions.shrink_to_fit();
    let held_bytes = plan.heap_bytes() + 2 * (size_of_val(&partitions[..]) + request.rack_id.len());
    broker.hold_only(held_bytes);

    // Errors must reach the client immediately.
    let wait_ms = if partitions.len() < plan.partitions.len() { 0 } else { wait_ms };
    let mut found =
        read(broker, request, SubFetch::first(request, partitions.clone(), wait_ms)).await;
    let held_bytes = held_bytes + 2 * found.len() * size_of::<Found>();
    broker.hold_only(held_bytes);
    read_behind_empty_batches(broker, request, &partitions, &mut found).await;
    fill_response(broker, request, &partitions, &mut found, held_bytes).await;

    // Delay a response without records in three cases: the broker is overloaded, a failed read is being hidden from the
    // client, or only empty batches were found. Without the delay, the consumer would retry immediately. In the first
    // two cases, there is no error code that would make it back off. In the third, some consumers do not advance past
    // the empty batches.
    let has_silent_error = found.values().any(|Found { result, .. }| {
        result.error == Some(ErrorCode::Overloaded) || hides_failed_read(broker, request, result)
    });
    let has_empty_batches = found.values().any(|found| found.end_of_empty_batches().is_some());
    let has_records = found.values().any(|found| found.has_records);
    if (has_silent_error || has_empty_batches) && !has_records {
        broker.sleep(Nanos::from_millis(RETRY_AFTER_MS.into())).await;
    }
    if plan.topics.len() >= TOPICS_PER_TURN {
        broker.take_turn().await;
    }
    found
}

/// Turns the results of a plan into the topics of its response.
struct ResponseBuilder<'a> {
    broker: &'a Broker,
    request: &'a FetchRequest,
    /// The partitions of the topics that are still to come.
    wanted: &'a [Wanted],
    found: BTreeMap<PartitionId, Found>,
    room: Room,
    node_endpoints: Vec<NodeEndpoint>,
}

impl<'a> ResponseBuilder<'a> {
    fn new(
        broker: &'a Broker,
        request: &'a FetchRequest,
        wanted: &'a [Wanted],
        found: BTreeMap<PartitionId, Found>,
    ) -> Self {
        let room = Room::new(request.max_bytes);
        Self { broker, request, wanted, found, room, node_endpoints: Vec::new() }
    }

    /// Builds the response for the next topic. Must be called with the topics in plan order.
    fn next_topic(&mut self, topic: PlannedTopic) -> FetchResponseTopic {
        let view = self.broker.view();
        let (own, later) = self.wanted.split_at(topic.partition_count);
        self.wanted = later;
        FetchResponseTopic {
            topic: topic.name.into(),
            topic_id: topic.id,
            partitions: own.iter().map(|wanted| self.answer_partition(&view, wanted)).collect(),
        }
    }

    fn answer_partition(&mut self, view: &View, wanted: &Wanted) -> FetchResponsePartition {
        let Self { broker, request, found, room, node_endpoints, .. } = self;
        let mut answer = FetchResponsePartition {
            partition_index: wanted.position.index,
            error_code: wanted.error,
            high_watermark: -1,
            aborted_transactions: (request.isolation_level == READ_COMMITTED).then(Vec::new),
            ..Default::default()
        };
        let Some(partition) = wanted.partition else { return answer };

        if let Some(mut found) = found.remove(&partition.id) {
            if hides_failed_read(broker, request, &found.result) {
                found.result.error = None;
            }

            // kafka-go passes a storage error on to the application, which then usually stops.
            let retries_storage_error =
                broker.version() >= STORAGE_ERROR_FROM && !may_be_kafka_go(broker, request);
            fill(&mut answer, &found.result, retries_storage_error);
            if found.batches.is_empty() && found.end_of_empty_batches().is_some() {
                // Only empty batches were found, and they are not sent to kafka-go. If a response has no batches
                // although the fetch position is below the high watermark, kafka-go considers the response broken. So
                // report the position as the high watermark.
                answer.high_watermark = wanted.position.offset;
                answer.last_stable_offset = answer.last_stable_offset.min(wanted.position.offset);
            }

            let bytes_max = not_negative(wanted.position.bytes_max);
            let batches = room.admit(found.batches, bytes_max);
            // A moved partition's batches have the epochs of its new lane, which may be lower than those of its old one.
            // librdkafka would then stop committing offsets, because it compares their epochs first.
            answer.records = match i32::try_from(partition.assignment.epoch_base) {
                Ok(leader_epoch @ 1..) if !batches.is_empty() => {
                    Records::StoredWithEpoch { batches, leader_epoch }
                }
                _ => Records::Stored(batches),
            };
            if found.result.error == Some(ErrorCode::Moved) {
                let follower = view.follower_node_in_rack(partition.id, &request.rack_id);
                answer.preferred_read_replica = follower.map_or(NO_NODE, |node| node.id);
            }
        }
        answer.current_leader =
            name_leader(broker, view, partition.assignment, answer.error_code, node_endpoints);
        answer
    }

    /// Returns the response without its topics.
    fn finish(self) -> FetchResponse {
        let throttle_time_ms = self.broker.fetch_throttle_ms();
        FetchResponse {
            throttle_time_ms,
            node_endpoints: self.node_endpoints,
            ..Default::default()
        }
    }
}

/// Finds a topic that the client may read, by name or id depending on the request version.
pub(super) fn find_topic<'v>(
    broker: &Broker,
    view: &'v View,
    name: &str,
    id: Uuid,
) -> Result<&'v Topic, KafkaError> {
    let topic = match broker.version() >= TOPIC_IDS_FROM {
        true => broker.topic_by_uuid(view, Operation::Read, id),
        false => broker.topic_by_name(view, Operation::Read, name),
    };
    topic.map(|topic| &**topic)
}

impl Plan {
    /// Builds the plan for a request's topics, skipping duplicate partitions.
    async fn of_request(broker: &Broker, topics: Vec<FetchRequestTopic>) -> Self {
        let view = broker.view();
        let mut plan = Self::default();
        let mut seen = BTreeSet::new();
        for asked in topics.into_iter().filter(|topic| !topic.partitions.is_empty()) {
            if (plan.topics.len() + 1).is_multiple_of(TOPICS_PER_TURN) {
                broker.take_turn().await;
            }

            let topic = find_topic(broker, &view, &asked.topic, asked.topic_id);
            let count_before = plan.partitions.len();
            for asked in &asked.partitions {
                let wanted = Wanted::new(topic, asked.into());
                if wanted.partition.is_none_or(|partition| seen.insert(partition.id)) {
                    plan.partitions.push(wanted);
                }
            }
            let partition_count = plan.partitions.len() - count_before;
            plan.topics.push(PlannedTopic {
                name: asked.topic.into(),
                id: asked.topic_id,
                partition_count,
            });
        }

        plan.topics.shrink_to_fit();
        plan.partitions.shrink_to_fit();
        plan
    }

    /// Builds the plan for a session's partitions. Their order is preserved, so a topic may appear several times.
    /// Returns `None` if a topic has been deleted.
    pub fn of_session(broker: &Broker, positions: &[(PartitionId, Position)]) -> Option<Self> {
        let view = broker.view();
        let mut plan = Self::default();
        for &(partition, position) in positions {
            let topic = view.state().topic_of(partition)?;
            let id = ids::topic_uuid(broker.cluster(), topic);
            match plan.topics.last_mut().filter(|last| last.id == id) {
                Some(last) => last.partition_count += 1,
                None => plan.topics.push(PlannedTopic {
                    name: Box::from(&*topic.name),
                    id,
                    partition_count: 1,
                }),
            }
            let allowed = find_topic(broker, &view, &topic.name, id);
            plan.partitions.push(Wanted::new(allowed, position));
        }
        Some(plan)
    }

    /// Returns the fetch position of each partition, or `None` if any partition is unknown or forbidden.
    pub fn positions(&self) -> Option<Vec<(PartitionId, Position)>> {
        self.partitions.iter().map(|wanted| Some((wanted.partition?.id, wanted.position))).collect()
    }

    fn heap_bytes(&self) -> usize {
        let name_bytes: usize = self.topics.iter().map(|topic| topic.name.len()).sum();
        name_bytes
            + self.topics.capacity() * size_of::<PlannedTopic>()
            + self.partitions.capacity() * size_of::<Wanted>()
    }
}

impl Wanted {
    fn new(topic: Result<&Topic, KafkaError>, position: Position) -> Self {
        let partition = topic.and_then(|topic| ids::partition(topic, position.index));
        let error = match partition {
            Err(error) => error,
            Ok(_) if position.offset < 0 => KafkaError::OFFSET_OUT_OF_RANGE,
            Ok(_) => KafkaError::NONE,
        };
        Self { position, partition: partition.ok(), error }
    }

    fn fetch(&self) -> Option<FetchPartition> {
        Some(FetchPartition {
            partition: self.partition.filter(|_| self.error == KafkaError::NONE)?.id,
            offset: Offset(self.position.offset.cast_unsigned()),
            bytes_max: not_negative(self.position.bytes_max),
        })
    }
}

pub(super) fn not_negative(value: i32) -> u32 {
    value.max(0).cast_unsigned()
}

/// If all batches read from a partition are empty, replaces them with later batches. kafkajs would otherwise fetch the
/// same empty batches forever.
///
/// An empty batch at the end of a partition is kept, because it lets the other clients advance to the high watermark.
async fn read_behind_empty_batches(
    broker: &Broker,
    request: &FetchRequest,
    partitions: &[FetchPartition],
    found: &mut BTreeMap<PartitionId, Found>,
) {
    // Empty batches are rare, and this scan is much faster than looking up each partition.
    if found.values().all(|found| found.end_of_empty_batches().is_none()) {
        return;
    }

    for _ in 0..READS_BEHIND_EMPTY_MAX {
        let behind_empty = |wanted: &FetchPartition| {
            let found = found.get(&wanted.partition)?;
            let offset =
                found.end_of_empty_batches().filter(|end| *end < found.result.committed_end)?;
            Some(FetchPartition { offset, ..*wanted })
        };
        let behind = partitions.iter().filter_map(behind_empty).collect();
        let mut later = read(broker, request, SubFetch::first(request, behind, 0)).await;
        later
            .retain(|_, later| !later.batches.is_empty() || later.end_of_empty_batches().is_some());
        if later.is_empty() {
            return;
        }
        found.append(&mut later);
    }
}

/// Makes one native fetch.
pub(super) async fn read(
    broker: &Broker,
    request: &FetchRequest,
    sub_fetch: SubFetch,
) -> BTreeMap<PartitionId, Found> {
    let SubFetch { kind, partitions, bytes_max, wait_max_ms } = sub_fetch;
    if partitions.is_empty() {
        return BTreeMap::new();
    }

    let ids: Vec<PartitionId> = partitions.iter().map(|wanted| wanted.partition).collect();
    let rack = Some(request.rack_id.as_str()).filter(|rack| !rack.is_empty());
    let fetch = Fetch {
        wait_max_ms,
        bytes_min: not_negative(request.min_bytes),
        bytes_max,
        partitions,
        // If a client without a rack reaches a follower, it has done so by mistake and must look for the leader.
        any_replica: rack.is_some(),
        read_committed: request.isolation_level == READ_COMMITTED,
    };
    let dialect = FetchDialect::Kafka { rack: rack.map(Into::into), sub_fetch: kind };

    let results = match broker.call(Request::Fetch(fetch, dialect)).await {
        Ok(Reply::Fetched { partitions, .. }) => partitions,
        Ok(reply) => unreachable!("a fetch was answered with {reply:?}"),
        Err(Refusal { code, .. }) => {
            ids.into_iter().map(|id| FetchedPartition::refused(id, code)).collect()
        }
    };

    // The entries of all partitions arrive as one list. Each result says how many of the list's bytes belong to its
    // partition.
    let mut entries = broker.take_fetched().into_iter();
    // An empty batch makes kafka-go read the partition again, and two empty batches make it panic.
    let takes_empty_batches = !may_be_kafka_go(broker, request);
    let mut found = BTreeMap::new();
    for result in results {
        if (found.len() + 1).is_multiple_of(RESULTS_PER_TURN) {
            // The map outlives this step, so it must be charged to the budget.
            broker.hold_more(2 * RESULTS_PER_TURN * size_of::<Found>());
            broker.take_turn().await;
        }

        let mut batches = Vec::new();
        let mut withheld = Vec::new();
        let mut bytes = 0;
        let mut has_records = false;
        let mut end = None;
        while bytes < result.bytes as usize
            && let Some(entry) = entries.next()
        {
            bytes += entry.entry_bytes;
            if entry.has_records || takes_empty_batches {
                batches.extend(entry.batch);
            } else {
                withheld.extend(entry.batch);
            }
            has_records |= entry.has_records;
            end = Some(entry.next_offset);
        }

        // Send the withheld empty batches after all, because a client can advance to the later records only by reading
        // them.
        if !has_records && end.is_some_and(|end| end < result.committed_end) {
            batches.append(&mut withheld);
        }
        found.insert(result.partition, Found { result, batches, end, has_records });
    }
    found
}

/// Guesses whether the client is kafka-go, which sends no client name but always uses version 10 without a session. A
/// wrong guess is harmless, because the responses tailored to kafka-go also work for other clients.
fn may_be_kafka_go(broker: &Broker, request: &FetchRequest) -> bool {
    broker.version() == 10 && request.session_epoch == -1
}

/// Whether a partition whose read failed is returned with no records and no error.
///
/// If one partition has an error, kafkajs drops the whole response and backs off, so a bucket outage would delay the
/// live records of all other partitions (I29). kafkajs sends no client name, and always uses version 11 without a
/// session.
fn hides_failed_read(broker: &Broker, request: &FetchRequest, result: &FetchedPartition) -> bool {
    // A replica that cannot serve any reads reports no offset bounds. Its clients must look for another leader.
    result.error == Some(ErrorCode::StorageUnavailable)
        && result.committed_end > Offset(0)
        && broker.client_family() == ClientFamily::Unnamed
        && broker.version() == 11
        && request.session_epoch == -1
}

/// Sets the error and the offset bounds. Only the error codes listed here are safe, because the Java consumer fails on
/// any other.
fn fill(
    answer: &mut FetchResponsePartition,
    result: &FetchedPartition,
    retries_storage_error: bool,
) {
    answer.error_code = match result.error {
        // The bounds are unknown, and stay -1.
        Some(ErrorCode::Overloaded) => return,
        None | Some(ErrorCode::Moved) => KafkaError::NONE,
        Some(ErrorCode::OffsetOutOfRange) => KafkaError::OFFSET_OUT_OF_RANGE,
        Some(ErrorCode::UnknownPartition) => KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
        Some(ErrorCode::AccessDenied) => KafkaError::TOPIC_AUTHORIZATION_FAILED,
        Some(ErrorCode::RangeCorrupt) => KafkaError::CORRUPT_MESSAGE,
        Some(ErrorCode::StorageUnavailable) if retries_storage_error => {
            KafkaError::KAFKA_STORAGE_ERROR
        }
        Some(_) => KafkaError::NOT_LEADER_OR_FOLLOWER,
    };
    if answer.error_code == KafkaError::NONE {
        answer.high_watermark = result.committed_end.0.cast_signed();
        answer.last_stable_offset = result.stable_end.0.cast_signed();
        if let Some(list) = &mut answer.aborted_transactions {
            list.extend(result.aborted.iter().map(|range| FetchResponseAbortedTransaction {
                producer_id: range.producer.0.cast_signed(),
                first_offset: range.first.0.cast_signed(),
            }));
        }
        answer.log_start_offset = result.log_start.0.cast_signed();
    }
}

/// Tells a client that contacted the wrong node where the leader is, which saves it a Metadata request (KIP-951).
pub(super) fn name_leader(
    broker: &Broker,
    view: &View,
    assignment: LaneAssignment,
    error: KafkaError,
    endpoints: &mut Vec<NodeEndpoint>,
) -> LeaderIdAndEpoch {
    let is_misdirected = error == KafkaError::NOT_LEADER_OR_FOLLOWER;
    let Some(leader) = is_misdirected.then(|| view.leader_node(assignment.lane)).flatten() else {
        return LeaderIdAndEpoch::default();
    };
    if endpoints.iter().all(|known| known.node_id != leader.id) {
        let leader = view.node_through(leader, broker.identity().listener);
        endpoints.push(NodeEndpoint {
            node_id: leader.id,
            host: leader.host.into(),
            port: leader.port.into(),
            rack: leader.rack.map(Into::into),
        });
    }
    LeaderIdAndEpoch { leader_id: leader.id, leader_epoch: view.kafka_leader_epoch(assignment) }
}

/// Kafka's rule for the size of a response: only its very first batch may exceed the limits (KIP-74).
struct Room {
    bytes_max: usize,
    used_bytes: usize,
}

impl Room {
    fn new(bytes_max: i32) -> Self {
        Self { bytes_max: not_negative(bytes_max) as usize, used_bytes: 0 }
    }

    fn is_unused(&self) -> bool {
        self.used_bytes == 0
    }

    /// Returns as many of a partition's leading batches as fit.
    fn admit(&mut self, mut batches: Vec<Piece>, partition_bytes_max: u32) -> Vec<Piece> {
        let end = self.bytes_max.min(self.used_bytes + partition_bytes_max as usize);
        let mut count = 0;
        for batch in &batches {
            if self.used_bytes + batch.len as usize > end && !self.is_unused() {
                break;
            }
            self.used_bytes += batch.len as usize;
            count += 1;
        }
        batches.truncate(count);
        batches
    }
}
