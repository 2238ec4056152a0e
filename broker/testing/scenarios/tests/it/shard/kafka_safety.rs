//! The ways in which the Kafka listener could lose or skip records without an error.

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    FetchRequest, FindCoordinatorRequest, JoinGroupRequest, JoinGroupRequestProtocol,
    ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic, MetadataRequest,
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetFetchRequest, ProduceRequest, SyncGroupRequest, SyncGroupRequestAssignment,
};
use corelog_protocol::batch::{BatchBuilder, Compression, NewRecord, set_producer};
use corelog_protocol::compression::pack_batch;
use corelog_protocol::ids::{LaneId, ProducerId};
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::kafka::batches_of;

use super::many_producers::total;
use super::world::{Client, World, batch, kafka_fetch, kafka_produce};

const MOMENT: Nanos = Nanos::from_millis(100);
const SECONDS: Nanos = Nanos::from_secs(4);

/// A broker with the topic "orders", and a Kafka connection to it.
fn begun(shards: u16, partitions: u32) -> (World, Client) {
    let mut world = World::new(shards);
    world.orders(partitions);
    let client = world.connect_kafka(0);
    (world, client)
}

/// Sends a batch to partition 0, and returns the error and the offset of the response.
fn produce(world: &mut World, client: Client, batch: &[u8]) -> (KafkaError, i64) {
    let response = world.kafka_call(client, 9, &kafka_produce("orders", 0, batch));
    let answer = &response.responses[0].partition_responses[0];
    (answer.error_code, answer.base_offset)
}

/// A batch of one record, from the producer 7.
fn sequenced(sequence: u32) -> Vec<u8> {
    let mut batch = batch("record", 1);
    set_producer(&mut batch, ProducerId(7), 0, sequence);
    batch
}

/// The same batch with a wrong checksum, which producers retry.
fn damaged(sequence: u32) -> Vec<u8> {
    let mut batch = sequenced(sequence);
    *batch.last_mut().unwrap() ^= 1;
    batch
}

/// Triggers creation of the groups topic, and replay of its coordinator partitions.
fn prepare_groups(world: &mut World, client: Client) {
    world.kafka_ask(
        client,
        3,
        1,
        &FindCoordinatorRequest { key: "g".into(), ..Default::default() },
    );
    world.pass(SECONDS);
    world.kafka_take::<FindCoordinatorRequest>(client, 3).expect("a response");
}

#[test]
fn response_waits_for_that_of_an_earlier_request() {
    let run = || {
        let (mut world, client) = begun(1, 1);
        world.is_disk_held = true;
        world.kafka_ask(client, 9, 1, &kafka_produce("orders", 0, &batch("waits for the disk", 1)));
        world.kafka_ask(
            client,
            9,
            2,
            &kafka_produce("missing", 0, &batch("is refused at once", 1)),
        );
        assert_eq!(world.kafka_take::<ProduceRequest>(client, 9), None);
        world.release_disk();
        [(); 2].map(|()| world.kafka_take::<ProduceRequest>(client, 9).expect("a response").0)
    };
    assert_eq!(run(), [1, 2]);
    assert_eq!(planted::with(Bug::KafkaAnswersOutOfOrder, run), [2, 1]);
}

/// Sarama's default is `acks=1`.
#[test]
fn leader_that_is_cut_off_does_not_acknowledge_a_batch_with_acks_1() {
    let mut cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard = 1);
    cluster.pass(SECONDS);
    let topic = cluster.create_topic("orders", 3, None, MOMENT);
    let index = topic.places.iter().position(|place| place.lane == LaneId(1)).unwrap() as i32;
    let request = ProduceRequest { acks: 1, ..kafka_produce("orders", index, &batch("record", 1)) };
    let client = cluster.world(0).connect_kafka(0);
    let send = |cluster: &mut Cluster| {
        cluster.world(0).kafka_ask(client, 9, 1, &request);
        cluster.pass(SECONDS);
        let (_, response) = cluster.world(0).kafka_take::<ProduceRequest>(client, 9).unwrap();
        response.responses[0].partition_responses[0].error_code
    };
    assert_eq!(send(&mut cluster), KafkaError::NONE);

    cluster.isolate(0);
    assert_eq!(send(&mut cluster), KafkaError::REQUEST_TIMED_OUT);
}

/// Otherwise the retry of the first batch would count as a duplicate, although that batch was never stored.
#[test]
fn batch_behind_a_refused_first_batch_is_not_appended() {
    let (mut world, client) = begun(1, 1);
    assert_eq!(produce(&mut world, client, &damaged(0)).0, KafkaError::CORRUPT_MESSAGE);
    let results = [1, 0, 1].map(|sequence| produce(&mut world, client, &sequenced(sequence)));
    let (stored, try_again) = (KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS);
    assert_eq!(results, [(try_again, -1), (stored, 0), (stored, 1)]);
}

