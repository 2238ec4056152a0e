//! Tests CPU time and disk time: steps are short (I25), and accounts are scheduled according to the work that they
//! cause.

use corelog_base::io::connection::Transport;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{SLICE_WORK, SLOT_BYTES_MIN, STALL_TICKS_MAX, STEP_WORK_MAX};
use corelog_base::planted::{self, Bug};
use corelog_health::report::Fault;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, FetchRequest, MetadataRequest, MetadataRequestTopic, ProduceRequest, encode_request,
};
use corelog_protocol::Durability;
use corelog_protocol::batch::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, Compression, NewRecord, put_varint,
};
use corelog_protocol::compression::pack_batch;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::queue_headers::ONLY_QUEUE;
use corelog_protocol::message::{
    Encoder, Hello, OffsetSearch, Offsets, OffsetsQuery, OffsetsReply, QueueConfigure, QueueFetch,
    QueueFetchReply, QueueSettings, TopicConfig, TopicCreate,
};
use corelog_sim::check::work::WorkCheck;
use corelog_sim::scene::{Client, World, batch, kafka_fetch, kafka_produce, produce, topic_create};

use crate::shard::data::fetch_of;

const VERSION: i16 = 9;

pub(super) fn native(world: &mut World, shard: usize, application: &str) -> Client {
    let client = world.connect(shard);
    world.call(client, 1, &Hello::new(application));
    client
}

/// Opens a connection whose request is read at the next run.
fn kafka<R: Api>(world: &mut World, shard: usize, application: &str, request: &R) -> Client {
    let client = world.connect_kafka(shard);
    world.queue(client, &encode_request(request, VERSION, 1, application));
    client
}

fn take_offset(world: &mut World, client: Client) -> Option<i64> {
    let (_, response) = world.kafka_take::<ProduceRequest>(client, VERSION)?;
    let answer = &response.responses[0].partition_responses[0];
    assert_eq!(answer.error_code, KafkaError::NONE);
    Some(answer.base_offset)
}

/// About 100 bytes, with one record of 250,000 empty headers.
fn costly_batch() -> Vec<u8> {
    costly_batch_with(&[])
}

/// Builds a [`costly_batch`] whose record also has these headers, each as name and value.
fn costly_batch_with(headers: &[[&str; 2]]) -> Vec<u8> {
    let mut record = vec![0, 0, 0, 1, 1];
    put_varint(&mut record, 2 * (250_000 + headers.len() as u64));
    record.extend([0, 1].repeat(250_000));
    for text in headers.iter().flatten() {
        put_varint(&mut record, 2 * text.len() as u64);
        record.extend_from_slice(text.as_bytes());
    }

    let mut plain = vec![0; BATCH_HEADER_BYTES];
    put_varint(&mut plain, 2 * record.len() as u64);
    plain.extend(record);
    BatchHeader::decode(&batch("", 1)).unwrap().seal(Compression::None, &mut plain);
    pack_batch(Compression::Zstd, plain)
}

/// Records with ten different keys. The timestamp of each is its index.
fn long_batch(count: u32) -> Vec<u8> {
    let mut builder = BatchBuilder::new(8 << 20, count);
    for index in 0..count {
        let key = [(index % 10) as u8];
        let record =
            NewRecord { timestamp: index.into(), key: Some(&key), value: Some(b"v"), headers: &[] };
        builder.push(&record).unwrap();
    }
    pack_batch(Compression::Zstd, builder.take(Vec::new()))
}

/// Lets the helper thread run its currently queued tasks.
fn run_held_tasks(world: &mut World) {
    for (shard, task) in world.held_tasks.replace(Vec::new()).unwrap() {
        world.run_task(shard, task);
    }
    world.run();
}

/// Returns the work that shard 0 does until this client gets a reply.
pub(super) fn work_until_answered(world: &mut World, client: Client) -> u64 {
    let before = world.nodes[0].shard.work().total();
    let mut is_answered = false;
    world.run_until(|world| {
        is_answered = !world.take_bytes(client).is_empty();
        is_answered
    });
    assert!(is_answered);
    world.nodes[0].shard.work().total() - before
}

