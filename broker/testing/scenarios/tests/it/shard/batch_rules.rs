//! Tests the batch rules in both protocols: the formats that Kafka clients send, retries, append times and sizes.

use corelog_base::io::time::{Nanos, Wall};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_health::observation::Depth;
use corelog_health::report::Fault;
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Records;
use corelog_kafka::message::{
    MetadataRequest, MetadataRequestTopic, ProduceRequest, ProduceRequestPartition,
    ProduceRequestTopic, ProduceResponsePartition, decode_response, encode_request,
};
use corelog_protocol::batch::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, BatchView, Compression, NewRecord, put_varint,
    set_max_timestamp, set_producer,
};
use corelog_protocol::checksum::seal_body;
use corelog_protocol::compression::{UNPACKED_BYTES_MAX, pack_batch, unpack_batch};
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{
    QueueConfigure, QueueFetch, QueueFetchReply, QueueRecord, QueueSettings, TopicConfig,
    TopicCreate, TopicCreateReply, TopicInfo,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::Cluster;

use super::data::fetch_of;
use super::world::{Client, Frame, World, batch, batch_of, produce, topic_create};

const VERSION: i16 = 8;
const PREFIX_BYTES: usize = 17;

fn creation(partitions: u32, configs: &[(&str, &str)]) -> TopicCreate {
    let config =
        |&(name, value): &(&str, &str)| TopicConfig { name: name.into(), value: value.into() };
    TopicCreate { configs: configs.iter().map(config).collect(), ..topic_create("t", partitions) }
}

fn created(reply: &Frame) -> TopicInfo {
    TopicCreateReply::decode(&reply.control).unwrap().topic
}

/// Creates the topic "t" with one partition.
fn create(world: &mut World, configs: &[(&str, &str)]) -> PartitionId {
    let client = world.client(0);
    created(&world.call(client, 1, &creation(1, configs))).places[0].partition
}

/// Sends a batch to a partition of "t" through shard 0, as a Kafka client on a new connection.
fn send_kafka(world: &mut World, index: usize, batch: &[u8]) -> Client {
    let length = (batch.len() as u32 + 5).to_be_bytes();
    let records = [&[0; 8][..], &length, &[0xff; 4], &[2], batch].concat();
    let partition =
        ProduceRequestPartition { index: index as i32, records: Records::Bytes(records) };
    let topic = ProduceRequestTopic {
        name: "t".into(),
        partition_data: vec![partition],
        ..Default::default()
    };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: 30_000,
        topic_data: vec![topic],
        ..Default::default()
    };
    let client = world.connect_kafka(0);
    world.send(client, &encode_request(&request, VERSION, 1, "test"));
    client
}

fn take_kafka(world: &mut World, client: Client) -> ProduceResponsePartition {
    let bytes = world.take_bytes(client);
    world.hang_up(client);
    let (_, mut response) = decode_response::<ProduceRequest>(&bytes[4..], VERSION).unwrap();
    response.responses.remove(0).partition_responses.remove(0)
}

fn produce_kafka(world: &mut World, index: usize, batch: &[u8]) -> Result<i64, KafkaError> {
    let client = send_kafka(world, index, batch);
    let answer = take_kafka(world, client);
    if answer.error_code == KafkaError::NONE {
        Ok(answer.base_offset)
    } else {
        Err(answer.error_code)
    }
}

fn produce_native(world: &mut World, partition: PartitionId, batch: &[u8]) -> Frame {
    let client = world.client(0);
    world.send(client, &produce(partition, Durability::QuorumDurable, 1, batch));
    world.take_one(client)
}

/// The batch at this offset, as a native consumer gets it.
fn stored(world: &mut World, partition: PartitionId, offset: i64) -> Vec<u8> {
    let client = world.client(0);
    let reply = world.call(client, 1, &fetch_of(&[(partition, offset as u64)], 0, 0));
    Entries::new(&reply.payload).next().unwrap().unwrap().1.to_vec()
}

fn header_of(batch: &[u8]) -> BatchHeader {
    *BatchView::parse_stored(batch).unwrap().header()
}

fn timestamps(batch: &[u8]) -> Vec<i64> {
    let plain = unpack_batch(batch).unwrap();
    BatchView::parse_stored(&plain)
        .unwrap()
        .records()
        .map(|record| record.unwrap().timestamp)
        .collect()
}

