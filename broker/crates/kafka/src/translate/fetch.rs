//! Fetch: one fetch of the broker for all partitions. The stored batches go to the client as they are.
//!
//! The broker keeps no fetch sessions (KIP-227), so each request names all its partitions.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::{FetchDialect, Refusal, Reply, Request};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{KAFKA_FETCH_PARTITIONS_MAX, RETRY_AFTER_MS};
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{Fetch, FetchPartition, FetchedPartition};

use super::placement::NO_NODE;
use crate::codec::Records;
use crate::message::{
    FetchRequest, FetchRequestPartition, FetchResponse, FetchResponseAbortedTransaction,
    FetchResponseLeaderIdAndEpoch, FetchResponseNodeEndpoint, FetchResponsePartition,
    FetchResponseTopic,
};
use crate::{Broker, KafkaError, ids};

/// The first version that names topics by their ids.
const TOPIC_IDS_FROM: i16 = 13;
/// The first version whose clients know `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_FROM: i16 = 6;
pub(super) const READ_COMMITTED: i8 = 1;

/// Further reads of one fetch behind empty batches. A read ends with its segment, and few segments end with such a batch.
const READS_BEHIND_EMPTY_MAX: usize = 4;

/// A partition of the request that exists.
struct Wanted {
    partition: ids::Partition,
    /// Index of its topic in the response, and its index in that topic.
    position: (usize, usize),
    /// `None`: the partition has an error already.
    fetch: Option<FetchPartition>,
}

/// The result of the broker's fetch for one partition.
struct Found {
    result: FetchedPartition,
    batches: Vec<Piece>,
    /// The offset behind the batches, if there are some and compaction has emptied them all.
    end_of_empty_batches: Option<Offset>,
}

pub(super) async fn fetch(broker: &Broker, request: FetchRequest) -> FetchResponse {
    // The epochs 0 and -1 begin and end a session. Each other epoch continues one.
    if !matches!(request.session_epoch, 0 | -1) {
        let error_code = KafkaError::FETCH_SESSION_ID_NOT_FOUND;
        return FetchResponse { error_code, ..Default::default() };
    }
    if broker.withholds_records() {
        // Clients accept a response without partitions only if it has a throttle time.
        let throttle_time_ms = broker.fetch_throttle_ms().max(1);
        return FetchResponse { throttle_time_ms, ..Default::default() };
    }
    let (mut response, wanted) = resolve(broker, &request);
    let partitions: Vec<_> = wanted.iter().filter_map(|wanted| wanted.fetch).collect();
    if partitions.len() > KAFKA_FETCH_PARTITIONS_MAX {
        return broker.disconnect("a fetch names more than 32,768 partitions").await;
    }
    // The client must learn of errors at once.
    let has_errors = response.responses.iter().map(|topic| topic.partitions.len()).sum::<usize>()
        > partitions.len();
    let mut found = read(broker, &request, partitions.clone(), !has_errors).await;
    read_behind_empty_batches(broker, &request, &partitions, &mut found).await;
    let has_empty_batches = found.values().any(|found| found.end_of_empty_batches.is_some());
    let has_records = found
        .values()
        .any(|found| !found.batches.is_empty() && found.end_of_empty_batches.is_none());

    let view = broker.view();
    let mut room = Room::new(request.max_bytes);
    let mut is_overloaded = false;
    for Wanted { partition, position, fetch } in wanted {
        let answer = &mut response.responses[position.0].partitions[position.1];
        if let Some((fetch, found)) = fetch.zip(found.remove(&partition.id)) {
            is_overloaded |= found.result.error == Some(ErrorCode::Overloaded);
            fill(answer, &found.result, broker.version());
            answer.records = Records::Stored(room.admit(found.batches, fetch.bytes_max));
            if found.result.error == Some(ErrorCode::Moved) {
                let follower = view.follower_node_in_rack(partition.lane, &request.rack_id);
                answer.preferred_read_replica = follower.map_or(NO_NODE, |node| node.id);
            }
        }
        answer.current_leader =
            name_leader(&view, partition.lane, answer.error_code, &mut response.node_endpoints);
    }
    // Consumers know no error for an overload, and some make no progress with empty batches. Both would ask again at once.
    if (is_overloaded || has_empty_batches) && !has_records {
        broker.sleep(Nanos::from_millis(RETRY_AFTER_MS.into())).await;
    }
    response.throttle_time_ms = broker.fetch_throttle_ms();
    response
}