#[test]
fn costly_batches_wait_for_the_helper_thread_while_another_account_writes_to_their_partition() {
    // Shard 1 forwards the batches.
    for shard in 0..2 {
        let mut world = World::new(2);
        world.orders(1);
        world.held_tasks = Some(Vec::new());
        let costly = kafka_produce("orders", 0, &costly_batch());
        let plain = kafka_produce("orders", 0, &batch("plain", 1));

        let loader = kafka(&mut world, shard, "loader", &costly);
        world.kafka_ask(loader, VERSION, 2, &plain);
        let shop = kafka(&mut world, shard, "shop", &plain);
        world.run();
        assert_eq!(take_offset(&mut world, shop), Some(0));
        assert_eq!(take_offset(&mut world, loader), None);

        run_held_tasks(&mut world);
        assert_eq!([(); 2].map(|()| take_offset(&mut world, loader)), [Some(1), Some(2)]);
        assert!(world.step_work_max <= STEP_WORK_MAX);

        let busiest = &world.nodes[0].shard.work().by_account(world.now.monotonic)[0];
        assert!(busiest.account.to_string().starts_with("loader@"));
    }
}

#[test]
fn accounts_take_turns_on_the_helper_thread() {
    let mut world = World::new(1);
    world.orders(1);
    world.held_tasks = Some(Vec::new());
    let costly = kafka_produce("orders", 0, &costly_batch());
    for _ in 0..20 {
        kafka(&mut world, 0, "loader", &costly);
    }
    let shop = kafka(&mut world, 0, "shop", &costly);
    world.run();

    run_held_tasks(&mut world);
    run_held_tasks(&mut world);
    assert_eq!(take_offset(&mut world, shop), Some(1));
}

#[test]
fn large_costly_batches_of_one_account_wait_without_a_copy() {
    let mut world = World::with(1, |config| config.batch_work_max = 0);
    world.orders(1);
    world.held_tasks = Some(Vec::new());
    let large = kafka_produce("orders", 0, &batch(&"z".repeat(20_000), 1));
    let loaders: Vec<_> = (0..8).map(|_| kafka(&mut world, 0, "loader", &large)).collect();
    world.run();
    assert_eq!(world.counter(0, "batches_offloaded"), 2);

    (0..40).for_each(|_| run_held_tasks(&mut world));
    assert!(loaders.iter().all(|loader| take_offset(&mut world, *loader).is_some()));
}

#[test]
fn queued_batches_of_one_address_keep_no_other_from_the_helper_thread_when_memory_is_short() {
    let mut world = World::with(1, |config| {
        config.memory_bytes = 16 << 20;
        config.batch_work_max = 0;
    });
    let (admin, _) = world.orders(1);
    let configs = vec![TopicConfig { name: "cleanup.policy".into(), value: "compact".into() }];
    world.call(admin, 1, &TopicCreate { configs, ..topic_create("table", 1) });
    let table = world.describe(admin, "table").places[0].partition;
    world.held_tasks = Some(Vec::new());

    // The bytes queued after the waiting batches cause memory pressure.
    let request = kafka_produce("orders", 0, &batch("x", 1));
    let mut requests = encode_request(&request, VERSION, 1, "loader").repeat(1_000);
    requests.truncate(60_000);
    for _ in 0..200 {
        let loader = world.connect_kafka(0);
        world.send(loader, &requests);
    }

    let shop = world.connect_from(0, [9; 16], Transport::Plain);
    world.call(shop, 1, &Hello::new("shop"));
    world.send(shop, &produce(table, Durability::QuorumDurable, 2, &long_batch(10)));
    (0..4).for_each(|_| run_held_tasks(&mut world));
    assert_eq!(world.take_one(shop).ack().base_offset, Offset(0));
}

