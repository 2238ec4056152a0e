//! Tests Kafka's transactional producers. In version 1 of the transaction protocol, all of a producer's transactions
//! have the same epoch.

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, Api, ApiVersionsRequest, EndTxnRequest,
    FetchRequest, ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic,
    NamedPartitions, OffsetFetchRequest, TransactionTopic, TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use corelog_protocol::ids::PartitionId;
use corelog_sim::kafka::batches_of;
use corelog_sim::scene::{kafka_fetch, kafka_produce};

use super::producer::Producer;
use super::scene::{Connection, MOMENT, Scene, is_decision};
use crate::shard::fetch_sessions::{Consumer, contents};
use crate::shard::world::batch_of;

/// The Produce versions that select versions 1 and 2 of the transaction protocol.
const PRODUCE_V1: i16 = 9;
const PRODUCE_V2: i16 = 12;
/// The corresponding versions for coordinator requests.
const V1: i16 = 3;
const V2: i16 = 5;

impl Scene {
    fn connect_kafka(&mut self, broker: usize) -> Connection {
        self.pass(Nanos::from_millis(1));
        Connection { broker, client: self.cluster.world(broker).connect_kafka(0) }
    }

    fn kafka_ask<R: Api>(&mut self, to: Connection, version: i16, request: &R) {
        self.cluster.world(to.broker).kafka_ask(to.client, version, 1, request);
    }

    fn kafka_poll<R: Api>(&mut self, to: Connection, version: i16) -> Option<R::Response> {
        let taken = self.cluster.world(to.broker).kafka_take::<R>(to.client, version);
        taken.map(|(_, response)| response)
    }

    fn kafka_call<R: Api>(&mut self, to: Connection, version: i16, request: &R) -> R::Response {
        self.kafka_ask(to, version, request);
        self.until(|scene| scene.kafka_poll::<R>(to, version))
    }
}

/// A producer whose coordinator is broker 0, and which writes to the partition of broker 1.
struct Kafka {
    scene: Scene,
    producer: Producer,
    coordinator: Connection,
    partition: PartitionId,
    index: i32,
}

impl Kafka {
    fn new() -> Self {
        let mut scene = Scene::new();
        let (producer, partition) = (scene.producer(), scene.partitions[1]);
        let topic = scene.cluster.shard(0).view().topic("t").unwrap();
        let index = topic.index_of(partition).unwrap().cast_signed();
        Self { coordinator: scene.connect_kafka(0), scene, producer, partition, index }
    }

    fn become_librdkafka(&mut self) {
        let greeting = ApiVersionsRequest {
            client_software_name: "librdkafka".into(),
            client_software_version: "2".into(),
            ..Default::default()
        };
        self.scene.kafka_call(self.coordinator, 3, &greeting);
    }

    fn add_request(&self) -> AddPartitionsToTxnRequest {
        let EndTxnRequest { transactional_id, producer_id, producer_epoch, .. } =
            self.end_request(true);
        let topics = vec![TransactionTopic { name: "t".into(), partitions: vec![self.index] }];
        AddPartitionsToTxnRequest { transactional_id, producer_id, producer_epoch, topics }
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest {
            transactional_id: self.producer.name.clone(),
            producer_id: self.producer.id.0.cast_signed(),
            producer_epoch: self.producer.epoch.cast_signed(),
            committed,
        }
    }

    fn add(&mut self) {
        let response = self.scene.kafka_call(self.coordinator, V1, &self.add_request());
        assert_eq!(response.results[0].partitions[0].error_code, KafkaError::NONE);
    }

    /// Returns the error and the offset of the response.
    fn produce(&mut self, version: i16, text: &str) -> (KafkaError, i64) {
        let mut request =
            kafka_produce("t", self.index, &self.producer.batch(self.partition, &[text]));
        request.transactional_id = Some(self.producer.name.clone());
        let leader = self.scene.connect_kafka(1);
        let response = self.scene.kafka_call(leader, version, &request);
        let answer = &response.responses[0].partition_responses[0];
        (answer.error_code, answer.base_offset)
    }

    /// Sends a batch over a new connection, and returns the error of the response.
    fn send_batch(&mut self, batch: &[u8]) -> KafkaError {
        let leader = self.scene.connect_kafka(1);
        let response =
            self.scene.kafka_call(leader, PRODUCE_V1, &kafka_produce("t", self.index, batch));
        response.responses[0].partition_responses[0].error_code
    }

    fn add_and_produce(&mut self, text: &str) {
        self.add();
        assert_eq!(self.produce(PRODUCE_V1, text).0, KafkaError::NONE);
    }