/// A batch whose records have these timestamps and compress well.
fn batch_at(timestamps: &[i64]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 100);
    for &timestamp in timestamps {
        builder
            .push(&NewRecord { timestamp, value: Some(&[7; 300]), ..NewRecord::default() })
            .unwrap();
    }
    builder.take(Vec::new())
}

fn with_max_timestamp(mut batch: Vec<u8>, max_timestamp: i64) -> Vec<u8> {
    set_max_timestamp(&mut batch, max_timestamp);
    batch
}

/// A batch of one record with this length.
fn batch_of_len(len: usize) -> Vec<u8> {
    let build = |value_len| {
        let mut builder = BatchBuilder::new(32 << 20, 1);
        builder
            .push(&NewRecord { value: Some(&vec![b'v'; value_len]), ..NewRecord::default() })
            .unwrap();
        builder.take(Vec::new())
    };
    let estimate = len - 60;
    let overhead = build(estimate).len() - estimate;
    let batch = build(len - overhead);
    assert_eq!(batch.len(), len);
    batch
}

#[test]
fn batches_with_the_timestamps_of_real_clients_are_stored_with_the_right_maximum() {
    const TIMES: [i64; 3] = [1_020, 1_030, 1_010];
    // Sarama before 1.45.1 leaves the maximum at -1. kafka-go's `Conn` takes the last record's.
    let sarama = with_max_timestamp(batch_at(&TIMES), -1);
    let kafka_go = with_max_timestamp(batch_at(&TIMES), 1_010);
    // kafkajs takes the lowest timestamp as the base. Each record has 2 bytes of length and 1 of attributes before its delta.
    let mut kafkajs = batch_at(&TIMES);
    let record_bytes = (kafkajs.len() - BATCH_HEADER_BYTES) / TIMES.len();
    for (index, time) in TIMES.into_iter().enumerate() {
        kafkajs[BATCH_HEADER_BYTES + index * record_bytes + 3] = 2 * (time - 1_010) as u8;
    }
    BatchHeader { base_timestamp: 1_010, ..header_of(&sarama) }
        .seal(Compression::None, &mut kafkajs);
    let kafkajs = with_max_timestamp(kafkajs, 1_030);

    let mut world = World::new(2);
    let client = world.client(0);
    let places = world.create_topic(client, "t", 2).places;
    assert!(places.iter().any(|place| place.shard.0 == 1), "some batches are forwarded");
    for (index, place) in places.iter().enumerate() {
        for shape in [&sarama, &kafka_go, &kafkajs] {
            for compression in Compression::ALL {
                let sent = pack_batch(compression, shape.clone());
                let offset = produce_kafka(&mut world, index, &sent).unwrap();
                let stored = stored(&mut world, place.partition, offset);
                assert_eq!(header_of(&stored).compression, compression);
                assert_eq!(timestamps(&stored), TIMES);
                assert_eq!(stored, with_max_timestamp(sent, 1_030));
            }
        }
    }
    let refused = produce_native(&mut world, places[0].partition, &sarama);
    assert_eq!(refused.offset(), Err(ErrorCode::InvalidBatch));
}

