//! A blocking Kafka-protocol connection to a single broker. This module also builds the requests that both the noisy
//! neighbours and their victim send.
//!
//! A client library would spend more time generating a load than the broker spends serving it. Instead, a load encodes
//! a request once and sends it repeatedly.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Records;
use corelog_kafka::message::*;
use corelog_protocol::batch::{BATCH_FORMAT, BatchBuilder, BatchView, Header, NewRecord};
use corelog_protocol::ids::ProducerId;

/// Timeout for a request, including all its retries.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// Maximum number of topics created by one request.
const CREATION_TOPICS_MAX: usize = 250;
/// Size of the leader epoch and format fields, which sit between a batch's length and its native part.
const EPOCH_AND_FORMAT_BYTES: usize = 5;

/// The errors that Kafka clients retry without reporting them to the application.
const RETRIABLE: [KafkaError; 11] = [
    KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
    KafkaError::UNKNOWN_TOPIC_ID,
    KafkaError::LEADER_NOT_AVAILABLE,
    KafkaError::NOT_LEADER_OR_FOLLOWER,
    KafkaError::REQUEST_TIMED_OUT,
    KafkaError::NOT_ENOUGH_REPLICAS,
    KafkaError::KAFKA_STORAGE_ERROR,
    KafkaError::COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError::COORDINATOR_NOT_AVAILABLE,
    KafkaError::NOT_COORDINATOR,
    KafkaError::CONCURRENT_TRANSACTIONS,
];

/// A request that the bench makes.
pub trait Call: Api {
    const VERSION: i16;

    /// The first error in a response.
    fn error(response: &Self::Response) -> Option<KafkaError>;

    fn encode(&self, client_id: &str) -> Vec<u8> {
        encode_request(self, Self::VERSION, 0, client_id)
    }
}

/// Implements [`Call`]. Each line lists a request, its version, and the error codes in its response.
macro_rules! calls {
    ($($request:ident, $version:literal, |$response:ident| $codes:expr;)*) => {$(
        impl Call for $request {
            const VERSION: i16 = $version;

            fn error($response: &Self::Response) -> Option<KafkaError> {
                IntoIterator::into_iter($codes).find(|code| *code != KafkaError::NONE)
            }
        }
    )*};
}

calls! {
    MetadataRequest, 12, |response| response.topics.iter().map(|topic| topic.error_code);
    CreateTopicsRequest, 4, |response| response.topics.iter().map(|topic| topic.error_code);
    DeleteTopicsRequest, 5, |response| response.responses.iter().map(|topic| topic.error_code);
    IncrementalAlterConfigsRequest, 1, |response| response.responses.iter().map(|resource| resource.error_code);
    FindCoordinatorRequest, 3, |response| [response.error_code];
    InitProducerIdRequest, 4, |response| [response.error_code];
    EndTxnRequest, 3, |response| [response.error_code];
    ConsumerGroupHeartbeatRequest, 1, |response| [response.error_code];
    ShareGroupHeartbeatRequest, 1, |response| [response.error_code];
    ShareFetchRequest, 1, |response| [response.error_code];
    ShareAcknowledgeRequest, 1, |response| response.responses.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).chain([response.error_code]);
    ProduceRequest, 9, |response| response.responses.iter()
        .flat_map(|topic| &topic.partition_responses).map(|partition| partition.error_code);
    FetchRequest, 12, |response| response.responses.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).chain([response.error_code]);
    ListOffsetsRequest, 6, |response| response.topics.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
    OffsetCommitRequest, 9, |response| response.topics.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
    OffsetFetchRequest, 7, |response| response.topics.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).chain([response.error_code]);
    AddPartitionsToTxnRequest, 3, |response| response.results.iter()
        .flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
}

pub struct Connection {
    socket: Arc<TcpStream>,
    client_id: String,
    /// The latest response.
    buffer: Vec<u8>,
}