#[test]
fn trickling_frame_of_a_short_account_times_out_although_its_connection_waits_for_turns() {
    let mut world = World::with(1, |config| config.connections_max = 128);
    let (rival, partitions) = world.orders(1);
    let frame = produce(partitions[0], Durability::None, 2, &batch("x", 1));
    let floods = [(); 8].map(|()| native(&mut world, 0, "careless"));
    let slow = native(&mut world, 0, "careless");
    // The account uses up its share of the connections.
    while world.counter(0, "connections_refused") == 0 {
        let idle = world.connect(0);
        world.ask(idle, 1, &Hello::new("careless"));
    }

    for byte in frame.chunks(1).take(STALL_TICKS_MAX as usize + 2) {
        if world.is_closed(slow) {
            break;
        }
        // With a rival present, the floods use up their account's slice before the slow connection's byte is read.
        world.queue(rival, &frame);
        for flood in floods {
            world.queue(flood, &frame.repeat(100));
        }
        world.queue(slow, byte);
        world.run();
        world.pass(Nanos::from_secs(1));
    }

    assert!(world.is_closed(slow));
    assert_eq!(world.counter(0, "connections_timed_out"), 1);
}

fn lease(world: &mut World, client: Client, partition: PartitionId) -> Vec<u64> {
    let fetch =
        QueueFetch { partition, queue: "q".into(), records_max: 1_000, ..QueueFetch::default() };
    let reply = QueueFetchReply::decode(&world.call(client, 2, &fetch).control).unwrap();
    reply.records.iter().map(|record| record.offset.0).collect()
}

#[test]
fn queue_takes_a_long_batch_in_parts_and_gives_an_oversized_record_a_dead_letter() {
    let mut world = World::with(1, |config| config.memory_bytes = 64 << 20);
    let (client, partitions) = world.orders(1);
    let partition = partitions[0];
    world.commit(client, partition, &costly_batch());
    world.commit(client, partition, &long_batch(17_000));
    let settings = Some(QueueSettings {
        leases_max: 20_000,
        dead_letter_topic: "orders.dead".into(),
        ..QueueSettings::default()
    });
    world.call(
        client,
        1,
        &QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() },
    );

    let mut offsets = Vec::new();
    for _ in 0..40 {
        offsets.extend(lease(&mut world, client, partition));
    }
    assert_eq!(offsets.len(), 17_000);
    assert!(offsets.into_iter().eq(1..=17_000));

    // The controller has to create the dead-letter topic first.
    world.pass(Nanos::from_secs(2));
    assert_eq!(world.counter(0, "queue_dead_letters"), 1);
    assert!(world.counter(0, "batches_offloaded") >= 3);
    assert!(world.step_work_max <= STEP_WORK_MAX);

    let faults = world.consumer_faults();
    assert!(faults.iter().any(|fault| matches!(fault, Fault::QueueLostJobs { records: 1, .. })));
}

#[test]
fn oversized_record_for_one_queue_gets_no_dead_letter_in_another() {
    for (only_queue, dead_letters) in [("q", 1), ("other", 0)] {
        let mut world = World::with(1, |config| config.memory_bytes = 64 << 20);
        let (client, partitions) = world.orders(1);
        let partition = partitions[0];
        world.commit(client, partition, &costly_batch_with(&[[ONLY_QUEUE, only_queue]]));
        world.commit(client, partition, &batch("plain", 1));

        let dead_letter_topic = "orders.dead".into();
        let settings = Some(QueueSettings { dead_letter_topic, ..QueueSettings::default() });
        let configure =
            QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() };
        world.call(client, 1, &configure);

        let offsets: Vec<_> = (0..5).flat_map(|_| lease(&mut world, client, partition)).collect();
        assert_eq!(offsets, [1]);
        world.pass(Nanos::from_secs(2));
        assert_eq!(world.counter(0, "queue_dead_letters"), dead_letters);
    }
}