/// Returns a response in which each partition has its place, and the partitions that exist.
fn resolve(broker: &Broker, request: &FetchRequest) -> (FetchResponse, Vec<Wanted>) {
    let view = broker.view();
    let mut responses = Vec::new();
    let mut wanted = Vec::new();
    let mut seen = BTreeSet::new();
    for asked in request.topics.iter().filter(|topic| !topic.partitions.is_empty()) {
        let topic = match broker.version() >= TOPIC_IDS_FROM {
            true => broker.topic_by_uuid(&view, Operation::Read, asked.topic_id),
            false => broker.topic_by_name(&view, Operation::Read, &asked.topic),
        };

        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for asked in &asked.partitions {
            let mut answer = FetchResponsePartition {
                partition_index: asked.partition,
                high_watermark: -1,
                aborted_transactions: (request.isolation_level == READ_COMMITTED).then(Vec::new),
                ..Default::default()
            };
            match topic.and_then(|topic| ids::partition(topic, asked.partition)) {
                Ok(partition) if !seen.insert(partition.id) => continue,
                Ok(partition) => {
                    let fetch = plan(&view, partition, asked);
                    answer.error_code = fetch.err().unwrap_or_default();
                    let position = (responses.len(), partitions.len());
                    wanted.push(Wanted { partition, position, fetch: fetch.ok() });
                }
                Err(error) => answer.error_code = error,
            }
            partitions.push(answer);
        }

        let topic = asked.topic.clone();
        let topic_id = asked.topic_id;
        responses.push(FetchResponseTopic { topic, topic_id, partitions });
    }
    (FetchResponse { responses, ..Default::default() }, wanted)
}

fn plan(
    view: &View,
    partition: ids::Partition,
    asked: &FetchRequestPartition,
) -> Result<FetchPartition, KafkaError> {
    ids::check_leader_epoch(view, partition.lane, asked.current_leader_epoch)?;
    let offset = u64::try_from(asked.fetch_offset).map_err(|_| KafkaError::OFFSET_OUT_OF_RANGE)?;
    let bytes_max = not_negative(asked.partition_max_bytes);
    Ok(FetchPartition { partition: partition.id, offset: Offset(offset), bytes_max })
}

fn not_negative(value: i32) -> u32 {
    value.max(0).cast_unsigned()
}

/// Replaces a partition's batches by later ones if none of them has a record. kafkajs would ask for them for ever.
///
/// At the end of a partition an empty batch stays, since it leads the other clients to the high watermark.
async fn read_behind_empty_batches(
    broker: &Broker,
    request: &FetchRequest,
    partitions: &[FetchPartition],
    found: &mut BTreeMap<PartitionId, Found>,
) {
    for _ in 0..READS_BEHIND_EMPTY_MAX {
        let behind_empty = |wanted: &FetchPartition| {
            let found = found.get(&wanted.partition)?;
            let offset =
                found.end_of_empty_batches.filter(|end| *end < found.result.committed_end)?;
            Some(FetchPartition { offset, ..*wanted })
        };
        let behind = partitions.iter().filter_map(behind_empty).collect();
        let mut later = read(broker, request, behind, false).await;
        later.retain(|_, later| !later.batches.is_empty());
        if later.is_empty() {
            return;
        }
        found.append(&mut later);
    }
}