/// After `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka begins a new epoch, and stores its unacknowledged batches twice.
#[test]
fn batches_behind_a_refused_one_of_a_known_producer_get_a_retriable_error() {
    let (mut world, client) = begun(1, 1);
    assert_eq!(produce(&mut world, client, &sequenced(0)), (KafkaError::NONE, 0));
    assert_eq!(produce(&mut world, client, &damaged(1)).0, KafkaError::CORRUPT_MESSAGE);
    let errors =
        [2, 3, 1, 2, 5].map(|sequence| produce(&mut world, client, &sequenced(sequence)).0);
    let (stored, try_again) = (KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS);
    let gap = KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER;
    assert_eq!(errors, [try_again, try_again, stored, stored, gap]);
}

#[test]
fn forgotten_producer_goes_on_where_a_batch_was_once_refused_and_then_stored_elsewhere() {
    let mut world = World::with(1, |config| config.log.segment_bytes = 1 << 20);
    world.orders(1);
    let [first, second] = [(); 2].map(|()| world.connect_kafka(0));
    assert_eq!(produce(&mut world, first, &damaged(0)).0, KafkaError::CORRUPT_MESSAGE);
    assert_eq!(produce(&mut world, second, &sequenced(0)), (KafkaError::NONE, 0));

    let evict = |world: &mut World, first_id: u64| {
        let evicted_before = total(world, "producers_evicted");
        let table_size = total(world, "producers_max");
        for id in first_id..first_id + table_size {
            world.pass(Nanos::from_secs(1));
            let mut other = batch("record", 1);
            set_producer(&mut other, ProducerId(id), 0, 0);
            assert_eq!(produce(world, second, &other).0, KafkaError::NONE);
        }
        assert!(total(world, "producers_evicted") > evicted_before);
    };
    evict(&mut world, 100);
    let errors = [1, 1].map(|sequence| produce(&mut world, first, &sequenced(sequence)).0);
    assert_eq!(errors, [KafkaError::NOT_ENOUGH_REPLICAS, KafkaError::NONE]);

    // A connection without a refused batch needs no retry.
    evict(&mut world, 100_000);
    assert_eq!(produce(&mut world, first, &sequenced(2)).0, KafkaError::NONE);
}

/// aiokafka does not reuse the sequence number of a failed batch.
#[test]
fn producer_goes_on_behind_a_first_batch_that_no_retry_could_store() {
    let (mut world, client) = begun(1, 1);
    let mut large = batch(&"x".repeat(1_100_000), 1);
    set_producer(&mut large, ProducerId(7), 0, 0);
    assert_eq!(produce(&mut world, client, &large).0, KafkaError::MESSAGE_TOO_LARGE);
    assert_eq!(produce(&mut world, client, &sequenced(1)), (KafkaError::NONE, 0));

    // Java splits a batch of several records, and sends the parts with the same sequences.
    let (mut world, client) = begun(1, 1);
    let mut large = batch(&"x".repeat(600_000), 2);
    set_producer(&mut large, ProducerId(7), 0, 0);
    assert_eq!(produce(&mut world, client, &large).0, KafkaError::MESSAGE_TOO_LARGE);
    let behind = produce(&mut world, client, &sequenced(2));
    assert_eq!(behind.0, KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER);
}

#[test]
fn batch_behind_one_for_a_topic_that_was_still_unknown_is_not_appended() {
    let mut world = World::new(1);
    let client = world.connect_kafka(0);
    let unknown = KafkaError::UNKNOWN_TOPIC_OR_PARTITION;
    assert_eq!(produce(&mut world, client, &sequenced(0)), (unknown, -1));
    world.orders(1);
    let results = [1, 0, 1].map(|sequence| produce(&mut world, client, &sequenced(sequence)));
    let (stored, try_again) = (KafkaError::NONE, KafkaError::NOT_ENOUGH_REPLICAS);
    assert_eq!(results, [(try_again, -1), (stored, 0), (stored, 1)]);
}

#[test]
fn lone_producer_of_large_batches_waits_for_no_empty_turns() {
    let (mut world, client) = begun(1, 1);
    let request = kafka_produce("orders", 0, &batch(&"x".repeat(900_000), 1));
    let turns = world.counter(0, "turns");
    world.kafka_call(client, 9, &request);
    let turns = world.counter(0, "turns") - turns;
    assert!(turns < 20, "{turns}: paying back the batch would take 50");
}