#[test]
fn queues_of_one_account_with_long_batches_delay_the_job_of_another_by_a_few_runs() {
    let mut world = World::new(1);
    let (_, partitions) = world.orders(41);
    let [flood, shop] = ["flood", "shop"].map(|application| native(&mut world, 0, application));
    let workers = || partitions.iter().copied().zip(std::iter::repeat_n(flood, 40).chain([shop]));

    let long = long_batch(5_000);
    for (partition, client) in workers() {
        let settings = Some(QueueSettings::default());
        world.call(
            client,
            1,
            &QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() },
        );
        let jobs = if client == shop { &batch("job", 1) } else { &long };
        world.commit(client, partition, jobs);
    }

    let before = world.nodes[0].shard.work().total();
    for (partition, client) in workers() {
        let fetch =
            QueueFetch { partition, queue: "q".into(), records_max: 1, ..Default::default() };
        world.queue(client, Encoder::new().encode(&fetch, 2));
    }
    let work = work_until_answered(&mut world, shop);

    world.run();
    assert_eq!(world.take(flood).len(), 40);
    let all_work = world.nodes[0].shard.work().total() - before;
    assert!(work < STEP_WORK_MAX && 4 * work < all_work, "{work} of {all_work}");
}

#[test]
fn lookup_by_time_opens_a_costly_batch_on_the_helper_thread() {
    let mut world = World::new(1);
    let (shop, partitions) = world.orders(1);
    let partition = partitions[0];
    world.commit(shop, partition, &long_batch(50_000));
    world.held_tasks = Some(Vec::new());

    let seeker = native(&mut world, 0, "seeker");
    let search = Some(OffsetSearch::Timestamp(43_210));
    let query = OffsetsQuery { partition, search, search_start: Offset(0) };
    world.ask(seeker, 2, &Offsets { partitions: vec![query] });
    assert!(world.take(seeker).is_empty());
    assert_eq!(world.committed_end(shop, partition), 50_000);

    run_held_tasks(&mut world);
    let reply = OffsetsReply::decode(&world.take_one(seeker).control).unwrap();
    assert_eq!(reply.partitions[0].offset_at, Some(Offset(43_210)));
}

#[test]
fn compaction_opens_a_costly_batch_only_on_the_helper_thread() {
    let mut world = World::with(1, |config| config.log.lanes_per_shard = 1);
    let (_, orders) = world.orders(1);
    let [client, shop] = ["loader", "shop"].map(|application| native(&mut world, 0, application));
    let configs = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "2000")];
    let configs =
        configs.map(|(name, value)| TopicConfig { name: name.into(), value: value.into() });
    world.call(client, 1, &TopicCreate { configs: configs.into(), ..topic_create("table", 1) });
    let partition = world.describe(client, "table").places[0].partition;
    world.commit(client, partition, &long_batch(20_000));

    let compacted = |world: &World| -> u64 {
        world.nodes[0].shard.lane_counters().map(|(_, counters)| counters.records_compacted).sum()
    };

    // There is one task for the scan, and one for each pass of the rewrite.
    world.held_tasks = Some(Vec::new());
    let mut tasks = 0;
    for _ in 0..60 {
        world.pass(Nanos::from_secs(1));
        let held = world.held_tasks.as_ref().map_or(0, Vec::len);
        tasks += held;

        // Another account writes to the same lane while the cleaner waits for the thread.
        if held > 0 {
            world.commit(shop, orders[0], &batch("order", 1));
        }
        run_held_tasks(&mut world);
    }
    assert_eq!((tasks, compacted(&world)), (3, 19_990));
    assert_eq!(world.committed_end(shop, orders[0]), 3);
}

#[test]
fn five_hundred_connections_of_one_account_delay_another_account_by_a_few_slices() {
    let mut world = World::new(1);
    let (_, partitions) = world.orders(1);
    let flood: Vec<_> = (0..500).map(|_| native(&mut world, 0, "flood")).collect();
    let shop = native(&mut world, 0, "shop");

    let frame = produce(partitions[0], Durability::QuorumDurable, 2, &batch("x", 1));
    world.send(shop, &frame);
    world.take(shop);
    for &client in &flood {
        world.queue(client, &frame.repeat(20));
    }
    world.queue(shop, &frame);
    let work = work_until_answered(&mut world, shop);
    assert!(work < 3 * SLICE_WORK, "{work}");

    world.run();
    assert!(flood.iter().all(|client| world.take(*client).len() == 20));
}