/// Makes the broker's fetch. With `may_wait` it is the long poll that the client has asked for.
async fn read(
    broker: &Broker,
    request: &FetchRequest,
    partitions: Vec<FetchPartition>,
    may_wait: bool,
) -> BTreeMap<PartitionId, Found> {
    if partitions.is_empty() {
        return BTreeMap::new();
    }

    let ids: Vec<PartitionId> = partitions.iter().map(|wanted| wanted.partition).collect();
    let rack = Some(request.rack_id.as_str()).filter(|rack| !rack.is_empty());
    let fetch = Fetch {
        wait_max_ms: if may_wait { not_negative(request.max_wait_ms) } else { 0 },
        bytes_min: not_negative(request.min_bytes),
        bytes_max: not_negative(request.max_bytes),
        partitions,
        // A client without a rack reaches a follower only by mistake, and must look for the leader.
        any_replica: rack.is_some(),
        read_committed: request.isolation_level == READ_COMMITTED,
    };
    let dialect = FetchDialect::Kafka { rack: rack.map(Into::into) };

    let results = match broker.call(Request::Fetch(fetch, dialect)).await {
        Ok(Reply::Fetched { partitions, .. }) => partitions,
        Ok(reply) => unreachable!("a fetch was answered with {reply:?}"),
        Err(Refusal { code, .. }) => {
            ids.into_iter().map(|id| FetchedPartition::refused(id, code)).collect()
        }
    };

    // The entries of all partitions come as one list. Each result says how many of its bytes are that partition's.
    let mut entries = broker.take_fetched().into_iter();
    let mut found = BTreeMap::new();
    for result in results {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut has_records = false;
        let mut end = None;
        while bytes < result.bytes as usize
            && let Some(entry) = entries.next()
        {
            bytes += entry.entry_bytes;
            batches.extend(entry.batch);
            has_records |= entry.has_records;
            end = Some(entry.next_offset);
        }
        let end_of_empty_batches = end.filter(|_| !has_records);
        found.insert(result.partition, Found { result, batches, end_of_empty_batches });
    }
    found
}

/// Sets error and bounds. Java's consumer fails on any code that is not named here.
fn fill(answer: &mut FetchResponsePartition, result: &FetchedPartition, version: i16) {
    answer.error_code = match result.error {
        // The bounds are unknown, and stay -1.
        Some(ErrorCode::Overloaded) => return,
        None | Some(ErrorCode::Moved) => KafkaError::NONE,
        Some(ErrorCode::OffsetOutOfRange) => KafkaError::OFFSET_OUT_OF_RANGE,
        Some(ErrorCode::UnknownPartition) => KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
        Some(ErrorCode::AccessDenied) => KafkaError::TOPIC_AUTHORIZATION_FAILED,
        Some(ErrorCode::RangeCorrupt) => KafkaError::CORRUPT_MESSAGE,
        Some(ErrorCode::StorageUnavailable) if version >= STORAGE_ERROR_FROM => {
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

/// Tells a client that has asked the wrong node where the leader is. That saves it a Metadata request (KIP-951).
pub(super) fn name_leader(
    view: &View,
    lane: LaneId,
    error: KafkaError,
    endpoints: &mut Vec<FetchResponseNodeEndpoint>,
) -> FetchResponseLeaderIdAndEpoch {
    let is_misdirected =
        matches!(error, KafkaError::NOT_LEADER_OR_FOLLOWER | KafkaError::FENCED_LEADER_EPOCH);
    let Some(leader) = is_misdirected.then(|| view.leader_node(lane)).flatten() else {
        return FetchResponseLeaderIdAndEpoch::default();
    };
    if endpoints.iter().all(|known| known.node_id != leader.id) {
        endpoints.push(FetchResponseNodeEndpoint {
            node_id: leader.id,
            host: leader.host.into(),
            port: leader.port.into(),
            rack: leader.rack.map(Into::into),
        });
    }
    FetchResponseLeaderIdAndEpoch {
        leader_id: leader.id,
        leader_epoch: view.kafka_leader_epoch(lane),
    }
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

    /// Returns those first batches of a partition that fit.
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