#[test]
fn invalid_compressed_records_are_refused_unless_the_check_is_switched_off() {
    let valid = batch_at(&[5, 6]);
    let mut garbage = [&[0; BATCH_HEADER_BYTES][..], b"this is no gzip"].concat();
    header_of(&valid).seal(Compression::Gzip, &mut garbage);
    let mut miscounted = pack_batch(Compression::Lz4, valid.clone());
    BatchHeader { offsets: 3, record_count: 3, ..header_of(&valid) }
        .seal(Compression::Lz4, &mut miscounted);
    let bomb = pack_batch(Compression::Zstd, batch_of_len(UNPACKED_BYTES_MAX + 1_000));

    let mut world = World::new(1);
    let partition = create(&mut world, &[]);
    let wrong_maximum = pack_batch(Compression::Lz4, with_max_timestamp(valid.clone(), 5));
    for invalid in [&garbage, &miscounted, &wrong_maximum] {
        let refused = produce_native(&mut world, partition, invalid);
        assert_eq!(refused.offset(), Err(ErrorCode::InvalidBatch));
    }
    let refused = produce_native(&mut world, partition, &bomb);
    assert_eq!(refused.offset(), Err(ErrorCode::BatchTooLarge));
    assert_eq!(produce_kafka(&mut world, 0, &garbage), Err(KafkaError::INVALID_RECORD));
    assert_eq!(produce_kafka(&mut world, 0, &miscounted), Err(KafkaError::INVALID_RECORD));
    assert_eq!(produce_kafka(&mut world, 0, &bomb), Err(KafkaError::MESSAGE_TOO_LARGE));
    assert_eq!(produce_kafka(&mut world, 0, &valid), Ok(0));

    let mut world = World::with(1, |config| config.kafka.check_compressed = false);
    let partition = create(&mut world, &[]);
    assert_eq!(produce_kafka(&mut world, 0, &garbage), Ok(0));
    // An uncompressed batch is still checked, and a maximum that is obviously wrong is still corrected.
    assert_eq!(
        produce_kafka(&mut world, 0, &sealed(valid[..valid.len() - 1].to_vec())),
        Err(KafkaError::INVALID_RECORD)
    );
    let without_maximum = pack_batch(Compression::Zstd, with_max_timestamp(valid, -1));
    assert_eq!(produce_kafka(&mut world, 0, &without_maximum), Ok(2));
    assert_eq!(header_of(&stored(&mut world, partition, 2)).max_timestamp, 6);
}

fn sealed(mut batch: Vec<u8>) -> Vec<u8> {
    seal_body(&mut batch);
    batch
}

#[test]
fn control_transactional_and_append_time_bits_are_refused() {
    let mut world = World::new(1);
    let partition = create(&mut world, &[]);
    for bit in [3, 4, 5] {
        let mut flagged = batch("x", 1);
        flagged[5] |= 1 << bit;
        let flagged = sealed(flagged);
        assert_eq!(produce_kafka(&mut world, 0, &flagged), Err(KafkaError::INVALID_RECORD));
        assert_eq!(
            produce_native(&mut world, partition, &flagged).offset(),
            Err(ErrorCode::Unsupported)
        );
    }
}

#[test]
fn batches_that_wait_for_a_busy_lane_or_are_forwarded_are_decompressed_once() {
    let mut world = World::with(2, |config| config.log.lanes_per_shard = 1);
    let client = world.client(0);
    let places = world.create_topic(client, "t", 2).places;
    let packed = pack_batch(Compression::Lz4, batch_at(&[1, 2]));
    world.is_disk_held = true;
    let mut clients = Vec::new();
    // If they followed a small batch, the large ones would not fill the lane.
    for batch in [batch_of_len(600_000), packed] {
        for index in 0..8 * places.len() {
            clients.push(send_kafka(&mut world, index % places.len(), &batch));
        }
    }
    assert!(world.counter(0, "lane_busy") > 0);
    world.release_disk();
    for &client in &clients {
        assert_eq!(take_kafka(&mut world, client).error_code, KafkaError::NONE);
    }
    assert_eq!([0, 1].map(|shard| world.counter(shard, "batches_inspected")), [16, 16]);
}

#[test]
fn rebuilt_retry_of_a_kafka_client_is_a_duplicate_also_after_a_restart() {
    let attempt = |times: &[i64]| {
        let mut batch = with_max_timestamp(batch_at(times), -1);
        set_producer(&mut batch, ProducerId(7), 0, 0);
        batch
    };
    let mut world = World::new(1);
    create(&mut world, &[]);
    assert_eq!(produce_kafka(&mut world, 0, &attempt(&[10, 11])), Ok(0));
    for _ in 0..2 {
        assert_eq!(produce_kafka(&mut world, 0, &attempt(&[20, 21])), Ok(0));
        let other_count = produce_kafka(&mut world, 0, &attempt(&[20]));
        assert_eq!(other_count, Err(KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER));
        world.crash_and_restart(1);
    }
    assert_eq!(produce_kafka(&mut world, 0, &batch("next", 1)), Ok(2));
}