    fn end(&mut self, version: i16, committed: bool) -> KafkaError {
        self.scene.kafka_call(self.coordinator, version, &self.end_request(committed)).error_code
    }
}

#[test]
fn read_committed_fetch_ends_at_the_stable_offset_and_lists_the_aborted_transaction() {
    let mut kafka = Kafka::new();
    for (text, committed) in [("committed", true), ("aborted", false)] {
        kafka.add_and_produce(text);
        assert_eq!(kafka.end(V1, committed), KafkaError::NONE);
    }
    kafka.add_and_produce("open");
    let consumer = kafka.scene.connect_kafka(1);
    for (isolation_level, batch_count) in [(0, 5), (1, 4)] {
        let fetch = FetchRequest { isolation_level, ..kafka_fetch("t", kafka.index, 0) };
        let response = kafka.scene.kafka_call(consumer, 12, &fetch);
        let fetched = &response.responses[0].partitions[0];
        assert_eq!((fetched.last_stable_offset, fetched.high_watermark), (4, 5));
        assert_eq!(batches_of(&fetched.records).len(), batch_count);
        let aborted = fetched.aborted_transactions.iter().flatten();
        let firsts: Vec<_> = aborted.map(|aborted| aborted.first_offset).collect();
        assert_eq!(firsts, [2][..isolation_level as usize]);
    }
}

#[test]
fn read_committed_session_waits_at_an_open_transaction_until_its_commit() {
    let mut kafka = Kafka::new();
    kafka.add_and_produce("open");
    let client = kafka.scene.connect_kafka(1).client;
    let full = FetchRequest { isolation_level: 1, ..kafka_fetch("t", kafka.index, 0) };
    let mut consumer = Consumer::open(kafka.scene.cluster.world(1), client, full);
    consumer.ask(kafka.scene.cluster.world(1), &[]);
    kafka.scene.pass(MOMENT);
    assert!(consumer.take(kafka.scene.cluster.world(1)).is_none());

    assert_eq!(kafka.end(V1, true), KafkaError::NONE);
    let response = kafka.scene.until(|scene| consumer.take(scene.cluster.world(1)));
    assert_eq!(contents(&response), [(kafka.index, Ok(2))]);
}

/// Rule 5. KAFKA-17754.
#[test]
pub fn delayed_end_of_version_1_closes_its_old_connection_and_ends_nothing() {
    let mut kafka = Kafka::new();
    kafka.add_and_produce("committed");
    let old = std::mem::replace(&mut kafka.coordinator, kafka.scene.connect_kafka(0));
    assert_eq!(kafka.end(V1, true), KafkaError::NONE);
    kafka.add_and_produce("aborted");
    kafka.scene.kafka_ask(old, V1, &kafka.end_request(true));
    kafka.scene.assert_open_at(kafka.partition, 2);
    assert!(kafka.scene.cluster.world(0).is_closed(old.client));
    assert_eq!(kafka.end(V1, false), KafkaError::NONE);
    kafka.scene.assert_settled(kafka.partition, &["committed"]);
}

/// Rule 4. Without it, the next batch would enter the aborted transaction.
#[test]
fn next_transaction_of_version_1_waits_until_the_lane_has_ended_the_previous_one() {
    let mut kafka = Kafka::new();
    kafka.add_and_produce("aborted");
    kafka.scene.withhold(is_decision);
    assert_eq!(kafka.end(V1, false), KafkaError::NONE);
    let coordinator = kafka.coordinator;
    kafka.scene.kafka_ask(coordinator, V1, &kafka.add_request());
    kafka.scene.pass(MOMENT);
    let added = |scene: &mut Scene| scene.kafka_poll::<AddPartitionsToTxnRequest>(coordinator, V1);
    assert_eq!(added(&mut kafka.scene), None);
    kafka.scene.cluster.stop_withholding();
    assert_eq!(kafka.scene.until(added).results[0].partitions[0].error_code, KafkaError::NONE);
    assert_eq!(kafka.produce(PRODUCE_V1, "committed"), (KafkaError::NONE, 2));
    assert_eq!(kafka.end(V1, true), KafkaError::NONE);
    kafka.scene.assert_settled(kafka.partition, &["committed"]);
}

/// Bufstream acknowledged such batches with offset 0.
#[test]
fn refused_batches_get_the_errors_of_kafka_and_no_offset() {
    let mut kafka = Kafka::new();
    let unused = kafka.producer.clone();
    assert_eq!(kafka.produce(PRODUCE_V1, "not added"), (KafkaError::INVALID_TXN_STATE, -1));
    kafka.producer = unused;
    assert_eq!(kafka.produce(PRODUCE_V2, "joins by itself"), (KafkaError::NONE, 0));
    assert_eq!(kafka.end(V2, true), KafkaError::NONE);
    kafka.scene.pass(MOMENT);
    assert_eq!(kafka.produce(PRODUCE_V2, "old epoch"), (KafkaError::INVALID_PRODUCER_EPOCH, -1));
    kafka.scene.assert_settled(kafka.partition, &["joins by itself"]);
}

