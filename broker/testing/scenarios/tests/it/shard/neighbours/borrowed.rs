//! Tests the memory and slots that connections and their requests borrow (I24).

use corelog_base::io::connection::Transport;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{LARGE_HOLDER_TICKS_MAX, STALL_TICKS_MAX};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    ApiVersionsRequest, DescribeConfigsRequest, DescribeConfigsRequestResource, FetchRequest,
    ProduceRequest, encode_request,
};
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{
    AccessChange, AccessEdit, DeleteRecords, Encoder, Hello, Message, Offsets, OffsetsQuery,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{
    ADMIN, Client, World, batch, batch_of, kafka_fetch, kafka_produce, produce, security,
    topic_create,
};

use crate::shard::data::{fetch_of, records};
use crate::shard::fetch_sessions::{Consumer, watch};

/// A sixteenth of 256 MiB, so a large record here is equivalent to 10 MB with the full budget.
const BUDGET_BYTES: usize = 16 << 20;
const LARGE_BYTES: usize = 625_000;

const MOMENT: Nanos = Nanos::from_millis(100);

fn small_world(shards: u16) -> World {
    World::with(shards, |config| {
        config.memory_bytes = BUDGET_BYTES;
        config.log.segment_bytes = 8 << 20;
        config.frame_bytes_max = 1 << 20;
    })
}

/// A connection to shard 0 with this client id. The broker may have closed it.
fn application(world: &mut World, name: &str) -> Client {
    let client = world.connect(0);
    world.call(client, 1, &Hello::new(name));
    client
}

fn repeat(world: &mut World, client: Client, request: &impl Message, count: usize) {
    world.send(client, &Encoder::new().encode(request, 7).repeat(count));
}

/// Opens connections for one application and sends a blocking request on each, until the request is refused.
fn fill_with(world: &mut World, request: &impl Message) {
    for _ in 0..200 {
        let careless = application(world, "careless");
        repeat(world, careless, request, 255);
        if let Some(refusal) = world.take(careless).first() {
            return assert_eq!(refusal.error().code, ErrorCode::Overloaded);
        }
    }
    panic!("the requests have no bound");
}

/// The client waits for a record of this size, produces it, and receives it.
fn expect_served(world: &mut World, client: Client, partition: PartitionId, bytes: usize) {
    let end = world.committed_end(client, partition);
    world.ask(client, 5, &fetch_of(&[(partition, end)], 5_000, 1));
    assert_eq!(world.take(client), []);

    world.send(
        client,
        &produce(partition, Durability::QuorumDurable, 6, &batch(&"v".repeat(bytes), 1)),
    );
    let mut frames = world.take(client);
    frames.sort_by_key(|frame| frame.correlation);
    assert_eq!(frames[1].ack().base_offset, Offset(end));
    assert_eq!(records(&frames[0])[0].1.len(), 1);
}

fn expect_within_budget(world: &World) {
    for node in &world.nodes {
        let peak = node.memory.used_bytes_max();
        assert!(peak <= BUDGET_BYTES, "{peak} bytes");
    }
}

#[test]
fn waiting_fetches_of_one_user_leave_room_for_another_user_and_the_admin() {
    let mut world = World::with(1, |config| {
        config.memory_bytes = BUDGET_BYTES;
        config.security = Some(security());
    });
    let admin = world.user(0, ADMIN);
    let wide = world.create_topic(admin, "wide", 100).places;
    let own = world.create_topic(admin, "own", 1).places[0].partition;
    for name in ["careless", "victim"] {
        let user = Principal::user(name).unwrap();
        let rule = Rule::allow(user, Operation::All, ResourceKind::Topic, Pattern::from_text("*"));
        world.add_user(name, &[AccessEdit::AddRule(rule)]);
    }

    let all: Vec<_> = wide.iter().map(|place| (place.partition, 0)).collect();
    for wanted in [[&all[..]; 6], [&all[..1]; 6]].concat() {
        let careless = world.user(0, "careless");
        repeat(&mut world, careless, &fetch_of(wanted, 60_000, 1), 255);
    }
    assert!(world.counter(0, "requests_overloaded") > 0);

    let victim = world.user(0, "victim");
    expect_served(&mut world, victim, own, 200_000);
    let delete = AccessChange { edits: vec![AccessEdit::DeleteUser { name: "careless".into() }] };
    assert_eq!(world.call(admin, 2, &delete).kind, FrameKind::AccessChangeReply);
}

#[test]
fn long_polls_are_answered_early_for_a_batch_of_the_same_account() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(101);
    let all: Vec<_> = partitions[1..].iter().map(|partition| (*partition, 0)).collect();
    fill_with(&mut world, &fetch_of(&all, 60_000, 1));

    let victim = application(&mut world, "careless");
    expect_served(&mut world, victim, partitions[0], 100);
    let large = batch(&"v".repeat(LARGE_BYTES), 1);
    world.send(victim, &produce(partitions[0], Durability::QuorumDurable, 2, &large));
    assert_eq!(world.take(victim), []);

    world.pass(Nanos::from_secs(2));
    assert_eq!(world.take_one(victim).ack().base_offset, Offset(1));
    assert_eq!(world.counter(0, "memory_recalls"), 1);
}

