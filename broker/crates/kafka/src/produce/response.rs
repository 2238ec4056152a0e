//! [`OpenProduce`]: collects the results of a request's batches into its response.

use corelog_api::refusal::Detail;
use corelog_api::{Refusal, Reply};
use corelog_base::io::connection::ListenerName;
use corelog_controller::view::View;
use corelog_protocol::access::ResourceKind;
use corelog_protocol::ids::{BrokerId, Epoch};
use corelog_protocol::{Durability, ErrorCode};
use smallvec::SmallVec;

use super::stream::TopicName;
use super::unconfirmed::Sequenced;
use crate::codec::{Encoded, Writer};
use crate::message::{
    LeaderIdAndEpoch, NodeEndpoint, ProduceRequest, ProduceResponseBatchIndexAndErrorMessage,
    ProduceResponsePartition, RequestHeader, encode_answer,
};
use crate::{KafkaError, ids};

/// A lower bound on the request timeout. Clients send timeouts as low as 0, because in Kafka the timeout covers only
/// the wait for followers. Here it also covers the append.
const TIMEOUT_MS_MIN: i32 = 1_000;
/// The first version whose clients know `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_FROM: i16 = 4;
/// The first version whose response can give the addresses of new leaders.
const NODE_ENDPOINTS_FROM: i16 = 10;

/// Estimated heap bytes of a request and, in the following constants, of its parts. The estimates include the lists'
/// spare capacity.
const REQUEST_BYTES: usize = 512;
const TOPIC_BYTES: usize = 2 * size_of::<OpenTopic>() + PARTITION_BYTES;
/// Includes the answer of a refused batch.
const PARTITION_BYTES: usize =
    2 * size_of::<OpenPartition>() + size_of::<ProduceResponsePartition>();
/// A topic's partition count is not trusted beyond this, because its partitions may never arrive.
const PARTITIONS_RESERVED_MAX: usize = 16;
const RECORD_ERROR_BYTES: usize = size_of::<ProduceResponseBatchIndexAndErrorMessage>();

/// A Produce request that has no response yet. Thousands may wait for one fsync, so a request with a single batch keeps
/// its lists inline, and the response is built only when it is complete.
#[derive(Debug)]
pub(super) struct OpenProduce {
    version: i16,
    correlation: i32,
    listener: ListenerName,
    /// The durability that the request asks for. `None` if its acks value is invalid.
    durability: Option<Durability>,
    timeout_ms: u32,
    topics: SmallVec<[OpenTopic; 1]>,
    /// The partitions of all topics, in request order.
    partitions: SmallVec<[OpenPartition; 1]>,
    node_endpoints: Vec<NodeEndpoint>,
    /// Number of parts without a result.
    open_count: usize,
    has_error: bool,
    held_bytes: usize,
}

/// The batch for one existing partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub partition: ids::Partition,
    pub bytes: usize,
    pub sequenced: Option<Sequenced>,
    /// Whether the topic stamps records with the log append time, which the response then reports.
    reports_append_time: bool,
}

#[derive(Debug)]
struct OpenTopic {
    name: TopicName,
    partition_count: usize,
}

#[derive(Debug)]
struct OpenPartition {
    index: i32,
    /// `None` if the batch was rejected without being read.
    part: Option<Part>,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// The batch has no result yet, or one without an offset.
    Unknown,
    Stored {
        base_offset: i64,
        log_append_time_ms: i64,
    },
    Rejected(KafkaError),
    Refused(Box<ProduceResponsePartition>),
}

impl OpenProduce {
    pub fn new(header: &RequestHeader, acks: i16, timeout_ms: i32, listener: ListenerName) -> Self {
        let durability = match acks {
            0 => Some(Durability::None),
            // `acks=1` is the default of some clients, so it must not lose a record when the leader changes. The
            // followers fsync in parallel with the leader, which makes the quorum cheap.
            1 | -1 => Some(Durability::QuorumDurable),
            _ => None,
        };
        Self {
            version: header.version,
            listener,
            correlation: header.correlation,
            durability,
            timeout_ms: if acks == 0 { 0 } else { timeout_ms.max(TIMEOUT_MS_MIN).cast_unsigned() },
            topics: SmallVec::new(),
            partitions: SmallVec::new(),
            node_endpoints: Vec::new(),
            open_count: 0,
            has_error: false,
            held_bytes: REQUEST_BYTES,
        }
    }

