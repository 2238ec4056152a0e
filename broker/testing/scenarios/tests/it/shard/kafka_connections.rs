//! Tests Kafka client connections: large and pipelined requests, fetch limits, bad input, and memory.

use corelog_base::io::time::Nanos;
use corelog_base::limits::STALL_TICKS_MAX;
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Records;
use corelog_kafka::message::{
    ApiVersionsRequest, FetchRequest, FetchRequestPartition, FetchResponsePartition,
    ProduceRequest, ProduceRequestPartition, encode_request,
};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{TopicConfig, TopicCreate};
use corelog_sim::cluster::Cluster;
use corelog_sim::kafka::{batches_of, records_of};

use super::world::{Client, World, batch, kafka_fetch, kafka_produce, topic_create};

const BUDGET_BYTES: usize = 16 << 20;
const MOMENT: Nanos = Nanos::from_millis(100);

/// A broker with two shards and the topic "orders", and a Kafka connection to it.
fn begun(partitions: u32) -> (World, Client) {
    let mut world = World::with(2, |config| {
        config.memory_bytes = BUDGET_BYTES;
        config.log.segment_bytes = 8 << 20;
    });
    world.orders(partitions);
    let client = world.connect_kafka(0);
    (world, client)
}

/// A request with a batch of about this size for each of these partitions.
fn produce_to(partitions: impl Iterator<Item = i32>, bytes: usize) -> ProduceRequest {
    let batch = batch(&"z".repeat(bytes), 1);
    let mut request = kafka_produce("orders", 0, &batch);
    request.topic_data[0].partition_data = partitions
        .map(|index| ProduceRequestPartition { index, records: records_of(&batch) })
        .collect();
    request
}

/// A request for the first partitions of "orders", each from the same offset.
fn fetch_from(partitions: i32, offset: i64, partition_max_bytes: i32) -> FetchRequest {
    let mut request = kafka_fetch("orders", 0, 0);
    request.topics[0].partitions = (0..partitions)
        .map(|partition| FetchRequestPartition {
            partition,
            fetch_offset: offset,
            partition_max_bytes,
            ..Default::default()
        })
        .collect();
    request
}

/// Error and offset of each partition.
fn produced(world: &mut World, client: Client, version: i16) -> Vec<(KafkaError, i64)> {
    let (_, response) = world.kafka_take::<ProduceRequest>(client, version).expect("a response");
    let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    partitions.map(|partition| (partition.error_code, partition.base_offset)).collect()
}

fn batch_counts(partitions: &[FetchResponsePartition]) -> Vec<usize> {
    partitions.iter().map(|partition| batches_of(&partition.records).len()).collect()
}

#[test]
fn request_larger_than_the_memory_budget_is_stored_in_order_although_the_disk_stalls() {
    let (mut world, client) = begun(4);
    world.is_disk_held = true;
    world.kafka_ask(client, 9, 1, &produce_to((0..100).map(|n| n % 4), 200 << 10));
    assert!(world.take_bytes(client).is_empty());
    world.release_disk();
    world.pass(MOMENT);
    let expected: Vec<_> = (0..100).map(|n| (KafkaError::NONE, n / 4)).collect();
    assert_eq!(produced(&mut world, client, 9), expected);
    assert!(world.counter(0, "requests_forwarded") > 0);
    assert!(world.nodes.iter().all(|node| node.memory.used_bytes_max() <= BUDGET_BYTES));
}

#[test]
fn requests_that_arrive_byte_by_byte_are_answered_and_refused_batches_are_skipped() {
    for version in [3, 9] {
        let (mut world, client) = begun(2);
        let request = produce_to([0, 7, 1, 7].into_iter(), 10);
        let bytes = encode_request(&request, version, 1, "test").repeat(2);
        bytes.chunks(1).for_each(|byte| world.send(client, byte));
        let unknown = (KafkaError::UNKNOWN_TOPIC_OR_PARTITION, -1);
        for stored in [(KafkaError::NONE, 0), (KafkaError::NONE, 1)] {
            assert_eq!(produced(&mut world, client, version), [stored, unknown, stored, unknown]);
        }
    }
}