#[test]
fn account_that_keeps_memory_short_still_takes_turns() {
    const BUDGET_BYTES: usize = 64 << 20;
    let mut world = World::with(1, |config| config.memory_bytes = BUDGET_BYTES);
    let (_, partitions) = world.orders(50);
    let flood: Vec<_> = (0..300).map(|_| native(&mut world, 0, "flood")).collect();
    let shop = native(&mut world, 0, "shop");

    // The requests queued after a long poll stay in memory.
    let poll = FetchRequest { max_wait_ms: 60_000, min_bytes: 1, ..kafka_fetch("orders", 1, 0) };
    let mut polls = encode_request(&poll, VERSION, 1, "flood").repeat(1_000);
    polls.truncate(60_000);
    let used_bytes =
        |world: &World| world.nodes[0].memory.used_bytes() + world.nodes[0].shard.held_bytes();
    while used_bytes(&world) < BUDGET_BYTES / 64 * 39 {
        let hoarder = world.connect_kafka(0);
        world.send(hoarder, &polls);
    }

    // Each read is too large for the smallest buffer.
    let offsets =
        Offsets { partitions: partitions.iter().copied().map(OffsetsQuery::bounds).collect() };
    let frame = Encoder::new().encode(&offsets, 2).to_vec();
    for &client in &flood {
        world.queue(client, &frame.repeat(SLOT_BYTES_MIN / frame.len() + 1));
    }
    world.queue(shop, &produce(partitions[0], Durability::QuorumDurable, 2, &batch("x", 1)));
    let work = work_until_answered(&mut world, shop);
    assert!(work < 16 * SLICE_WORK, "{work}");
}

fn metadata_of(name: &str, count: usize) -> MetadataRequest {
    let topic = MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
    MetadataRequest { topics: Some(vec![topic; count]), ..Default::default() }
}

#[test]
fn storm_of_new_connections_and_metadata_delays_another_account_by_a_few_slices() {
    let mut world = World::new(1);
    world.orders(200);
    let storm: Vec<_> = (0..300).map(|_| world.connect_kafka(0)).collect();
    let shop = world.connect_kafka(0);
    let fetch = encode_request(&kafka_fetch("orders", 0, 0), VERSION, 1, "shop");
    world.queue(shop, &fetch);
    work_until_answered(&mut world, shop);

    for &client in &storm {
        world.queue(client, &encode_request(&metadata_of("orders", 1), VERSION, 1, "storm"));
    }
    world.queue(shop, &fetch);
    let work = work_until_answered(&mut world, shop);
    assert!(work < 8 * SLICE_WORK, "{work}");

    world.run();
    assert!(storm.iter().all(|client| !world.take_bytes(*client).is_empty()));
}

#[test]
fn fetch_of_thousands_of_topics_is_planned_in_slices() {
    let mut world = World::new(1);
    world.orders(1);
    let mut wide = kafka_fetch("orders", 0, 0);
    wide.topics
        .extend((0..4_000).flat_map(|number| kafka_fetch(&format!("t{number}"), 0, 0).topics));
    let turns_before = world.counter(0, "turns");
    let monitor = kafka(&mut world, 0, "monitor", &wide);
    world.run();

    let (_, response) = world.kafka_take::<FetchRequest>(monitor, VERSION).unwrap();
    assert_eq!(response.responses.len(), 4_001);
    assert!(world.counter(0, "turns") - turns_before >= 8);
    let busiest = &world.nodes[0].shard.work().by_account(world.now.monotonic)[0];
    assert!(busiest.account.to_string().starts_with("monitor@"));
}

#[test]
fn wide_long_poll_misses_no_record_that_is_committed_between_its_slices() {
    for steps_before_record in 0..16 {
        let mut world = World::new(1);
        let (producer, partitions) = world.orders(5_000);
        let mut wide =
            FetchRequest { max_wait_ms: 60_000, min_bytes: 1, ..kafka_fetch("orders", 0, 0) };
        for index in 1..5_000 {
            wide.topics[0]
                .partitions
                .append(&mut kafka_fetch("orders", index, 0).topics[0].partitions);
        }
        let monitor = kafka(&mut world, 0, "monitor", &wide);

        let mut steps = 0..steps_before_record;
        world.run_until(|_| steps.next().is_none());
        world.commit(producer, partitions[0], &batch("x", 1));

        let (_, response) = world.kafka_take::<FetchRequest>(monitor, VERSION).unwrap();
        let answers = &response.responses[0].partitions;
        assert_eq!(answers.len(), 5_000);
        assert!(!answers[0].records.bytes().is_empty());
    }
}