#[test]
fn long_polls_are_not_answered_early_for_a_batch_of_a_larger_account() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(101);
    let all: Vec<_> = partitions[1..].iter().map(|partition| (*partition, 0)).collect();
    let victim = application(&mut world, "victim");
    repeat(&mut world, victim, &fetch_of(&all, 60_000, 1), 150);

    let large = batch(&"z".repeat(LARGE_BYTES), 1);
    let frame = produce(partitions[0], Durability::QuorumDurable, 2, &large);
    for _ in 0..20 {
        let careless = application(&mut world, "careless");
        world.send(careless, &frame[..100]);
    }
    assert!(world.counter(0, "memory_waits") > 0);

    world.pass(Nanos::from_secs(3));
    assert_eq!(world.take(victim), []);
}

/// Sends the rest of each request, starting at this byte, all at once. Returns the acknowledged offsets.
fn finish_produces<'a>(
    world: &mut World,
    producers: impl Iterator<Item = (Client, &'a Vec<u8>)> + Clone,
    from: usize,
) -> Vec<i64> {
    producers.clone().for_each(|(client, request)| world.queue(client, &request[from..]));
    world.pass(MOMENT);

    let offset_of = |(client, _)| {
        let (_, response) = world.kafka_take::<ProduceRequest>(client, 9).expect("a response");
        let answer = &response.responses[0].partition_responses[0];
        assert_eq!(answer.error_code, KafkaError::NONE);
        answer.base_offset
    };
    producers.map(offset_of).collect()
}

#[test]
fn large_records_of_many_producers_are_paced_stored_once_and_read_within_the_budget() {
    for (shards, is_idempotent) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut world = small_world(shards);
        let (victim, partitions) = world.orders(2);
        let text = "z".repeat(LARGE_BYTES);
        let request_of = |id| {
            let batch =
                if is_idempotent { batch_of((id, 0, 0), &text, 1) } else { batch(&text, 1) };
            encode_request(&kafka_produce("orders", 1, &batch), 9, 1, "test")
        };
        let requests: Vec<_> = (0..30).map(request_of).collect();

        let clients = [(); 30].map(|()| world.connect_kafka(0));
        let producers = || clients.into_iter().zip(&requests);
        producers().for_each(|(client, request)| world.send(client, &request[..LARGE_BYTES / 2]));
        assert!(world.counter(0, "memory_waits") > 15);
        expect_served(&mut world, victim, partitions[0], 100);

        let offsets = finish_produces(&mut world, producers(), LARGE_BYTES / 2);
        if is_idempotent {
            assert_eq!(finish_produces(&mut world, producers(), 0), offsets, "of the retries");
        }
        assert_eq!(world.committed_end(victim, partitions[1]), 30);

        // Each client fetches a different record, and reads its response late.
        let mut readers: Vec<_> = clients.into_iter().zip(0..).collect();
        for _ in 0..10 {
            for &(client, offset) in &readers {
                world.link(client).is_stalled = true;
                world.kafka_ask(client, 12, 2, &kafka_fetch("orders", 1, offset));
            }
            world.pass(MOMENT);
            expect_served(&mut world, victim, partitions[0], 100);
            readers.retain(|&(client, _)| {
                world.unstall(client);
                let (_, response) =
                    world.kafka_take::<FetchRequest>(client, 12).expect("a response");
                response.responses[0].partitions[0].records.bytes().is_empty()
            });
        }
        assert_eq!(readers.len(), 0);
        assert_eq!(world.counter(0, "connections_closed"), 0);
        expect_within_budget(&world);
    }
}