#[test]
fn producer_without_acks_gets_no_response_and_is_disconnected_after_an_error() {
    let (mut world, client) = begun(1);
    let without_acks = |index| ProduceRequest { acks: 0, ..produce_to(index..index + 1, 10) };
    world.kafka_ask(client, 9, 1, &without_acks(0));
    world.kafka_ask(client, 9, 2, &produce_to(0..1, 10));
    world.pass(MOMENT);
    assert_eq!(produced(&mut world, client, 9), [(KafkaError::NONE, 1)]);
    world.kafka_ask(client, 9, 3, &without_acks(5));
    assert!(world.take_bytes(client).is_empty());
    assert!(world.is_closed(client));
}

#[test]
fn only_the_first_batch_of_a_response_may_exceed_the_limits() {
    let (mut world, client) = begun(4);
    world.kafka_call(client, 9, &produce_to((0..8).map(|n| n % 4), 10_000));
    let mut counts = |request: FetchRequest| {
        batch_counts(&world.kafka_call(client, 12, &request).responses[0].partitions)
    };
    assert_eq!(counts(fetch_from(4, 0, 1 << 20)), [2, 2, 2, 2]);
    assert_eq!(counts(fetch_from(4, 0, 15_000)), [1, 1, 1, 1]);
    assert_eq!(counts(fetch_from(4, 0, 1)), [1, 0, 0, 0]);
    assert_eq!(counts(FetchRequest { max_bytes: 1, ..fetch_from(4, 0, 1 << 20) }), [1, 0, 0, 0]);
}

#[test]
fn long_poll_over_more_partitions_than_a_native_fetch_has_ends_with_the_first_record() {
    let (mut world, consumer) = begun(1_500);
    let request =
        FetchRequest { max_wait_ms: 9_000, min_bytes: 1, ..fetch_from(1_500, 0, 1 << 20) };
    world.kafka_ask(consumer, 12, 1, &request);
    world.pass(MOMENT);
    assert!(world.take_bytes(consumer).is_empty());
    let producer = world.connect_kafka(1);
    world.kafka_call(producer, 9, &produce_to(1_499..1_500, 10));
    let (_, response) = world.kafka_take::<FetchRequest>(consumer, 12).expect("a response");
    let counts = batch_counts(&response.responses[0].partitions);
    assert_eq!((counts.len(), counts[1_499], counts.iter().sum::<usize>()), (1_500, 1, 1));
}

#[test]
fn produce_behind_a_long_poll_is_stored_although_the_poll_outlasts_its_timeout() {
    let (mut world, client) = begun(2);
    let poll = FetchRequest { max_wait_ms: 5_000, min_bytes: 1, ..fetch_from(1, 0, 1 << 20) };
    world.kafka_ask(client, 12, 1, &poll);
    world.kafka_ask(client, 9, 2, &ProduceRequest { timeout_ms: 1_000, ..produce_to(0..2, 10) });
    world.pass(Nanos::from_secs(6));
    world.kafka_take::<FetchRequest>(client, 12).expect("a response");
    assert_eq!(produced(&mut world, client, 9), [(KafkaError::NONE, 0); 2]);
}

#[test]
fn closed_connection_leaves_nothing_of_its_open_requests() {
    let (mut world, consumer) = begun(4);
    let request = FetchRequest { max_wait_ms: 9_000, min_bytes: 1, ..fetch_from(4, 0, 1 << 20) };
    world.kafka_ask(consumer, 12, 1, &request);
    let producer = world.connect_kafka(0);
    let half = encode_request(&produce_to([7, 7, 0].into_iter(), 100_000), 9, 1, "test");
    world.send(producer, &half[..half.len() - 9]);
    world.hang_up(consumer);
    world.hang_up(producer);
    world.pass(MOMENT);
    for node in &world.nodes {
        assert!(node.shard.is_idle());
        assert_eq!(node.shard.held_bytes(), 0);
    }
}