    pub fn version(&self) -> i16 {
        self.version
    }

    pub fn durability(&self) -> Option<Durability> {
        self.durability
    }

    /// The request's timeout, where 0 means no limit.
    pub fn timeout_ms(&self) -> u32 {
        self.timeout_ms
    }

    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub fn has_all_results(&self) -> bool {
        self.open_count == 0
    }

    pub fn add_topic(&mut self, name: TopicName, partition_count: usize) {
        self.partitions.reserve(partition_count.min(PARTITIONS_RESERVED_MAX));
        self.held_bytes += match &name {
            TopicName::Name(name) => TOPIC_BYTES + name.len(),
            TopicName::Id(_) => TOPIC_BYTES,
        };
        self.topics.push(OpenTopic { name, partition_count: 0 });
    }

    /// Adds a partition to the most recently added topic.
    fn add_partition(&mut self, partition: OpenPartition) {
        self.topics.last_mut().expect("a partition follows its topic").partition_count += 1;
        self.partitions.push(partition);
        self.held_bytes += PARTITION_BYTES;
    }

    /// Adds a partition whose batch is rejected without being read.
    pub fn add_refused(&mut self, index: i32, error: KafkaError) {
        self.add_partition(OpenPartition { index, part: None, outcome: Outcome::Rejected(error) });
        self.has_error = true;
    }

    /// Adds a partition whose batch will get a result.
    pub fn add_part(
        &mut self,
        index: i32,
        partition: ids::Partition,
        bytes: usize,
        reports_append_time: bool,
    ) {
        let part = Some(Part { partition, bytes, sequenced: None, reports_append_time });
        self.add_partition(OpenPartition { index, part, outcome: Outcome::Unknown });
        self.open_count += 1;
    }

    pub fn part(&self, number: usize) -> &Part {
        self.partitions[number].part.as_ref().expect("only a part has a number")
    }

    /// The part that was added last, with its number.
    pub fn last_part(&mut self) -> (usize, &mut Part) {
        let number = self.partitions.len() - 1;
        (number, self.partitions[number].part.as_mut().expect("a rejected batch is not read"))
    }

    /// Records a part's result and returns the part.
    pub fn on_result(
        &mut self,
        number: usize,
        result: Result<Reply, BatchRefusal>,
        view: &View,
    ) -> Part {
        let part = *self.part(number);
        self.open_count -= 1;
        self.partitions[number].outcome = match result {
            Ok(Reply::Produced(ack)) => Outcome::Stored {
                base_offset: ack.base_offset.0.cast_signed(),
                log_append_time_ms: if part.reports_append_time { ack.append_time } else { -1 },
            },
            Ok(_) => Outcome::Unknown,
            Err(refusal) => Outcome::Refused(Box::new(self.explain(&part, refusal, view))),
        };
        part
    }