#[test]
fn frozen_consumers_leave_room_for_another_application_and_are_closed_early() {
    let mut world = small_world(1);
    let (victim, partitions) = world.orders(2);
    let large = batch(&"z".repeat(LARGE_BYTES), 1);
    for _ in 0..24 {
        world.commit(victim, partitions[1], &large);
    }

    let frozen = [(); 24].map(|()| application(&mut world, "frozen"));
    for (client, offset) in frozen.into_iter().zip(0..) {
        world.link(client).is_stalled = true;
        world.ask(client, 2, &fetch_of(&[(partitions[1], offset)], 0, 1));
    }
    expect_served(&mut world, victim, partitions[0], 200_000);
    expect_within_budget(&world);

    // The victim does not read either, but holds little memory.
    world.link(victim).is_stalled = true;
    world.ask(victim, 2, &fetch_of(&[(partitions[0], 1)], 0, 1));
    world.pass(Nanos::from_secs(u64::from(LARGE_HOLDER_TICKS_MAX) + 2));
    assert!(world.is_closed(frozen[0]));
    assert!(!world.is_closed(victim));
}

#[test]
fn endless_frames_under_many_client_ids_leave_room_for_another_address() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(1);
    let frame =
        produce(partitions[0], Durability::QuorumDurable, 2, &batch(&"z".repeat(30_000), 1));
    for first in 'a'..='z' {
        for last in 'a'..='z' {
            let hostile = application(&mut world, &format!("{first}{last}"));
            world.send(hostile, &frame[..20_000]);
        }
    }
    assert!(world.counter(0, "requests_overloaded") > 0);

    let victim = world.connect_from(0, [9; 16], Transport::Plain);
    world.call(victim, 1, &Hello::new("victim"));
    expect_served(&mut world, victim, partitions[0], 100);
    expect_within_budget(&world);
}

#[test]
fn frame_that_waits_too_long_for_memory_is_refused_and_its_connection_goes_on() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(1);
    let large = batch(&"z".repeat(LARGE_BYTES), 1);
    let frame = produce(partitions[0], Durability::QuorumDurable, 2, &large);
    for _ in 0..60 {
        let stalled = application(&mut world, "careless");
        world.send(stalled, &frame[..100]);
    }

    let last = application(&mut world, "careless");
    world.send(last, &frame);
    assert_eq!(world.take(last), []);
    world.pass(Nanos::from_secs(u64::from(STALL_TICKS_MAX) + 2));
    assert_eq!(world.take_one(last).error().code, ErrorCode::Overloaded);
    expect_served(&mut world, last, partitions[0], 100);
}

#[test]
fn requests_behind_long_polls_leave_room_for_another_application() {
    let mut world = small_world(1);
    let (victim, partitions) = world.orders(2);
    let poll = FetchRequest { max_wait_ms: 60_000, min_bytes: 1, ..kafka_fetch("orders", 1, 0) };
    let polls = encode_request(&poll, 12, 1, "careless").repeat(500);
    for _ in 0..300 {
        let careless = world.connect_kafka(0);
        world.send(careless, &polls);
    }
    expect_served(&mut world, victim, partitions[0], 100);
    expect_within_budget(&world);
}

/// A client at another address writes a batch that exceeds the reserve for small accounts.
fn expect_modest_tenant_served(world: &mut World, partition: PartitionId) {
    let victim = world.connect_from(0, [9; 16], Transport::Plain);
    world.call(victim, 1, &Hello::new("victim"));
    let ack = world.commit(victim, partition, &batch(&"v".repeat(100_000), 1));
    assert_eq!(ack.base_offset, Offset(0));
}

#[test]
fn batches_that_wait_for_the_helper_thread_leave_room_for_another_address() {
    let mut world = World::with(1, |config| {
        config.memory_bytes = BUDGET_BYTES;
        config.batch_work_max = 0;
    });
    let (_, partitions) = world.orders(2);
    world.held_tasks = Some(Vec::new());

    let request = kafka_produce("orders", 1, &batch("x", 1));
    let mut requests = encode_request(&request, 9, 1, "careless").repeat(1_000);
    requests.truncate(60_000);
    for _ in 0..300 {
        let careless = world.connect_kafka(0);
        world.send(careless, &requests);
    }
    expect_modest_tenant_served(&mut world, partitions[0]);
}

#[test]
fn requests_that_wait_for_their_turn_stay_within_the_budget() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(50);
    let offsets =
        Offsets { partitions: partitions.into_iter().map(OffsetsQuery::bounds).collect() };
    let frame = Encoder::new().encode(&offsets, 7).to_vec();

    // All connections are read before the first turn.
    let flood = [(); 300].map(|()| application(&mut world, "careless"));
    for client in flood {
        world.queue(client, &frame.repeat(60_000 / frame.len()));
    }
    world.run();
    expect_within_budget(&world);
}