#[test]
fn connections_that_hoard_memory_are_paused_and_an_ordinary_producer_goes_on() {
    // Each unknown partition takes 8 bytes in the request, but hundreds in the response, which is buffered until the
    // request is complete.
    let mut swollen = produce_to(0..0, 10);
    let unknown = ProduceRequestPartition { index: 7, records: Records::Bytes(Vec::new()) };
    swollen.topic_data[0].partition_data = vec![unknown; 5_000];
    let large_batch = produce_to(0..1, 1_000_000);
    let mut long_metadata = vec![0; 3 << 20];
    long_metadata[..6].copy_from_slice(&[0, 0x30, 0, 0, 0, 3]);
    for hostile in [encode_request(&swollen, 3, 1, "hoarder"), long_metadata] {
        let (mut world, producer) = begun(1);
        let hoarders: Vec<_> = (0..12).map(|_| world.connect_kafka(0)).collect();
        for &hoarder in &hoarders {
            world.send(hoarder, &hostile[..hostile.len() - 1]);
        }
        assert!(hoarders.iter().all(|hoarder| !world.is_closed(*hoarder)));
        world.kafka_ask(producer, 9, 1, &large_batch);
        world.pass(MOMENT);
        assert_eq!(produced(&mut world, producer, 9), [(KafkaError::NONE, 0)]);
    }
}

#[test]
fn idle_connection_stays_open_and_one_that_stops_within_a_request_is_closed() {
    let (mut world, idle) = begun(1);
    let stalled = world.connect_kafka(0);
    // Send only the request's length and header, which leaves no bytes in the connection's buffer.
    let bytes = encode_request(&produce_to(0..1, 10), 3, 1, "");
    world.send(stalled, &bytes[..26]);
    world.pass(Nanos::from_secs(u64::from(STALL_TICKS_MAX) + 3));
    assert!(world.is_closed(stalled));
    assert!(!world.is_closed(idle));
}

#[test]
fn bytes_that_are_no_request_close_the_connection() {
    let unknown_key = vec![0, 0, 0, 10, 0x7f, 0, 0, 0, 0, 0, 0, 1, 0, 0];
    let old_produce = encode_request(&produce_to(0..1, 10), 2, 1, "test");
    let huge_list = vec![0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0, 0, 0x7f, 0xff, 0xff, 0xff];
    let (mut world, _) = begun(1);
    let inputs = [b"GET / HTTP/1.1\r\n".to_vec(), vec![0; 8], unknown_key, old_produce, huge_list];
    for bytes in &inputs {
        let client = world.connect_kafka(0);
        world.send(client, bytes);
        assert!(world.is_closed(client), "{bytes:?}");
    }
    assert_eq!(world.counter(0, "kafka_disconnects"), inputs.len() as u64);
    assert_eq!(world.counter(0, "batches_in"), 0);
}

#[test]
fn api_versions_of_an_unknown_version_is_answered_in_version_0() {
    let (mut world, client) = begun(1);
    world.kafka_ask(client, 99, 7, &ApiVersionsRequest::default());
    let (correlation, response) = world.kafka_take::<ApiVersionsRequest>(client, 0).unwrap();
    assert_eq!((correlation, response.error_code), (7, KafkaError::UNSUPPORTED_VERSION));
    let newest = response.api_keys[0].max_version;
    let response = world.kafka_call(client, newest, &ApiVersionsRequest::default());
    assert_eq!(response.error_code, KafkaError::NONE);
}