#[test]
fn kafka_request_with_more_elements_than_a_cluster_has_partitions_is_not_decoded() {
    let mut world = World::new(1);
    let (_, partitions) = world.orders(1);
    let shop = native(&mut world, 0, "shop");
    let request = encode_request(&metadata_of("", 270_000), VERSION, 1, "flood");
    let (start, end) = request.split_at(request.len() - 1);
    let flood = [(); 20].map(|()| world.connect_kafka(0));
    flood.iter().for_each(|client| world.send(*client, start));

    let before = world.nodes[0].shard.work().total();
    flood.iter().for_each(|client| world.queue(*client, end));
    world.queue(shop, &produce(partitions[0], Durability::QuorumDurable, 2, &batch("x", 1)));
    let work = work_until_answered(&mut world, shop);

    // The failed attempts count as work, so they are scheduled like any other work.
    world.run();
    let all_work = world.nodes[0].shard.work().total() - before;
    assert!(4 * work < all_work, "{work} of {all_work}");
    assert!(flood.iter().all(|client| world.is_closed(*client)));
    assert!(world.step_work_max <= STEP_WORK_MAX);
}

/// One record wakes 200 wide fetches from one account, and then one fetch from another. Returns the work done before
/// that last fetch gets its reply.
fn wake_many_fetches(world: &mut World) -> u64 {
    let (producer, partitions) = world.orders(300);
    let all: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
    let flood = native(world, 0, "flood");
    for correlation in 0..200 {
        world.ask(flood, correlation, &fetch_of(&all, 60_000, 1));
    }
    let shop = native(world, 0, "shop");
    world.ask(shop, 2, &fetch_of(&all[..1], 60_000, 1));

    world.queue(producer, &produce(partitions[0], Durability::QuorumDurable, 2, &batch("x", 1)));
    let work = work_until_answered(world, shop);
    world.run();
    assert_eq!(
        world.take(flood).iter().filter(|frame| frame.kind == FrameKind::FetchReply).count(),
        200
    );
    work
}

#[test]
fn fetch_of_a_quiet_account_passes_the_runnable_fetches_of_another() {
    let work = wake_many_fetches(&mut World::new(1));
    assert!(work < 2 * SLICE_WORK, "{work}");
}

#[test]
fn checker_of_short_steps_catches_its_planted_bug() {
    let is_caught = |bug| {
        planted::with(bug, || {
            let mut world = World::new(1);
            wake_many_fetches(&mut world);
            kafka(&mut world, 0, "loader", &kafka_produce("orders", 0, &costly_batch()));
            world.run();
            WorkCheck::default().on_step(world.step_work_max).is_err()
        })
    };
    assert!(!is_caught(Bug::None));
    assert!(is_caught(Bug::SliceNeverEnds));
}

#[test]
fn bulk_producer_puts_half_a_megabyte_in_front_of_a_quiet_one_and_never_waits_alone() {
    // The two producers may even belong to the same application, unless their batches are forwarded.
    for (shard, application) in [(0, "shop"), (1, "loader")] {
        let mut world = World::with(2, |config| config.log.segment_bytes = 16 << 20);
        let partition = world.orders(1).1[0];
        let loader = native(&mut world, shard, application);
        let shop = native(&mut world, shard, "shop");
        let frame = |text: &str| produce(partition, Durability::QuorumDurable, 2, &batch(text, 1));
        let load = frame(&"z".repeat(128 << 10)).repeat(12);

        world.is_disk_held = true;
        world.send(loader, &load);
        world.release_disk();
        assert_eq!(world.counter(0, "bulk_waits"), 0);

        let first = world.commit(shop, partition, &batch("first", 1)).base_offset;
        world.is_disk_held = true;
        world.send(loader, &load);
        world.send(shop, &frame("second"));
        world.release_disk();

        assert_eq!(world.take_one(shop).ack().base_offset, first.advance(5));
        assert_eq!(world.committed_end(shop, partition), 26);
    }
}