impl Connection {
    pub fn open(address: SocketAddr, client_id: &str) -> Result<Self> {
        let socket = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT);
        let socket = socket.with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        Ok(Self { socket: Arc::new(socket), client_id: client_id.into(), buffer: Vec::new() })
    }

    /// A handle that lets another thread abort a blocked call.
    pub fn socket(&self) -> Weak<TcpStream> {
        Arc::downgrade(&self.socket)
    }

    pub fn send(&mut self, request: &[u8]) -> Result<()> {
        Ok(self.socket.as_ref().write_all(request)?)
    }

    /// Reads only the length of the next response.
    pub fn receive_length(&mut self) -> Result<usize> {
        let mut length = [0; 4];
        self.socket.as_ref().read_exact(&mut length).context("no response")?;
        Ok(u32::from_be_bytes(length) as usize)
    }

    /// Reads a response without decoding it.
    pub fn receive_bytes(&mut self) -> Result<&[u8]> {
        let length = self.receive_length()?;
        self.buffer.clear();
        self.socket.as_ref().take(length as u64).read_to_end(&mut self.buffer)?;
        ensure!(
            self.buffer.len() == length,
            "the broker has closed the connection within a response"
        );
        Ok(&self.buffer)
    }

    /// Sends an encoded request without retrying. The response may contain an error.
    pub fn exchange<R: Call>(&mut self, request: &[u8]) -> Result<R::Response> {
        self.send(request).context(R::NAME)?;
        let decoded = decode_response::<R>(self.receive_bytes().context(R::NAME)?, R::VERSION);
        let (_, response) =
            decoded.map_err(|error| anyhow!("the response to {}: {error:?}", R::NAME))?;
        Ok(response)
    }

    /// Retries a request as Kafka clients do, until the response contains no error. Fails if the connection is closed.
    pub fn call<R: Call>(&mut self, request: &R) -> Result<R::Response> {
        let request = request.encode(&self.client_id);
        let begin = Instant::now();
        loop {
            let response = self.exchange::<R>(&request)?;
            let Some(error) = R::error(&response) else { return Ok(response) };
            ensure!(
                RETRIABLE.contains(&error) && begin.elapsed() < REQUEST_TIMEOUT,
                "{}: {error:?}",
                R::NAME
            );
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Creates topics, and waits until they are available. `configs` holds name-value pairs.
    pub fn create_topics(
        &mut self,
        names: &[String],
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Result<()> {
        let config = |&(name, value): &(&str, &str)| NamedConfig {
            name: name.into(),
            value: Some(value.into()),
        };
        let topic = |name: &String| CreateTopicsRequestCreatableTopic {
            name: name.clone(),
            num_partitions: partitions,
            replication_factor: 1,
            assignments: Vec::new(),
            configs: configs.iter().map(config).collect(),
        };

        for names in names.chunks(CREATION_TOPICS_MAX) {
            let topics = names.iter().map(topic).collect();
            self.call(&CreateTopicsRequest { topics, ..Default::default() })?;
            let topics = names.iter().map(|name| fetched_topic(name, 0..partitions, 0)).collect();
            self.call(&FetchRequest { topics, ..Default::default() })?;
        }
        Ok(())
    }

    /// The high watermark of partition 0.
    pub fn end_offset(&mut self, topic: &str) -> Result<i64> {
        let latest = ListOffsetsRequestPartition { timestamp: -1, ..Default::default() };
        let topics = vec![ListOffsetsRequestTopic { name: topic.into(), partitions: vec![latest] }];
        let response =
            self.call(&ListOffsetsRequest { replica_id: -1, topics, ..Default::default() })?;
        let partition = response.topics.first().and_then(|topic| topic.partitions.first());
        Ok(partition.context("the response to ListOffsets has no partition")?.offset)
    }

    /// Fetches from partition 0, and advances `offset`. Returns the number at the start of each record.
    pub fn fetch_numbers(
        &mut self,
        topic: &str,
        offset: &mut i64,
        max_wait_ms: i32,
    ) -> Result<Vec<u64>> {
        let topics = vec![fetched_topic(topic, 0..1, *offset)];
        let response =
            self.call(&FetchRequest { topics, max_wait_ms, min_bytes: 1, ..Default::default() })?;

        let mut numbers = Vec::new();
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            for record in numbered_records(&partition.records)? {
                *offset = record.offset + 1;
                numbers.extend(record.number);
            }
        }
        Ok(numbers)
    }
}

/// A record that the victim wrote. The victim is the application that the noisy-neighbour benchmark measures.
pub struct Numbered {
    pub offset: i64,
    /// `None` for a transaction marker.
    pub number: Option<u64>,
}

/// Decodes fetched batches. If Kafka has truncated the last batch, that batch is skipped.
pub fn numbered_records(records: &Records) -> Result<Vec<Numbered>> {
    let mut rest = records.bytes();
    let mut found = Vec::new();
    while let Some((base, behind)) = rest.split_first_chunk()
        && let Some((length, behind)) = behind.split_first_chunk()
        && let Some((batch, behind)) = behind.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        rest = behind;
        let batch =
            BatchView::parse_stored(batch.get(EPOCH_AND_FORMAT_BYTES..).unwrap_or_default())?;
        for record in batch.records().map_while(Result::ok) {
            let offset = i64::from_be_bytes(*base) + i64::from(record.offset_delta);
            let is_marker = batch.header().flags.is_control();
            let number = if is_marker { None } else { Some(number_in(record.value)?) };
            found.push(Numbered { offset, number });
        }
    }
    Ok(found)
}