/// KAFKA-20785.
#[test]
fn commit_that_loses_against_the_timeout_is_told_that_it_is_fenced() {
    let mut kafka = Kafka::new();
    kafka.producer = kafka.scene.producer_with_timeout(1_000);
    kafka.add_and_produce("slow");
    kafka.scene.pass(Nanos::from_secs(2));
    assert_eq!([V1, V2].map(|version| kafka.end(version, true)), [KafkaError::PRODUCER_FENCED; 2]);
    kafka.scene.assert_settled(kafka.partition, &[]);
}

/// Redpanda 9571 and 6423.
#[test]
fn stable_offset_is_neither_stale_after_a_commit_nor_unstable_for_ever() {
    let mut kafka = Kafka::new();
    let read = kafka.scene.cluster.shard(0).view().topic("t").unwrap().partition(0).unwrap();
    (0..9).for_each(|_| kafka.scene.produce(read, "input"));
    let (group_id, groups) = (kafka.scene.group_at(2).name, kafka.scene.connect_kafka(2));
    let wanted = NamedPartitions { name: "t".into(), partition_indexes: vec![0] };
    let fetch = OffsetFetchRequest {
        group_id: group_id.clone(),
        topics: Some(vec![wanted]),
        require_stable: true,
        ..Default::default()
    };
    let fetch = |scene: &mut Scene| {
        let fetched = &scene.kafka_call(groups, 7, &fetch).topics[0].partitions[0];
        (fetched.error_code, fetched.committed_offset)
    };
    let EndTxnRequest { transactional_id, producer_id, producer_epoch, .. } =
        kafka.end_request(true);
    let add = AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id };
    for (committed_offset, committed) in [(5, true), (9, false)] {
        assert_eq!(
            kafka.scene.kafka_call(kafka.coordinator, V1, &add).error_code,
            KafkaError::NONE
        );
        let partitions =
            vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let stage = TxnOffsetCommitRequest {
            transactional_id: add.transactional_id.clone(),
            group_id: add.group_id.clone(),
            producer_id,
            producer_epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: "t".into(), partitions }],
            ..Default::default()
        };
        let staged = kafka.scene.kafka_call(groups, V1, &stage);
        assert_eq!(staged.topics[0].partitions[0].error_code, KafkaError::NONE);
        kafka.scene.withhold(is_decision);
        assert_eq!(kafka.end(V1, committed), KafkaError::NONE);
        assert_eq!(fetch(&mut kafka.scene), (KafkaError::UNSTABLE_OFFSET_COMMIT, -1));
        kafka.scene.cluster.stop_withholding();
        kafka.scene.pass(MOMENT);
        assert_eq!(fetch(&mut kafka.scene), (KafkaError::NONE, 5));
    }
}

#[test]
fn read_committed_lookup_of_offsets_ends_at_the_stable_offset() {
    let mut kafka = Kafka::new();
    kafka.add_and_produce("open");
    let consumer = kafka.scene.connect_kafka(1);
    // The latest offset, the first offset at or after a timestamp, and the offset with the highest timestamp.
    let mut lookups = |isolation_level| {
        [-1, 0, -3].map(|timestamp| {
            let wanted = ListOffsetsRequestPartition {
                partition_index: kafka.index,
                timestamp,
                ..Default::default()
            };
            let topics =
                vec![ListOffsetsRequestTopic { name: "t".into(), partitions: vec![wanted] }];
            let request = ListOffsetsRequest {
                replica_id: -1,
                isolation_level,
                topics,
                ..Default::default()
            };
            kafka.scene.kafka_call(consumer, 7, &request).topics[0].partitions[0].offset
        })
    };
    assert_eq!([lookups(0), lookups(1)], [[1, 0, 0], [0, -1, -1]]);
}

#[test]
fn second_batch_of_a_version_2_transaction_cannot_overtake_the_first() {
    let mut kafka = Kafka::new();
    let batches = ["first", "second"].map(|text| kafka.producer.batch(kafka.partition, &[text]));
    let errors = [1, 0, 1].map(|number| {
        let leader = kafka.scene.connect_kafka(1);
        let request = kafka_produce("t", kafka.index, &batches[number]);
        kafka.scene.kafka_call(leader, PRODUCE_V2, &request).responses[0].partition_responses[0]
            .error_code
    });
    assert_eq!(errors, [KafkaError::NOT_ENOUGH_REPLICAS, KafkaError::NONE, KafkaError::NONE]);
}

