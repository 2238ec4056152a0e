//! The victim's activities over the Kafka protocol. They send the same requests as Kafka clients, one at a time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::*;
use corelog_rig::kafka;
use corelog_rig::kafka::{Connection, REQUEST_TIMEOUT};

use super::victim::{ADMIN_CLIENT_ID, Activity, CLIENT_ID, Kind, Operation, receive_until};

pub const ACTIVITIES: [Activity; 6] = [
    Activity { name: "kafka produce", kind: Kind::Produce, open: produce },
    Activity { name: "kafka group", kind: Kind::RoundTrip, open: read_in_group },
    Activity { name: "kafka transaction", kind: Kind::RoundTrip, open: commit_transactions },
    Activity { name: "kafka job", kind: Kind::RoundTrip, open: work_on_jobs },
    Activity { name: "kafka start", kind: Kind::Command, open: start_instances },
    Activity { name: "kafka admin", kind: Kind::Command, open: administer },
];

const FETCH_WAIT_MS: i32 = 500;
/// Number of operations between a member's heartbeats. This amounts to one heartbeat per second.
const OPERATIONS_PER_HEARTBEAT: u64 = 25;
/// Two Kafka codes: the resource type for group configs, and the code for accepting a record.
const GROUP_RESOURCE: i8 = 32;
const ACCEPT: i8 = 1;

/// An idempotent producer for partition 0 of one topic.
struct Producer {
    connection: Connection,
    topic: String,
    transactional_id: Option<String>,
    identity: InitProducerIdResponse,
}

impl Producer {
    fn open(address: SocketAddr, topic: &str, transactional_id: Option<String>) -> Result<Self> {
        let mut connection = Connection::open(address, CLIENT_ID)?;
        let identity = connection.call(&kafka::init_producer(transactional_id.clone()))?;
        Ok(Self { connection, topic: topic.into(), transactional_id, identity })
    }

    /// Sends a record that contains `number`, which also serves as the batch's sequence number.
    fn send(&mut self, number: u64) -> Result<()> {
        let mut builder = kafka::batch_of(1, &number.to_le_bytes(), &[])?;
        kafka::stamp(&mut builder, &self.identity, number.try_into()?)?;
        if self.transactional_id.is_some() {
            builder.set_transactional();
        }

        let mut request = kafka::produce(&self.topic, 0..1, builder.finish());
        request.transactional_id.clone_from(&self.transactional_id);
        self.connection.call(&request).map(drop)
    }
}

fn produce(address: SocketAddr, topic: String) -> Result<Operation> {
    let mut producer = Producer::open(address, &topic, None)?;
    Ok(Box::new(move |number| producer.send(number).map(|()| 0)))
}