#[test]
fn fetches_that_one_commit_answers_stay_within_the_memory_budget() {
    const MEMORY_BYTES: usize = 16 << 20;
    let mut world = World::with(1, |config| config.memory_bytes = MEMORY_BYTES);
    world.orders(1);
    let mut fetch = kafka_fetch("orders", 0, 0);
    (fetch.max_wait_ms, fetch.min_bytes, fetch.max_bytes) = (1_000, 1 << 19, 1 << 20);
    let consumers = [(); 250].map(|()| world.connect_kafka(0));
    consumers.iter().for_each(|consumer| world.kafka_ask(*consumer, 12, 1, &fetch));
    let (producer, records) = (world.connect_kafka(0), batch(&"x".repeat(4_000), 1));
    for offset in 0..40 {
        assert_eq!(produce(&mut world, producer, &records), (KafkaError::NONE, offset));
    }
    world.pass(SECONDS);
    let mut served_bytes = 0;
    for consumer in consumers {
        let (_, fetched) = world.kafka_take::<FetchRequest>(consumer, 12).expect("a response");
        served_bytes += fetched.responses[0].partitions[0].records.bytes().len();
    }
    assert!(served_bytes > MEMORY_BYTES, "{served_bytes} bytes");
    let peak = world.nodes[0].memory.used_bytes_max();
    assert!(peak <= MEMORY_BYTES, "{peak} bytes");
}

#[test]
fn one_produce_request_cannot_fill_the_memory_budget_with_empty_partitions() {
    let mut world = World::with(1, |config| config.memory_bytes = 32 << 20);
    let client = world.connect_kafka(0);
    let mut request = kafka_produce("missing", 0, &batch("record", 1));
    request.topic_data[0].partition_data = vec![Default::default(); 50_000];
    world.kafka_ask(client, 9, 1, &request);
    assert_eq!(world.counter(0, "kafka_disconnects"), 1);
}

#[test]
fn producer_is_slowed_down_while_its_responses_wait_behind_an_open_one() {
    let mut world = World::with(1, |config| config.memory_bytes = 32 << 20);
    world.orders(1);
    let client = world.connect_kafka(0);
    world.is_disk_held = true;
    world.kafka_ask(client, 9, 0, &kafka_produce("orders", 0, &batch("waits for the disk", 1)));
    let refused = kafka_produce("missing", 0, &batch("is refused at once", 1));
    (1..6_000).for_each(|correlation| world.kafka_ask(client, 9, correlation, &refused));
    assert!(world.counter(0, "kafka_requests") < 3_000);
    world.release_disk();
    for correlation in 0..6_000 {
        let answered = world.kafka_take::<ProduceRequest>(client, 9).expect("a response");
        assert_eq!(answered.0, correlation);
    }
}

#[test]
fn forwarded_batches_that_inflate_much_leave_turns_to_other_clients() {
    let (mut world, _) = begun(2, 1);
    let (value, mut builder) = (vec![0; 5 << 20], BatchBuilder::new(8 << 20, 1));
    builder.push(&NewRecord { value: Some(&value), ..NewRecord::default() }).unwrap();
    let packed = pack_batch(Compression::Zstd, builder.take(Vec::new()));
    let mut request = kafka_produce("orders", 0, &packed);
    let partitions = &mut request.topic_data[0].partition_data;
    *partitions = vec![partitions[0].clone(); 12];
    let (client, turns) = (world.connect_kafka(1), world.counter(0, "turns"));
    let response = world.kafka_call(client, 9, &request);
    let answers = response.responses[0].partition_responses.iter();
    assert!(answers.map(|answer| answer.base_offset).eq(0..12));
    assert_eq!(world.counter(1, "requests_forwarded"), 12);
    assert!(world.counter(0, "turns") - turns >= 11);
}

#[test]
fn lone_broker_reports_no_leader_epoch_below_those_of_its_batches() {
    let (mut world, _) = begun(1, 1);
    world.crash_and_restart(1);
    let client = world.connect_kafka(0);
    assert_eq!(produce(&mut world, client, &batch("record", 1)), (KafkaError::NONE, 0));
    let fetched = world.kafka_call(client, 12, &kafka_fetch("orders", 0, 0));
    assert!(batches_of(&fetched.responses[0].partitions[0].records)[0].leader_epoch > 0);
    let metadata = world.kafka_call(client, 12, &MetadataRequest::default());
    let epoch = metadata.topics[0].partitions[0].leader_epoch;
    assert_eq!(epoch, -1);
}