#[test]
fn leader_names_the_follower_in_the_consumers_rack_only_while_it_keeps_up() {
    let mut cluster = Cluster::with(&[1; 3], |config| {
        config.log.lanes_per_shard = 1;
        config.rack = format!("rack{}", config.broker).into();
    });
    cluster.pass(Nanos::from_secs(3));
    let topic = cluster.create_topic("orders", 3, None, MOMENT);
    let index = topic.places.iter().position(|place| place.lane == LaneId(1)).unwrap() as i32;
    let producer = cluster.world(0).connect_kafka(0);
    cluster.world(0).kafka_ask(producer, 9, 1, &produce_to(index..index + 1, 10));
    cluster.pass(Nanos::from_secs(7));
    // Returns the error, the node to ask instead, and the number of batches.
    let fetch = |cluster: &mut Cluster, broker, rack: &str| {
        let client = cluster.world(broker).connect_kafka(0);
        let request = FetchRequest { rack_id: rack.into(), ..kafka_fetch("orders", index, 0) };
        cluster.world(broker).kafka_ask(client, 12, 1, &request);
        cluster.pass(MOMENT);
        let (_, response) = cluster.world(broker).kafka_take::<FetchRequest>(client, 12).unwrap();
        let partitions = &response.responses[0].partitions;
        (
            partitions[0].error_code,
            partitions[0].preferred_read_replica,
            batch_counts(partitions)[0],
        )
    };
    let served = (KafkaError::NONE, -1, 1);
    assert_eq!(fetch(&mut cluster, 0, "rack2"), (KafkaError::NONE, 2, 0));
    assert_eq!(fetch(&mut cluster, 1, "rack2"), served);
    assert_eq!(fetch(&mut cluster, 0, "rack1"), served);
    assert_eq!(fetch(&mut cluster, 1, ""), (KafkaError::NOT_LEADER_OR_FOLLOWER, -1, 0));
    cluster.kill(1);
    cluster.pass(Nanos::from_secs(2));
    assert_eq!(fetch(&mut cluster, 0, "rack2"), served);
}

#[test]
fn fetch_reads_on_behind_a_batch_that_compaction_has_emptied() {
    let mut world = World::new(1);
    let configs = [
        ("cleanup.policy", "compact"),
        ("max.compaction.lag.ms", "1000"),
        ("delete.retention.ms", "1000"),
    ];
    let configs =
        configs.map(|(name, value)| TopicConfig { name: name.into(), value: value.into() });
    let admin = world.client(0);
    world.call(admin, 1, &TopicCreate { configs: configs.to_vec(), ..topic_create("orders", 1) });
    let client = world.connect_kafka(0);
    let write = |world: &mut World, value: Option<&[u8]>| {
        let mut builder = BatchBuilder::new(1 << 10, 1);
        builder.push(&NewRecord { timestamp: 1, key: Some(b"key"), value, headers: &[] }).unwrap();
        world.kafka_call(client, 9, &kafka_produce("orders", 0, builder.finish()));
    };
    // Returns the offset and the number of records of each batch.
    let read = |world: &mut World| {
        world.kafka_ask(client, 12, 1, &kafka_fetch("orders", 0, 0));
        world.pass(MOMENT);
        let (_, response) = world.kafka_take::<FetchRequest>(client, 12).expect("a response");
        let batches = batches_of(&response.responses[0].partitions[0].records).into_iter();
        batches
            .map(|batch| (batch.base_offset, batch.view.header().record_count))
            .collect::<Vec<_>>()
    };
    // Returns the high watermark and the number of batches, for a request as kafka-go sends it.
    let read_as_kafka_go = |world: &mut World| {
        let request = FetchRequest { session_epoch: -1, ..kafka_fetch("orders", 0, 1) };
        world.kafka_ask(client, 10, 1, &request);
        world.pass(MOMENT);
        let (_, response) = world.kafka_take::<FetchRequest>(client, 10).expect("a response");
        let partition = &response.responses[0].partitions[0];
        (partition.high_watermark, batches_of(&partition.records).len())
    };

    write(&mut world, Some(b"value"));
    write(&mut world, None);
    world.pass(Nanos::from_secs(60));
    assert_eq!(read(&mut world), [(1, 0)]);
    assert_eq!(read_as_kafka_go(&mut world), (1, 0));

    write(&mut world, Some(b"new"));
    assert_eq!(read(&mut world), [(2, 1)]);
    assert_eq!(read_as_kafka_go(&mut world), (3, 1));
}