/// Sends heartbeats until the member has been assigned its partition. Returns the id of the topic.
fn await_assignment(
    mut beat: impl FnMut() -> Result<ConsumerGroupHeartbeatResponse>,
) -> Result<Uuid> {
    let begin = Instant::now();
    loop {
        if let Some(topic) = beat()?.assignment.unwrap_or_default().topic_partitions.first() {
            return Ok(topic.topic_id);
        }
        ensure!(begin.elapsed() < REQUEST_TIMEOUT, "the member gets no partition");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn read_in_group(address: SocketAddr, topic: String) -> Result<Operation> {
    let mut producer = Producer::open(address, &topic, None)?;
    let mut connection = Connection::open(address, CLIENT_ID)?;
    let mut heartbeat = kafka::join(&topic);
    heartbeat.subscribed_topic_names = Some(vec![topic.clone()]);
    let topic_id = await_assignment(|| {
        connection
            .call(&heartbeat)
            .inspect(|response| heartbeat.member_epoch = response.member_epoch)
    })?;
    let owned = TopicIdPartitions { topic_id, partitions: vec![0] };
    heartbeat.topic_partitions = Some(vec![owned]);

    let mut offset = 0;
    Ok(Box::new(move |number| {
        if number.is_multiple_of(OPERATIONS_PER_HEARTBEAT) {
            heartbeat.member_epoch = connection.call(&heartbeat)?.member_epoch;
        }
        producer.send(number)?;
        let duplicates =
            receive_until(number, || connection.fetch_numbers(&topic, &mut offset, FETCH_WAIT_MS))?;

        connection.call(&OffsetCommitRequest {
            member_id: heartbeat.member_id.clone(),
            generation_id_or_member_epoch: heartbeat.member_epoch,
            ..kafka::commit(&topic, &topic, 1, offset)
        })?;
        Ok(duplicates)
    }))
}

fn commit_transactions(address: SocketAddr, topic: String) -> Result<Operation> {
    let mut producer = Producer::open(address, &topic, Some(topic.clone()))?;
    let InitProducerIdResponse { producer_id, producer_epoch, .. } = producer.identity;
    let topics = vec![TransactionTopic { name: topic.clone(), partitions: vec![0] }];
    let begin = AddPartitionsToTxnRequest {
        transactional_id: topic.clone(),
        producer_id,
        producer_epoch,
        topics,
    };
    let end =
        EndTxnRequest { transactional_id: topic, producer_id, producer_epoch, committed: true };

    Ok(Box::new(move |number| {
        producer.connection.call(&begin)?;
        producer.send(number)?;
        producer.connection.call(&end)?;
        Ok(0)
    }))
}

fn work_on_jobs(address: SocketAddr, topic: String) -> Result<Operation> {
    let mut producer = Producer::open(address, &topic, None)?;
    let mut member = ShareMember::join(address, topic)?;
    Ok(Box::new(move |number| {
        if number.is_multiple_of(OPERATIONS_PER_HEARTBEAT) {
            member.heartbeat.member_epoch = member.connection.call(&member.heartbeat)?.member_epoch;
        }
        producer.send(number)?;
        receive_until(number, || member.work())
    }))
}

/// The only member of a share group. The group has the same name as its topic.
struct ShareMember {
    connection: Connection,
    heartbeat: ShareGroupHeartbeatRequest,
    topic_id: Uuid,
    session_epoch: i32,
}

impl ShareMember {
    fn join(address: SocketAddr, topic: String) -> Result<Self> {
        let mut connection = Connection::open(address, CLIENT_ID)?;
        let from_start = IncrementalAlterConfigsRequestAlterableConfig {
            name: "share.auto.offset.reset".into(),
            value: Some("earliest".into()),
            ..Default::default()
        };
        let group = IncrementalAlterConfigsRequestAlterConfigsResource {
            resource_type: GROUP_RESOURCE,
            resource_name: topic.clone(),
            configs: vec![from_start],
        };
        connection.call(&IncrementalAlterConfigsRequest {
            resources: vec![group],
            validate_only: false,
        })?;

        let mut heartbeat = ShareGroupHeartbeatRequest {
            group_id: topic.clone(),
            member_id: kafka::new_member_id(),
            subscribed_topic_names: Some(vec![topic]),
            ..Default::default()
        };
        let topic_id = await_assignment(|| {
            connection
                .call(&heartbeat)
                .inspect(|response| heartbeat.member_epoch = response.member_epoch)
        })?;
        Ok(Self { connection, heartbeat, topic_id, session_epoch: 0 })
    }

    /// Fetches jobs, and accepts them. Returns their numbers.
    fn work(&mut self) -> Result<Vec<u64>> {
        let fetch = ShareFetchRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: self.session_epoch,
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 1,
            max_records: 1,
            batch_size: 1,
            topics: self.topics(Vec::new()),
            ..Default::default()
        };
        let response = self.connection.call(&fetch)?;
        self.session_epoch += 1;

        let mut numbers = Vec::new();
        let mut acceptances = Vec::new();
        for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
            let records = kafka::numbered_records(&partition.records)?;
            for &AcquiredRecords { first_offset, last_offset, .. } in &partition.acquired_records {
                let leased = records
                    .iter()
                    .filter(|record| (first_offset..=last_offset).contains(&record.offset));
                numbers.extend(leased.filter_map(|record| record.number));
                acceptances.push(AcknowledgementBatch {
                    first_offset,
                    last_offset,
                    acknowledge_types: vec![ACCEPT],
                });
            }
        }

        if !acceptances.is_empty() {
            let acknowledge = ShareAcknowledgeRequest {
                group_id: fetch.group_id,
                member_id: fetch.member_id,
                share_session_epoch: self.session_epoch,
                is_renew_ack: false,
                topics: self.topics(acceptances),
            };
            self.connection.call(&acknowledge)?;
            self.session_epoch += 1;
        }
        Ok(numbers)
    }

    fn topics(&self, acknowledgement_batches: Vec<AcknowledgementBatch>) -> Vec<ShareRequestTopic> {
        let partition = ShareRequestPartition { partition_index: 0, acknowledgement_batches };
        vec![ShareRequestTopic { topic_id: self.topic_id, partitions: vec![partition] }]
    }
}

/// Simulates starting new instances of the victim. Each instance needs a new connection, transactional id and group,
/// which are the first things that the broker rejects when its tables are full.
fn start_instances(address: SocketAddr, topic: String) -> Result<Operation> {
    Ok(Box::new(move |number| {
        let instance = format!("{topic}.{number}");
        let mut producer = Producer::open(address, &topic, Some(instance.clone()))?;
        producer.connection.call(&kafka::commit(&instance, &topic, 1, 0))?;
        Ok(0)
    }))
}

fn administer(address: SocketAddr, prefix: String) -> Result<Operation> {
    Ok(Box::new(move |number| {
        let mut connection = Connection::open(address, ADMIN_CLIENT_ID)?;
        let topic_names = vec![format!("{prefix}.{number}")];
        connection.create_topics(&topic_names, 1, &[])?;
        connection.call(&DeleteTopicsRequest {
            topic_names,
            timeout_ms: 30_000,
            ..Default::default()
        })?;
        Ok(0)
    }))
}