    /// Returns the answer for a refused batch, without its index and offset.
    #[cold]
    fn explain(
        &mut self,
        part: &Part,
        refusal: BatchRefusal,
        view: &View,
    ) -> ProduceResponsePartition {
        let BatchRefusal { error, message, records, leader } = refusal;
        self.held_bytes += records.len() * (RECORD_ERROR_BYTES + message.len());
        self.has_error = true;

        let record_error = |index: u32| ProduceResponseBatchIndexAndErrorMessage {
            batch_index: index.cast_signed(),
            batch_index_error_message: Some(message.into()),
        };
        let is_misdirected = error == KafkaError::NOT_LEADER_OR_FOLLOWER;
        let leader = is_misdirected.then(|| self.name_leader(part, leader, view)).flatten();
        ProduceResponsePartition {
            error_code: match error {
                KafkaError::KAFKA_STORAGE_ERROR if self.version < STORAGE_ERROR_FROM => {
                    KafkaError::NOT_LEADER_OR_FOLLOWER
                }
                error => error,
            },
            record_errors: records.into_iter().map(record_error).collect(),
            error_message: Some(message.into()),
            current_leader: leader.unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Tells a client that contacted the wrong node where the leader is, which saves it a Metadata request (KIP-951).
    fn name_leader(
        &mut self,
        part: &Part,
        announced: Option<(BrokerId, Epoch)>,
        view: &View,
    ) -> Option<LeaderIdAndEpoch> {
        let lane = part.partition.assignment.lane;
        let in_view = view.lane(lane).and_then(|lane| Some((lane.leader_id()?, lane.epoch)));
        let latest = in_view.into_iter().chain(announced).max_by_key(|(_, epoch)| *epoch);
        let (broker, epoch) = latest?;
        let leader = view.replica_node(lane, broker)?;
        let leader_epoch = part.partition.assignment.kafka_epoch(epoch)?;

        let leader_id = leader.id;
        if self.node_endpoints.iter().all(|known| known.node_id != leader_id) {
            let leader = view.node_through(leader, self.listener);
            self.node_endpoints.push(NodeEndpoint {
                node_id: leader.id,
                host: leader.host.into(),
                port: leader.port.into(),
                rack: leader.rack.map(Into::into),
            });
        }
        Some(LeaderIdAndEpoch { leader_id, leader_epoch })
    }

    pub fn finish(self, throttle_ms: i32) -> Finished {
        match self.durability {
            Some(Durability::None) if self.has_error => Finished::FailedWithoutAcks,
            Some(Durability::None) => Finished::WithoutAcks,
            _ => Finished::Response(encode_answer::<ProduceRequest>(
                self.version,
                self.correlation,
                |writer| self.write(writer, throttle_ms),
            )),
        }
    }

    /// Writes the fields of a [`crate::message::ProduceResponse`], without building its lists.
    fn write(self, writer: &mut Writer, throttle_ms: i32) {
        let mut answers = self.partitions.into_iter().map(OpenPartition::into_answer);
        let topics = self.topics.iter().filter(|topic| topic.partition_count > 0);
        writer.length(Some(topics.clone().count()));
        for topic in topics {
            match &topic.name {
                TopicName::Name(name) => writer.string_bytes(Some(name)),
                TopicName::Id(id) => writer.write(id),
            }
            writer.length(Some(topic.partition_count));
            answers.by_ref().take(topic.partition_count).for_each(|answer| writer.write(&answer));
            writer.tagged_fields(|_| {});
        }

        writer.write(&throttle_ms);
        writer.tagged_fields(|tagged| {
            if tagged.is_in(NODE_ENDPOINTS_FROM..) && !self.node_endpoints.is_empty() {
                tagged.add(0, &self.node_endpoints);
            }
        });
    }
}

impl OpenPartition {
    fn into_answer(self) -> ProduceResponsePartition {
        let (index, base_offset) = (self.index, -1);
        let answer = ProduceResponsePartition { index, base_offset, ..Default::default() };
        match self.outcome {
            Outcome::Unknown => answer,
            Outcome::Stored { base_offset, log_append_time_ms } => {
                ProduceResponsePartition { base_offset, log_append_time_ms, ..answer }
            }
            Outcome::Rejected(error_code) => ProduceResponsePartition { error_code, ..answer },
            Outcome::Refused(refused) => {
                ProduceResponsePartition { index, base_offset, ..*refused }
            }
        }
    }
}

/// How a Produce request finished.
#[derive(Debug)]
pub enum Finished {
    Response(Encoded),
    /// The request had `acks=0`, and gets no response.
    WithoutAcks,
    /// The connection must be closed. A producer with `acks=0` has no other way to learn of an error.
    FailedWithoutAcks,
}

/// Why a batch has failed, in Kafka's terms.
#[derive(Debug)]
pub(super) struct BatchRefusal {
    pub error: KafkaError,
    pub message: &'static str,
    /// Indexes of the records that are at fault. Empty if the batch as a whole is at fault.
    pub records: Vec<u32>,
    /// The leader that the refusing replica has heard from, which the view may not have yet.
    pub leader: Option<(BrokerId, Epoch)>,
}

impl BatchRefusal {
    pub const fn new(error: KafkaError, message: &'static str) -> Self {
        Self { error, message, records: Vec::new(), leader: None }
    }
}

impl From<Refusal> for BatchRefusal {
    fn from(refusal: Refusal) -> Self {
        let error = match refusal.code {
            ErrorCode::NotLeader
            | ErrorCode::Moved
            | ErrorCode::Fenced
            | ErrorCode::Recovering
            | ErrorCode::Stopping
            | ErrorCode::BrokerRemoved => KafkaError::NOT_LEADER_OR_FOLLOWER,
            ErrorCode::UnknownTopic | ErrorCode::UnknownPartition => {
                KafkaError::UNKNOWN_TOPIC_OR_PARTITION
            }
            ErrorCode::AccessDenied
                if refusal.denied_kind() == Some(ResourceKind::TransactionalId) =>
            {
                KafkaError::TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            }
            ErrorCode::AccessDenied => KafkaError::TOPIC_AUTHORIZATION_FAILED,
            // Clients retry on this code and assume that the batch was not stored.
            ErrorCode::Overloaded
            | ErrorCode::QuotaExceeded
            | ErrorCode::NoQuorum
            | ErrorCode::TransactionBusy => KafkaError::NOT_ENOUGH_REPLICAS,
            ErrorCode::StorageFull | ErrorCode::StorageUnavailable => {
                KafkaError::KAFKA_STORAGE_ERROR
            }
            // Clients retry on this code and assume that the batch may have been stored.
            ErrorCode::OutcomeUnknown
            | ErrorCode::DeadlineExceeded
            | ErrorCode::Expired
            | ErrorCode::StorageFailed => KafkaError::REQUEST_TIMED_OUT,
            ErrorCode::InvalidBatch
            | ErrorCode::KeyRequired
            | ErrorCode::Unsupported
            | ErrorCode::UpgradeRequired => KafkaError::INVALID_RECORD,
            ErrorCode::InvalidTimestamp => KafkaError::INVALID_TIMESTAMP,
            ErrorCode::LimitReached => KafkaError::POLICY_VIOLATION,
            ErrorCode::CorruptBatch => KafkaError::CORRUPT_MESSAGE,
            ErrorCode::BatchTooLarge => KafkaError::MESSAGE_TOO_LARGE,
            // Never return `DUPLICATE_SEQUENCE_NUMBER`, because the Java client reports it as a success, and a batch
            // with an old sequence number may never have been stored.
            ErrorCode::OutOfOrder
            | ErrorCode::UnknownProducer
            | ErrorCode::DuplicateMismatch
            | ErrorCode::DuplicateForgotten => KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER,
            ErrorCode::ProducerFenced | ErrorCode::TransactionAborted => {
                KafkaError::INVALID_PRODUCER_EPOCH
            }
            ErrorCode::InvalidTransactionState => KafkaError::INVALID_TXN_STATE,
            ErrorCode::UnknownTransactionalId => KafkaError::INVALID_PRODUCER_ID_MAPPING,
            _ => KafkaError::UNKNOWN_SERVER_ERROR,
        };
        let leader = match refusal.detail {
            Detail::Leader(broker, epoch) => Some((broker, epoch)),
            _ => None,
        };
        Self { leader, ..Self::new(error, refusal.message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Api, ProduceResponse, ProduceResponseTopic, encode_response};

    #[test]
    fn response_equals_the_declared_encoding_in_every_version() {
        for version in ProduceRequest::VERSIONS {
            let header =
                RequestHeader { key: 0, version, correlation: 7, client_id: String::new() };
            let mut open = OpenProduce::new(&header, -1, 0, ListenerName::default());
            let name = match version {
                ..=12 => TopicName::Name(SmallVec::from_slice(b"t")),
                _ => TopicName::Id(Default::default()),
            };
            open.add_topic(name, 1);
            open.add_refused(3, KafkaError::INVALID_RECORD);
            open.node_endpoints.push(NodeEndpoint { node_id: 2, ..Default::default() });

            let partition_responses = vec![ProduceResponsePartition {
                index: 3,
                error_code: KafkaError::INVALID_RECORD,
                base_offset: -1,
                ..Default::default()
            }];
            let topic = ProduceResponseTopic {
                name: "t".into(),
                partition_responses,
                ..Default::default()
            };
            let node_endpoints = open.node_endpoints.clone();
            let declared =
                ProduceResponse { responses: vec![topic], throttle_time_ms: 5, node_endpoints };

            let Finished::Response(written) = open.finish(5) else { panic!("acks is -1") };
            assert_eq!(
                written.bytes,
                encode_response::<ProduceRequest>(&declared, version, 7).bytes
            );
        }
    }
}