/// After an error, kafkajs gives the sequence number to whichever batch it sends next.
#[test]
fn other_records_under_a_used_sequence_are_stored_or_refused_but_never_taken_for_a_retry() {
    for (timestamp_type, restarts, shards) in
        [("CreateTime", false, 1), ("CreateTime", true, 2), ("LogAppendTime", true, 1)]
    {
        let mut world = World::new(shards);
        let client = world.client(0);
        let topic = creation(2, &[("message.timestamp.type", timestamp_type)]);
        let places = created(&world.call(client, 1, &topic)).places;
        // With two shards, the batches are forwarded.
        let index = places.iter().position(|place| place.shard.0 == shards - 1).unwrap();
        let mut send = |sequence, text: &str, compression| {
            if restarts {
                world.crash_and_restart(shards);
            }
            let batch = batch_of((7, 0, sequence), &text.repeat(100), 2);
            produce_kafka(&mut world, index, &pack_batch(compression, batch))
        };
        assert_eq!(send(0, "a", Compression::None), Ok(0));
        assert_eq!(send(0, "b", Compression::None), Ok(2), "{timestamp_type}");
        assert_eq!(send(0, "b", Compression::Gzip), Ok(2));
        assert_eq!(send(2, "c", Compression::None), Ok(4));

        assert_eq!(send(0, "b", Compression::Lz4), Ok(2));
        assert_eq!(send(0, "d", Compression::None), Err(KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER));
        assert_eq!(send(4, "e", Compression::None), Ok(6));
    }
}

#[test]
fn native_batch_with_other_records_under_a_used_sequence_is_refused_also_with_append_times() {
    let mut world = World::new(1);
    let partition = create(&mut world, &[("message.timestamp.type", "LogAppendTime")]);
    let results = ["a", "b", "a"]
        .map(|text| produce_native(&mut world, partition, &batch_of((1, 0, 0), text, 1)).offset());
    assert_eq!(results, [Ok(Offset(0)), Err(ErrorCode::DuplicateMismatch), Ok(Offset(0))]);
}

#[test]
fn batch_under_the_sequence_of_an_uncommitted_one_is_not_acknowledged_with_it() {
    let mut world = World::new(1);
    create(&mut world, &[]);
    world.is_disk_held = true;
    let [first, other] = ["a", "b"].map(|text| batch_of((7, 0, 0), text, 1));
    let clients = [&first, &other].map(|batch| send_kafka(&mut world, 0, batch));
    world.release_disk();
    let errors = clients.map(|client| take_kafka(&mut world, client).error_code);
    assert_eq!(errors, [KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS]);
    assert_eq!(produce_kafka(&mut world, 0, &other), Ok(1));
}

#[test]
fn new_producers_wait_while_a_full_table_has_only_entries_that_a_retry_may_need() {
    // The table holds 39 producers.
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let partition = create(&mut world, &[]);
    let first = |producer| batch_of((producer, 0, 0), "first", 1);
    for producer in 0..39 {
        assert_eq!(produce_kafka(&mut world, 0, &first(producer)), Ok(producer as i64));
    }

    world.pass(Nanos::from_secs(290));
    for producer in 100..200 {
        let refused = produce_kafka(&mut world, 0, &first(producer));
        assert_eq!(refused, Err(KafkaError::NOT_ENOUGH_REPLICAS));
    }
    let is_full = |fault: &Fault| matches!(fault, Fault::ProducersOfAccountEvicted { .. });
    assert!(world.faults().iter().any(is_full));
    assert_eq!(produce_kafka(&mut world, 0, &first(0)), Ok(0));
    assert_eq!(produce_kafka(&mut world, 0, &batch_of((0, 0, 1), "second", 1)), Ok(39));
    assert_eq!(produce_native(&mut world, partition, &batch("no id", 1)).offset(), Ok(Offset(40)));

    world.pass(Nanos::from_secs(11));
    let stored = (100..200).filter(|id| produce_kafka(&mut world, 0, &first(*id)).is_ok());
    assert_eq!(stored.count(), 38);
    assert_eq!(produce_kafka(&mut world, 0, &batch_of((0, 0, 1), "second", 1)), Ok(39));
}