#[test]
fn deposed_leader_does_not_call_a_newer_offset_out_of_range() {
    let run = || {
        let mut cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard = 1);
        cluster.pass(SECONDS);
        let topic = cluster.create_topic("orders", 3, None, MOMENT);
        let index = topic.places.iter().position(|place| place.lane == LaneId(1)).unwrap() as i32;
        cluster.freeze(0);
        cluster.pass(SECONDS);
        let leader = cluster.shard(1).view().lane(LaneId(1)).and_then(|lane| lane.leader_id());
        let successor = (1..3).find(|broker| Some(number(*broker)) == leader).expect("a successor");
        let producer = cluster.world(successor).connect_kafka(0);
        cluster.world(successor).kafka_ask(
            producer,
            9,
            1,
            &kafka_produce("orders", index, &batch("record", 3)),
        );
        cluster.pass(MOMENT);
        let (_, produced) =
            cluster.world(successor).kafka_take::<ProduceRequest>(producer, 9).unwrap();
        assert_eq!(produced.responses[0].partition_responses[0].error_code, KafkaError::NONE);

        // This version carries no leader epoch.
        cluster.thaw(0);
        let consumer = cluster.world(0).connect_kafka(0);
        cluster.world(0).kafka_ask(consumer, 8, 1, &kafka_fetch("orders", index, 2));
        cluster.pass(SECONDS);
        let (_, fetched) = cluster.world(0).kafka_take::<FetchRequest>(consumer, 8).unwrap();
        fetched.responses[0].partitions[0].error_code
    };
    assert_eq!(run(), KafkaError::NOT_LEADER_OR_FOLLOWER);
    assert_eq!(planted::with(Bug::LeadershipNotConfirmed, run), KafkaError::OFFSET_OUT_OF_RANGE);
}

#[test]
fn commit_that_goes_back_is_fetched_after_a_restart() {
    let run = || {
        let (mut world, client) = begun(2, 1);
        prepare_groups(&mut world, client);
        produce(&mut world, client, &batch("x", 9));
        for committed_offset in [9, 4] {
            let partitions =
                vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
            let topics = vec![OffsetCommitRequestTopic {
                name: "orders".into(),
                partitions,
                ..Default::default()
            }];
            let commit = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
            assert_eq!(
                world.kafka_call(client, 8, &commit).topics[0].partitions[0].error_code,
                KafkaError::NONE
            );
        }
        world.crash_and_restart(2);
        world.pass(SECONDS);
        let client = world.connect_kafka(1);
        let fetch = OffsetFetchRequest { group_id: "g".into(), ..Default::default() };
        world.kafka_call(client, 7, &fetch).topics[0].partitions[0].committed_offset
    };
    assert_eq!(run(), 4);
    assert_eq!(planted::with(Bug::LowerKafkaCommitIgnored, run), 9);
}

#[test]
fn assignment_that_a_member_has_received_survives_a_crash() {
    // Returns the assignment that the member gets after the crash, if it got one before.
    let run = |is_disk_held: bool| {
        let (mut world, client) = begun(1, 1);
        prepare_groups(&mut world, client);
        let join = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 30_000,
            rebalance_timeout_ms: 30_000,
            protocol_type: "connect".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "p".into(), metadata: Vec::new() }],
            ..Default::default()
        };
        world.kafka_ask(client, 3, 1, &join);
        world.pass(SECONDS);
        let (_, joined) = world.kafka_take::<JoinGroupRequest>(client, 3).expect("a generation");
        let (member_id, generation_id) = (joined.member_id, joined.generation_id);
        let assignments =
            vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: vec![1] }];
        let sync = SyncGroupRequest {
            group_id: "g".into(),
            generation_id,
            member_id,
            assignments,
            ..Default::default()
        };
        world.is_disk_held = is_disk_held;
        world.kafka_ask(client, 3, 2, &sync);
        let (_, synced) = world.kafka_take::<SyncGroupRequest>(client, 3)?;
        assert_eq!(synced.assignment, [1]);
        world.is_disk_held = false;
        world.crash_and_restart(1);
        world.pass(SECONDS);
        let client = world.connect_kafka(0);
        let again = SyncGroupRequest { assignments: Vec::new(), ..sync };
        Some(world.kafka_call(client, 3, &again).assignment)
    };
    assert_eq!((run(false), run(true)), (Some(vec![1]), None));
}

#[test]
fn search_by_time_finds_a_record_that_is_older_than_its_append() {
    let run = || {
        let (mut world, client) = begun(1, 1);
        let mut builder = BatchBuilder::new(1 << 10, 10);
        for timestamp in [1_000, 3_000, 2_000] {
            builder.push(&NewRecord { timestamp, ..NewRecord::default() }).unwrap();
        }
        assert_eq!(produce(&mut world, client, builder.finish()), (KafkaError::NONE, 0));
        [1_500, 3_001].map(|timestamp| {
            let partitions = vec![ListOffsetsRequestPartition { timestamp, ..Default::default() }];
            let topics = vec![ListOffsetsRequestTopic { name: "orders".into(), partitions }];
            let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
            world.kafka_call(client, 7, &request).topics[0].partitions[0].offset
        })
    };
    assert_eq!(run(), [1, -1]);
    assert_ne!(planted::with(Bug::LookupByAppendTime, run), [1, -1]);
}
