//! State must not outlive its owner: the heap returns to its size once partitions are purged, and groups, producers and
//! connections have ended and expired. `CORELOG_TEST_SCALE=full` runs a million of each.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::SEGMENT_BYTES_DEFAULT;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, FetchRequest, FindCoordinatorRequest, InitProducerIdRequest, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, encode_request,
};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{QueueConfigure, QueueSettings, TopicDelete, TopicSettings};
use corelog_sim::scene::{Client, World, batch_of, kafka_fetch, kafka_produce};

const PARTITIONS_PER_TOPIC: u32 = 500;
const HOUR: Nanos = Nanos::from_secs(3_600);

/// An allocator that counts the live bytes of each thread.
struct Counting;

thread_local! {
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
}

// SAFETY: every call is forwarded to the system allocator, and counting does not touch the heap.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.with(|bytes| bytes.set(bytes.get() + layout.size().cast_signed()));
        // SAFETY: the caller upholds `alloc`'s contract, which is identical.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE_BYTES.with(|bytes| bytes.set(bytes.get() - layout.size().cast_signed()));
        // SAFETY: the caller upholds `dealloc`'s contract, which is identical.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// The live heap, without the simulated disk and the buffer pool, which has the tail caches.
fn heap_bytes(world: &World) -> isize {
    let disk: usize = world.files.values().map(Vec::capacity).sum();
    let pool = world.nodes[0].memory.free_bytes() + world.nodes[0].memory.used_bytes();
    LIVE_BYTES.with(Cell::get) - (disk + pool).cast_signed()
}

/// Lets each hour pass at once, and gives the broker a few ticks after it.
fn pass_hours(world: &mut World, hours: u32) {
    for _ in 0..hours {
        world.advance(HOUR);
        world.pass(Nanos::from_secs(2));
    }
}

/// Sends a request under this client id, and waits for the response.
fn call<R: Api>(
    world: &mut World,
    (client, id): (Client, &str),
    version: i16,
    request: &R,
) -> R::Response {
    world.send(client, &encode_request(request, version, 1, id));
    for _ in 0..100 {
        if let Some((_, response)) = world.kafka_take::<R>(client, version) {
            return response;
        }
        world.pass(Nanos::from_millis(100));
    }
    panic!("no response to request {}", R::KEY);
}

/// An application with a connection, a producer and a group of its own uses a partition, and ends.
fn run_application(world: &mut World, number: u32, topic: &str, index: i32) {
    let name = format!("application-{number}");
    let client = (world.connect_kafka(0), name.as_str());

    let batch = batch_of((number.into(), 0, 0), "record", 1);
    let produced = call(world, client, 9, &kafka_produce(topic, index, &batch));
    assert_eq!(produced.responses[0].partition_responses[0].error_code, KafkaError::NONE);
    let fetch = FetchRequest { session_epoch: 0, ..kafka_fetch(topic, index, 0) };
    assert_eq!(call(world, client, 12, &fetch).responses[0].partitions[0].high_watermark, 1);

    // Half of the groups lose their offsets with the topic, and the others have to expire.
    let (topic, partition_index) =
        if number.is_multiple_of(2) { (topic, index) } else { ("lasting", 0) };
    let partitions = vec![OffsetCommitRequestPartition { partition_index, ..Default::default() }];
    let topics =
        vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
    let commit = OffsetCommitRequest { group_id: name.clone(), topics, ..Default::default() };
    assert_eq!(
        call(world, client, 8, &commit).topics[0].partitions[0].error_code,
        KafkaError::NONE
    );

    if number.is_multiple_of(10) {
        let init = InitProducerIdRequest {
            transactional_id: Some(name.clone()),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        assert_eq!(call(world, client, 2, &init).error_code, KafkaError::NONE);
    }
    world.hang_up(client.0);
}

/// Creates and purges the topics with these numbers, and waits until all that their applications left has expired.
fn churn(world: &mut World, topics: std::ops::Range<u32>) {
    for topic in topics {
        let (admin, name) = (world.client(0), format!("topic-{topic}"));
        let places = world.create_topic(admin, &name, PARTITIONS_PER_TOPIC).places;
        for (index, place) in (0..).zip(places) {
            run_application(
                world,
                topic * PARTITIONS_PER_TOPIC + index,
                &name,
                index.cast_signed(),
            );
            if index.is_multiple_of(10) {
                let (partition, settings) = (place.partition, Some(QueueSettings::default()));
                let queue = QueueConfigure {
                    partition,
                    queue: "jobs".into(),
                    settings,
                    ..Default::default()
                };
                assert_ne!(world.call(admin, 1, &queue).kind, FrameKind::Error);
            }
        }
        let purge = TopicDelete { purge: true, ..TopicDelete::of(&name) };
        assert_eq!(world.call(admin, 1, &purge).kind, FrameKind::TopicDeleteReply);
        world.hang_up(admin);
        // Idle groups expire after a week. With shorter pauses, they would exceed the shard's memory limit for groups.
        pass_hours(world, 8);
    }
    pass_hours(world, 10 * 24);
}

#[test]
fn heap_returns_to_its_size_after_partitions_groups_producers_and_connections_have_ended() {
    let is_full = std::env::var("CORELOG_TEST_SCALE").is_ok_and(|scale| scale == "full");
    let (count, growth_max) = if is_full { (1_000_000, 20 << 20) } else { (10_000, 1 << 20) };

    let mut world =
        World::with(1, |config| config.log.segment_bytes = SEGMENT_BYTES_DEFAULT as u64);
    let admin = world.client(0);
    let lasting = TopicSettings { retention_ms: Some(86_400_000), ..TopicSettings::unlimited(1) };
    world.create_topic_with(admin, "lasting", lasting);
    let kafka = (world.connect_kafka(0), "admin");
    for key_type in [0, 1] {
        call(
            &mut world,
            kafka,
            2,
            &FindCoordinatorRequest { key: "any".into(), key_type, ..Default::default() },
        );
    }
    world.pass(Nanos::from_secs(5));

    // The first topics bring the caches and the reused lists to their working size.
    churn(&mut world, 0..4);
    let before = heap_bytes(&world);
    churn(&mut world, 4..4 + count / PARTITIONS_PER_TOPIC);
    let growth = heap_bytes(&world) - before;
    println!("after {count} of each, the heap has grown from {before} bytes by {growth}");
    assert!(growth < growth_max, "the heap has grown by {growth} bytes");
    let buffer_bytes = world.nodes[0].memory.used_bytes();
    assert!(
        buffer_bytes < 16 << 20,
        "{buffer_bytes} bytes of buffers are more than the caches hold"
    );
}