#[test]
fn native_producers_replace_each_other_in_a_full_table_and_spare_a_kafka_producer() {
    // The table holds 39 producers.
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let partition = create(&mut world, &[]);
    let from_kafka = batch_of((0, 0, 0), "first", 1);
    assert_eq!(produce_kafka(&mut world, 0, &from_kafka), Ok(0));

    for number in 1..200 {
        let producer = ProducerId::draw_evictable(Wall(number as i64 * 64), 0);
        let reply =
            produce_native(&mut world, partition, &batch_of((producer.0, 0, 0), "first", 1));
        assert_eq!(reply.offset(), Ok(Offset(number)));
    }
    assert_eq!(produce_kafka(&mut world, 0, &from_kafka), Ok(0));
}

#[test]
fn batch_of_an_evicted_kafka_producer_is_appended_counted_and_reported() {
    // The table holds 39 producers.
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let partition = create(&mut world, &[]);
    let is_reported = |world: &mut World| {
        let node = &mut world.nodes[0];
        let faults = node.shard.observe(world.now, &mut node.memory, Depth::Lanes).faults;
        faults.iter().any(|fault| matches!(fault, Fault::ProducersOfAccountEvicted { .. }))
    };
    for producer in 1..=50 {
        assert_eq!(is_reported(&mut world), producer > 40, "{producer}");
        world.pass(Nanos::from_secs(10));
        produce_kafka(&mut world, 0, &batch_of((producer, 0, 0), "first", 1)).unwrap();
    }
    assert_eq!(world.counter(0, "batches_unknown_producer"), 0);

    let second = batch_of((1, 0, 1), "second", 1);
    assert_eq!(
        produce_native(&mut world, partition, &second).offset(),
        Err(ErrorCode::UnknownProducer)
    );
    assert_eq!(produce_kafka(&mut world, 0, &second), Ok(50));
    // This is the exception: a retry after more than five minutes may be stored again.
    world.pass(Nanos::from_secs(10));
    assert_eq!(produce_kafka(&mut world, 0, &batch_of((3, 0, 0), "first", 1)), Ok(51));
    assert_eq!(world.counter(0, "batches_unknown_producer"), 2);
    world.pass(Nanos::from_secs(17));
    assert!(!is_reported(&mut world));

    // From its next batch on, the producer has all guarantees again.
    world.crash_and_restart(1);
    let mut send = |epoch, sequence| {
        produce_kafka(&mut world, 0, &batch_of((1, epoch, sequence), "second", 1))
    };
    assert_eq!(send(0, 1), Ok(50));
    assert_eq!(send(0, 0), Err(KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!(send(0, 3), Err(KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!(send(1, 0), Ok(52));
    assert_eq!(send(0, 2), Err(KafkaError::INVALID_PRODUCER_EPOCH));
}

#[test]
fn append_time_is_in_every_record_and_every_acknowledgment_also_of_a_retry() {
    let mut world = World::new(1);
    let partition = create(&mut world, &[("message.timestamp.type", "LogAppendTime")]);
    let native = batch_of((1, 0, 0), "native", 2);
    let kafka = pack_batch(Compression::Gzip, batch_of((2, 0, 0), &"kafka".repeat(50), 2));
    world.pass(Nanos::from_secs(5));
    let time = world.now.wall.0;
    for restarts in [false, true, false] {
        let ack = produce_native(&mut world, partition, &native).ack();
        assert_eq!((ack.base_offset, ack.append_time), (Offset(0), time));
        let client = send_kafka(&mut world, 0, &kafka);
        let answer = take_kafka(&mut world, client);
        assert_eq!((answer.base_offset, answer.log_append_time_ms), (2, time));
        world.pass(Nanos::from_secs(5));
        if restarts {
            world.crash_and_restart(1);
        }
    }
    for offset in [0, 2] {
        assert_eq!(timestamps(&stored(&mut world, partition, offset)), [time, time]);
    }
    assert_eq!(lease(&mut world, partition).timestamp_ms, time);
}

#[test]
fn timestamp_outside_the_topics_limits_is_refused_in_both_protocols() {
    let limits =
        [("message.timestamp.before.max.ms", "60000"), ("message.timestamp.after.max.ms", "1000")];
    let mut world = World::with(1, |config| config.kafka.check_compressed = false);
    let partition = create(&mut world, &limits);
    world.pass(Nanos::from_secs(100));
    let now = world.now.wall.0;
    for (timestamp, is_valid) in [
        (now - 60_001, false),
        (now - 60_000, true),
        (now + 1_000, true),
        (now + 1_001, false),
        (-1, true),
    ] {
        for compression in [Compression::None, Compression::Lz4] {
            let batch = pack_batch(compression, batch_at(&[now, timestamp, now]));
            let kafka = produce_kafka(&mut world, 0, &batch).err();
            assert_eq!(kafka, (!is_valid).then_some(KafkaError::INVALID_TIMESTAMP), "{timestamp}");
            let native = produce_native(&mut world, partition, &batch).offset().err();
            assert_eq!(native, (!is_valid).then_some(ErrorCode::InvalidTimestamp), "{timestamp}");
        }
    }

    let mut world = World::new(1);
    create(&mut world, &[limits[1], ("message.timestamp.type", "LogAppendTime")]);
    assert_eq!(produce_kafka(&mut world, 0, &batch_at(&[1_000 * now])), Ok(0));
}

#[test]
fn record_above_the_decompressed_limit_is_refused_in_both_protocols() {
    // The record's length field takes two bytes, which do not count.
    let with_record = |bytes| batch_of_len(BATCH_HEADER_BYTES + 2 + bytes);
    let mut world = World::new(1);
    let partition = create(&mut world, &[("max.decompressed.message.bytes", "1000")]);

    let large = pack_batch(Compression::Zstd, with_record(1_001));
    assert_eq!(produce_kafka(&mut world, 0, &large), Err(KafkaError::INVALID_RECORD));
    let native = produce_native(&mut world, partition, &large).offset();
    assert_eq!(native, Err(ErrorCode::BatchTooLarge));

    let largest = pack_batch(Compression::Zstd, with_record(1_000));
    assert_eq!(produce_kafka(&mut world, 0, &largest), Ok(0));
    assert_eq!(produce_kafka(&mut world, 0, &with_record(1_001)), Ok(1), "it is not compressed");
}

fn new_queue(partition: PartitionId) -> QueueConfigure {
    let settings = Some(QueueSettings::default());
    QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() }
}

fn first_job(partition: PartitionId) -> QueueFetch {
    QueueFetch { partition, queue: "q".into(), records_max: 1, ..QueueFetch::default() }
}

/// Leases the first record from a new queue.
fn lease(world: &mut World, partition: PartitionId) -> QueueRecord {
    let client = world.client(0);
    world.call(client, 1, &new_queue(partition));
    let reply = world.call(client, 2, &first_job(partition));
    QueueFetchReply::decode(&reply.control).unwrap().records.remove(0)
}

#[test]
fn limit_of_a_topic_counts_kafkas_prefix_in_both_protocols() {
    for (configs, limit) in [(&[("max.message.bytes", "5000")][..], 5_000), (&[], 1_048_588)] {
        let mut world = World::new(1);
        let partition = create(&mut world, configs);
        let [largest, larger] = [0, 1].map(|excess| batch_of_len(limit - PREFIX_BYTES + excess));
        assert_eq!(produce_kafka(&mut world, 0, &larger), Err(KafkaError::MESSAGE_TOO_LARGE));
        assert_eq!(produce_kafka(&mut world, 0, &largest), Ok(0));
        assert!(stored(&mut world, partition, 0) == largest);
        if !configs.is_empty() {
            assert_eq!(
                produce_native(&mut world, partition, &larger).offset(),
                Err(ErrorCode::BatchTooLarge)
            );
            assert_eq!(produce_native(&mut world, partition, &largest).offset(), Ok(Offset(1)));
        }
    }
}

#[test]
fn brokers_default_limits_a_topic_that_a_kafka_client_has_created_by_asking_for_it() {
    for limit in [5_000_000, 5_000] {
        let mut world = World::with(1, move |config| config.log.message_bytes_max = limit as u32);
        let topic = MetadataRequestTopic { name: Some("t".into()), ..Default::default() };
        let metadata = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: true,
            ..Default::default()
        };
        let client = world.connect_kafka(0);
        world.send(client, &encode_request(&metadata, VERSION, 1, "test"));
        world.pass(Nanos::from_secs(1));

        let [largest, larger] = [0, 1].map(|excess| batch_of_len(limit - PREFIX_BYTES + excess));
        assert_eq!(produce_kafka(&mut world, 0, &larger), Err(KafkaError::MESSAGE_TOO_LARGE));
        assert_eq!(produce_kafka(&mut world, 0, &largest), Ok(0));
    }
}

#[test]
fn limit_of_a_topic_overrides_the_brokers_default() {
    for (own, stored) in [("1000", Err(KafkaError::MESSAGE_TOO_LARGE)), ("9000", Ok(0))] {
        let default = if stored.is_ok() { 1_000 } else { 9_000 };
        let mut world = World::with(1, move |config| config.log.message_bytes_max = default);
        create(&mut world, &[("max.message.bytes", own)]);
        assert_eq!(produce_kafka(&mut world, 0, &batch_of_len(5_000)), stored);
    }
}

#[test]
fn queue_delivers_a_record_with_300_000_headers() {
    // No key, no value, and headers with empty names and null values.
    let mut record = vec![0, 0, 0, 1, 1];
    put_varint(&mut record, 2 * 300_000);
    record.extend([0, 1].repeat(300_000));
    let mut many = vec![0; BATCH_HEADER_BYTES];
    put_varint(&mut many, 2 * record.len() as u64);
    many.extend(record);
    header_of(&batch("", 1)).seal(Compression::None, &mut many);
    let mut world = World::new(1);
    let partition = create(&mut world, &[]);
    assert_eq!(produce_kafka(&mut world, 0, &many), Ok(0));
    assert_eq!(lease(&mut world, partition).headers.len(), 300_000);
}

#[test]
fn largest_batch_reaches_followers_consumers_and_queues_and_its_retry_is_known_after_a_failover() {
    let second = Nanos::from_secs(1);
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(3));
    let limit = BODY_BYTES_HARD.to_string();
    let places =
        created(&cluster.call(0, &creation(3, &[("max.message.bytes", &limit)]), second)).places;
    // Broker 0 leads lane 1.
    let index = places.iter().position(|place| place.lane == LaneId(1)).unwrap();
    let partition = places[index].partition;
    let mut largest = batch_of_len(BODY_BYTES_HARD - PREFIX_BYTES);
    set_producer(&mut largest, ProducerId(7), 0, 0);
    let produce_at = |cluster: &mut Cluster, broker| {
        let client = send_kafka(cluster.world(broker), index, &largest);
        cluster.pass(second);
        let answer = take_kafka(cluster.world(broker), client);
        assert_eq!((answer.error_code, answer.base_offset), (KafkaError::NONE, 0));
    };
    produce_at(&mut cluster, 0);

    cluster.kill(0);
    cluster.pass(Nanos::from_secs(3));
    let leader = cluster.shard(1).view().lane(LaneId(1)).and_then(|lane| lane.leader_id());
    let leader = leader.unwrap().0 as usize - 1;
    produce_at(&mut cluster, leader);
    assert!(stored(cluster.world(leader), partition, 0) == largest);
    cluster.call(leader, &new_queue(partition), second);
    let reply = cluster.call(leader, &first_job(partition), second);
    assert_eq!(QueueFetchReply::decode(&reply.control).unwrap().records.len(), 1);
}

#[test]
fn kafka_client_learns_which_records_lack_a_key_in_a_compacted_topic() {
    let mut world = World::new(2);
    let client = world.client(0);
    world.call(client, 1, &creation(2, &[("cleanup.policy", "compact")]));
    let mut builder = BatchBuilder::new(1 << 20, 100);
    for key in [Some(&b"a"[..]), None, Some(&b"b"[..]), None] {
        builder.push(&NewRecord { key, value: Some(&[7; 300]), ..NewRecord::default() }).unwrap();
    }
    let plain = builder.take(Vec::new());
    for batch in [pack_batch(Compression::Lz4, plain.clone()), plain] {
        // One of the partitions is on another shard.
        for index in 0..2 {
            let client = send_kafka(&mut world, index, &batch);
            let answer = take_kafka(&mut world, client);
            let named: Vec<_> =
                answer.record_errors.iter().map(|error| error.batch_index).collect();
            assert_eq!((answer.error_code, named), (KafkaError::INVALID_RECORD, vec![1, 3]));
        }
    }
    assert_eq!(world.counter(0, "batches_in") + world.counter(1, "batches_in"), 0);
}