pub fn number_in(value: Option<&[u8]>) -> Result<u64> {
    let bytes = value.and_then(<[u8]>::first_chunk).context("a record has no number")?;
    Ok(u64::from_le_bytes(*bytes))
}

/// A batch of identical records.
pub fn batch_of(count: u32, value: &[u8], headers: &[Header<'_>]) -> Result<BatchBuilder> {
    let timestamp = UNIX_EPOCH.elapsed()?.as_millis() as i64;
    let record = NewRecord { timestamp, key: None, value: Some(value), headers };
    let mut builder = BatchBuilder::new(16 << 20, count);
    for _ in 0..count {
        builder
            .push(&record)
            .map_err(|error| anyhow!("a record does not fit its batch: {error:?}"))?;
    }
    Ok(builder)
}

/// Sets a batch's producer and sequence number.
pub fn stamp(
    batch: &mut BatchBuilder,
    producer: &InitProducerIdResponse,
    sequence: u32,
) -> Result<()> {
    let id = ProducerId(producer.producer_id.try_into()?);
    batch.set_producer(id, producer.producer_epoch.try_into()?, sequence);
    Ok(())
}

pub fn init_producer(transactional_id: Option<String>) -> InitProducerIdRequest {
    InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() }
}

/// Writes the same batch to each of these partitions, with `acks=all`.
pub fn produce(topic: &str, partitions: impl Iterator<Item = i32>, batch: &[u8]) -> ProduceRequest {
    let base_offset = 0_i64.to_be_bytes();
    let length = ((EPOCH_AND_FORMAT_BYTES + batch.len()) as u32).to_be_bytes();
    let leader_epoch = (-1_i32).to_be_bytes();
    let parts: [&[u8]; 5] = [&base_offset, &length, &leader_epoch, &[BATCH_FORMAT], batch];

    let partition =
        |index| ProduceRequestPartition { index, records: Records::Bytes(parts.concat()) };
    let partition_data = partitions.map(partition).collect();
    let topic = ProduceRequestTopic { name: topic.into(), partition_data, ..Default::default() };
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data: vec![topic] }
}

/// Requests 1 MiB from each of these partitions.
pub fn fetched_topic(
    topic: &str,
    partitions: impl Iterator<Item = i32>,
    fetch_offset: i64,
) -> FetchRequestTopic {
    let partition = |partition| FetchRequestPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    FetchRequestTopic {
        topic: topic.into(),
        partitions: partitions.map(partition).collect(),
        ..Default::default()
    }
}

/// Builds a request that commits the same offset for the first `partitions` partitions of a topic. The request comes
/// from a client that is not a member of the group.
pub fn commit(
    group: &str,
    topic: &str,
    partitions: i32,
    committed_offset: i64,
) -> OffsetCommitRequest {
    let partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset,
        ..Default::default()
    };
    let partitions = (0..partitions).map(partition).collect();
    let topic = OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() };
    OffsetCommitRequest { group_id: group.into(), topics: vec![topic], ..Default::default() }
}

/// Generates a member id. For share groups, Kafka requires a UUID, written as 22 Base64 characters.
pub fn new_member_id() -> String {
    format!("{:021}A", crate::unix_nanos())
}

/// Builds a member's first heartbeat, without a subscription.
pub fn join(group: &str) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: group.into(),
        member_id: new_member_id(),
        rebalance_timeout_ms: 60_000,
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

/// Returns a 40-character topic name that contains this number.
pub fn topic_name(number: usize) -> String {
    format!("department.service.events.of-team-{number:06}")
}