/// librdkafka aborts although its AddPartitionsToTxn was lost, and fails fatally with `INVALID_TXN_STATE`.
#[test]
fn abort_of_a_transaction_that_never_arrived_sends_librdkafka_to_a_new_epoch() {
    let mut kafka = Kafka::new();
    kafka.add_and_produce("committed");
    assert_eq!(kafka.end(V1, true), KafkaError::NONE);
    assert_eq!(kafka.end(V1, false), KafkaError::INVALID_TXN_STATE);

    kafka.become_librdkafka();
    assert_eq!(kafka.end(V1, false), KafkaError::INVALID_PRODUCER_ID_MAPPING);
}

#[test]
fn librdkafka_is_woken_by_a_closed_connection_only_if_it_stands_still_after_adding_offsets() {
    let mut kafka = Kafka::new();
    let disconnects_after = |kafka: &mut Kafka, commits: bool| {
        let EndTxnRequest { transactional_id, producer_id, producer_epoch, .. } =
            kafka.end_request(true);
        let group_id = "g".into();
        let add =
            AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id };
        assert_eq!(
            kafka.scene.kafka_call(kafka.coordinator, V1, &add).error_code,
            KafkaError::NONE
        );
        // The client's timer may add a partition after the offsets.
        kafka.add();
        if commits {
            assert_eq!(kafka.end(V1, true), KafkaError::NONE);
        }
        kafka.scene.pass(Nanos::from_secs(7));
        kafka.scene.cluster.counter(0, 0, "kafka_disconnects")
    };

    assert_eq!(disconnects_after(&mut kafka, false), 0);
    kafka.become_librdkafka();
    assert_eq!(disconnects_after(&mut kafka, true), 0);
    assert_eq!(disconnects_after(&mut kafka, false), 1);
}

/// After an abort, librdkafka reuses the sequence number of an unacknowledged batch. Its commit would succeed without
/// the record.
#[test]
fn batch_is_no_duplicate_of_an_aborted_one() {
    let mut kafka = Kafka::new();
    let batch = kafka.producer.batch(kafka.partition, &["copied"]);
    kafka.add();
    assert_eq!([(); 2].map(|()| kafka.send_batch(&batch)), [KafkaError::NONE; 2]);
    assert_eq!(kafka.end(V1, false), KafkaError::NONE);

    kafka.add();
    assert_eq!(kafka.send_batch(&batch), KafkaError::INVALID_TXN_STATE);
    kafka.add_and_produce("pipelined behind it");
    assert_eq!(kafka.send_batch(&batch), KafkaError::INVALID_TXN_STATE);
}

#[test]
fn other_records_under_a_sequence_of_the_open_transaction_are_refused() {
    let mut kafka = Kafka::new();
    let other = kafka.producer.clone().batch(kafka.partition, &["other"]);
    kafka.add_and_produce("first");
    assert_eq!(kafka.send_batch(&other), KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER);
}

/// The missing batch went to a former leader, so none of the current leader's connections has seen it. A producer with
/// old metadata can do that at any time after the leader change.
#[test]
fn batch_that_has_overtaken_an_earlier_one_is_sent_back_however_old_the_leader_is() {
    let mut kafka = Kafka::new();
    kafka.scene.pass(Nanos::from_secs(80));
    let send = |kafka: &mut Kafka, sequence| kafka.send_batch(&batch_of((7, 0, sequence), "x", 1));
    let (stored, try_again) = (KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS);
    let errors = [1, 0, 2, 2, 1, 2].map(|sequence| send(&mut kafka, sequence));
    assert_eq!(errors, [try_again, stored, try_again, try_again, stored, stored]);
}

/// librdkafka skips the sequence of a batch that has timed out in an aborted transaction.
#[test]
fn new_leader_reports_a_gap_as_soon_as_the_producer_repeats_the_batch_behind_it() {
    let mut kafka = Kafka::new();
    let leader = kafka.scene.connect_kafka(1);
    let mut send = |producer, sequence| {
        let request = kafka_produce("t", kafka.index, &batch_of((producer, 0, sequence), "x", 1));
        let response = kafka.scene.kafka_call(leader, PRODUCE_V1, &request);
        response.responses[0].partition_responses[0].error_code
    };
    let (stored, try_again) = (KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS);
    let gap = KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER;
    let errors = [0, 2, 3, 2, 3].map(|sequence| send(7, sequence));
    assert_eq!(errors, [stored, try_again, try_again, gap, gap]);

    // This producer has written to a former topic of the same name.
    assert_eq!([500, 500].map(|sequence| send(8, sequence)), [try_again, stored]);
}