#[test]
fn exchanges_that_wait_for_room_leave_room_for_another_address() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(101);
    let all: Vec<_> = partitions[1..].iter().map(|partition| (*partition, 0)).collect();
    fill_with(&mut world, &fetch_of(&all, 60_000, 1));

    let topic = DescribeConfigsRequestResource {
        resource_type: 2,
        resource_name: "orders".into(),
        ..Default::default()
    };
    let request = DescribeConfigsRequest { resources: vec![topic; 100], ..Default::default() };
    for _ in 0..300 {
        let careless = world.connect_kafka(0);
        world.send(careless, &encode_request(&request, 4, 1, "careless"));
    }
    expect_modest_tenant_served(&mut world, partitions[0]);
}

#[test]
fn watches_of_one_application_leave_room_for_the_session_of_another() {
    let mut world = small_world(1);
    let (_, partitions) = world.orders(200);
    while world.counter(0, "watch_resets") == 0 {
        let careless = application(&mut world, "careless");
        world.call(careless, 1, &watch(&partitions, 0, 0));
    }

    let mut victim = Consumer::of_all(&mut world, 200);
    let watches = world.counter(0, "watches");
    victim.ask(&mut world, &[]);
    assert!(world.counter(0, "watches") > watches, "only a session watches");
    assert_eq!(world.counter(0, "watch_resets"), 1);
}

#[test]
fn many_small_fetches_leave_places_to_another_application_on_both_shards() {
    let mut world = World::with(2, |config| config.memory_bytes = 256 << 20);
    let (victim, partitions) = world.orders(4);
    for (busy, own) in [(0, 2), (1, 3)] {
        let mut is_refused = false;
        while !is_refused {
            let careless = application(&mut world, "careless");
            repeat(&mut world, careless, &fetch_of(&[(partitions[busy], 0)], 60_000, 1), 255);
            is_refused = !world.take(careless).is_empty();
        }
        expect_served(&mut world, victim, partitions[own], 100);
    }
}

#[test]
fn queued_changes_and_deletions_leave_places_to_another_application() {
    let mut world = World::new(1);
    let (victim, partitions) = world.orders(1);
    world.commit(victim, partitions[0], &batch("x", 1));
    let deletion = DeleteRecords { partition: partitions[0], before: Offset(1), timeout_ms: 0 };

    world.is_disk_held = true;
    fill_with(&mut world, &topic_create("again", 1));
    fill_with(&mut world, &deletion);
    world.ask(victim, 2, &topic_create("own", 1));
    world.ask(victim, 3, &deletion);

    world.release_disk();
    world.pass(Nanos::from_secs(2));
    let replies = world.take(victim);
    assert_eq!(replies.iter().filter(|reply| reply.kind != FrameKind::Error).count(), 2);
}

#[test]
fn requests_that_wait_for_a_confirmation_leave_places_to_another_application() {
    let mut cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(3));
    let places = cluster.create_topic("orders", 3, None, MOMENT).places;
    let partition = places.iter().find(|place| place.lane == LaneId(1)).unwrap().partition;
    let offsets = Offsets { partitions: vec![OffsetsQuery::bounds(partition)] };

    // No message travels between the brokers until the cluster runs again.
    fill_with(cluster.world(0), &offsets);
    let victim = cluster.world(0).client(0);
    cluster.world(0).ask(victim, 2, &offsets);
    cluster.pass(MOMENT);
    assert_eq!(cluster.world(0).take_one(victim).kind, FrameKind::OffsetsReply);
}

#[test]
fn leaked_connections_leave_places_to_another_application_and_are_closed_when_long_idle() {
    let mut world = World::with(1, |config| config.connections_max = 256);
    let (quiet, partitions) = world.orders(1);
    let leaked = [(); 300].map(|()| application(&mut world, "careless"));
    assert!(!world.is_closed(leaked[150]));
    assert!(world.is_closed(leaked[299]));

    // These clients never send anything.
    for _ in 0..300 {
        world.connect_kafka(0);
    }
    let victim = world.connect_kafka(0);
    world.kafka_call(victim, 3, &ApiVersionsRequest::default());

    world.pass(Nanos::from_secs(601));
    world.ask(leaked[1], 2, &fetch_of(&[(partitions[0], 0)], 60_000, 1));
    application(&mut world, "careless");
    world.pass(Nanos::from_secs(2));
    assert_eq!(
        [leaked[0], leaked[1], quiet].map(|client| world.is_closed(client)),
        [true, false, false]
    );
}

#[test]
fn one_application_has_5000_connections_from_one_address_by_default() {
    let mut world = World::new(1);
    let hello = Encoder::new().encode(&Hello::new("shop"), 1).to_vec();
    let clients: Vec<_> = (0..5_000).map(|_| world.connect(0)).collect();
    clients.iter().for_each(|client| world.queue(*client, &hello));
    world.run();
    assert!(clients.into_iter().all(|client| world.take_one(client).kind == FrameKind::HelloReply));
}
