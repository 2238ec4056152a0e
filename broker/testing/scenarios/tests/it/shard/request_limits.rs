//! Tests a connection's outstanding requests: every kind counts toward the limit, each gets one reply, and none
//! outlives the connection.

use corelog_base::account::share;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{FORWARDS_MAX, small_requests_per_session_max};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, Encoder, Fetch, FetchPartition, GROUPS_TOPIC, GroupOffsets, GroupReset,
    QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, QueueWatch, TopicDescribe,
    group_home,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::Event;
use corelog_sim::scene::{Client, World, batch, codes, produce};

const MEMORY_BYTES: usize = 32 << 20;

/// A broker with an empty queue in a partition of its last shard, and a client of that shard.
fn world_with_queue(shards: u16) -> (World, Client, PartitionId) {
    let mut world = World::with(shards, |config| {
        config.memory_bytes = MEMORY_BYTES;
        config.frame_bytes_max = 1 << 20;
    });
    let client = world.client(usize::from(shards - 1));
    let topic = world.create_topic(client, "jobs", u32::from(shards));
    let partition =
        topic.places.iter().find(|place| place.shard.0 == shards - 1).unwrap().partition;
    create_queue(&mut world, client, partition);
    (world, client, partition)
}

fn create_queue(world: &mut World, client: Client, partition: PartitionId) {
    let settings = Some(QueueSettings::default());
    let create =
        QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() };
    assert_eq!(world.call(client, 1, &create).kind, FrameKind::QueueDescribeReply);
}

fn watch(partition: PartitionId) -> QueueWatch {
    QueueWatch { partition, queue: "q".into(), wait_ms: 5_000 }
}

fn fetch(partition: PartitionId) -> QueueFetch {
    QueueFetch { partition, queue: "q".into(), records_max: 1, ..QueueFetch::default() }
}

/// The frames of 256 fetches that wait for the first record of a partition.
fn long_polls(partition: PartitionId) -> Vec<u8> {
    let bytes_max = 1 << 20;
    let partitions = vec![FetchPartition { partition, offset: Offset(0), bytes_max }];
    let fetch =
        Fetch { wait_max_ms: 30_000, bytes_min: 1, bytes_max, partitions, ..Fetch::default() };
    (0..256).flat_map(|correlation| Encoder::new().encode(&fetch, correlation).to_vec()).collect()
}

/// Sends watches, and returns how many of them wait. The rest must be refused.
fn park_watches(world: &mut World, client: Client, partition: PartitionId, count: usize) -> usize {
    for correlation in 0..count {
        world.ask(client, correlation as u64, &watch(partition));
    }
    let refusals = codes(&world.take(client));
    assert!(refusals.iter().all(|(_, code)| *code == ErrorCode::Overloaded));
    count - refusals.len()
}

fn held_bytes(world: &World) -> Vec<usize> {
    world.nodes.iter().map(|node| node.shard.held_bytes()).collect()
}

#[test]
fn watches_of_one_connection_are_limited_and_end_with_it() {
    let (mut world, _, partition) = world_with_queue(1);
    let (greedy, limit) = (world.client(0), small_requests_per_session_max(MEMORY_BYTES));
    let before = held_bytes(&world);
    assert_eq!(park_watches(&mut world, greedy, partition, limit + 100), limit);
    assert!(held_bytes(&world)[0] - before[0] <= MEMORY_BYTES / 16);
    // The same connection can still work.
    assert_eq!(world.call(greedy, u64::MAX, &fetch(partition)).kind, FrameKind::QueueFetchReply);
    world.hang_up(greedy);
    assert_eq!(held_bytes(&world), before);
}

#[test]
fn watches_of_many_connections_leave_room_for_a_large_record() {
    let (mut world, producer, partition) = world_with_queue(1);
    let limit = small_requests_per_session_max(MEMORY_BYTES);
    for _ in 0..13 {
        let greedy = world.client(0);
        park_watches(&mut world, greedy, partition, limit);
    }
    world.send(
        producer,
        &produce(partition, Durability::QuorumDurable, 2, &batch(&"x".repeat(300_000), 1)),
    );
    assert_eq!(world.take_one(producer).kind, FrameKind::ProduceAck);
}

#[test]
fn queue_request_at_the_wrong_shard_is_forwarded() {
    let (mut world, producer, partition) = world_with_queue(2);
    let worker = world.client(0);
    world.ask(worker, 1, &watch(partition));
    assert!(world.take(worker).is_empty());
    world.commit(producer, partition, &batch("job", 1));
    world.pass(Nanos::from_millis(10));
    assert!(QueueFetchReply::decode(&world.take_one(worker).control).unwrap().more);
    let reply = QueueFetchReply::decode(&world.call(worker, 2, &fetch(partition)).control).unwrap();
    assert_eq!(reply.records[0].value.as_deref(), Some(&b"job"[..]));
    assert_eq!(world.counter(0, "requests_forwarded"), 2);
}

#[test]
fn closed_connection_ends_its_watches_on_other_shards() {
    let (mut world, _, partition) = world_with_queue(2);
    let worker = world.client(0);
    let before = held_bytes(&world);
    assert_eq!(park_watches(&mut world, worker, partition, 100), 100);
    assert_ne!(held_bytes(&world)[1], before[1]);
    world.hang_up(worker);
    assert_eq!(held_bytes(&world), before);
}

#[test]
fn watch_learns_of_a_ready_job_while_the_memory_for_watches_is_used_up() {
    let (mut world, worker, idle) = world_with_queue(1);
    let busy = world.create_topic(worker, "busy", 1).places[0].partition;
    create_queue(&mut world, worker, busy);
    for _ in 0..7 {
        let greedy = world.client(0);
        park_watches(&mut world, greedy, idle, small_requests_per_session_max(MEMORY_BYTES));
    }
    assert_eq!(world.call(worker, 1, &watch(idle)).error().code, ErrorCode::Overloaded);
    world.commit(worker, busy, &batch("job", 1));
    world.pass(Nanos::from_millis(10));
    assert!(QueueFetchReply::decode(&world.call(worker, 2, &watch(busy)).control).unwrap().more);
}

#[test]
fn forwarded_watches_leave_room_for_other_forwarded_requests() {
    let (mut world, _, partition) = world_with_queue(2);
    let greedy = world.client(0);
    assert_eq!(
        park_watches(&mut world, greedy, partition, FORWARDS_MAX),
        share::ceiling(FORWARDS_MAX, 0)
    );
    assert_eq!(world.call(greedy, u64::MAX, &fetch(partition)).kind, FrameKind::QueueFetchReply);
}

#[test]
fn forwarded_fetches_leave_room_for_the_record_that_ends_their_wait() {
    let mut world = World::with(2, |config| config.memory_bytes = 256 << 20);
    let (producer, partitions) = world.orders(2);
    for _ in 0..FORWARDS_MAX.div_ceil(256) {
        let greedy = world.client(0);
        world.send(greedy, &long_polls(partitions[1]));
    }
    world.send(producer, &produce(partitions[1], Durability::QuorumDurable, 2, &batch("x", 1)));
    assert!(world.counter(0, "requests_forwarded") > FORWARDS_MAX as u64 / 2);
    assert_eq!(world.take_one(producer).kind, FrameKind::ProduceAck);
}

#[test]
fn client_that_does_not_read_its_forwarded_fetches_leaves_room_for_producers() {
    let (mut world, client, partition) = world_with_queue(2);
    world.commit(client, partition, &batch(&"x".repeat(1_000_000), 1));
    let places = world.describe(client, "jobs").places;
    let local = places.iter().find(|place| place.shard.0 == 0).unwrap().partition;
    let (stalled, producer) = (world.client(0), world.client(0));
    world.link(stalled).is_stalled = true;
    world.send(stalled, &long_polls(partition));
    world.pass(Nanos::from_secs(1));
    world.send(producer, &produce(local, Durability::QuorumDurable, 2, &batch("y", 1)));
    assert_eq!(world.take_one(producer).kind, FrameKind::ProduceAck);
    assert!(world.nodes[0].shard.held_bytes() < MEMORY_BYTES / 4);
}

#[test]
fn shards_with_watches_forwarded_to_each_other_stop_at_once() {
    let (mut world, second, on_second) = world_with_queue(2);
    let first = world.client(0);
    let places = world.describe(first, "jobs").places;
    let on_first = places.iter().find(|place| place.shard.0 == 0).unwrap().partition;
    create_queue(&mut world, first, on_first);
    world.ask(first, 2, &watch(on_second));
    world.ask(second, 2, &watch(on_first));
    (0..2).for_each(|shard| world.tell(shard, Event::Stop));
    world.pass(Nanos::from_millis(10));
    assert!(world.nodes.iter().all(|node| node.is_stopped));
    assert_eq!(codes(&world.take(first)), [(2, ErrorCode::NotLeader)]);
}

/// Creates the groups topic, and returns the name of a group whose coordinator partition is on shard 1.
fn group_on_second_shard(world: &mut World, client: Client) -> String {
    let describe = TopicDescribe { name: GROUPS_TOPIC.into() };
    assert_eq!(world.call(client, 1, &describe).error().code, ErrorCode::NotLeader);
    world.pass(Nanos::from_secs(1));
    let homes = world.describe(client, GROUPS_TOPIC).places;
    let mut names = (0..).map(|number| format!("group {number}"));
    names.find(|name| homes[group_home(name) as usize].shard.0 == 1).unwrap()
}

#[test]
fn group_request_at_the_wrong_shard_is_forwarded() {
    let mut world = World::new(2);
    let client = world.client(0);
    let group = group_on_second_shard(&mut world, client);
    let reply = world.call(client, 3, &GroupReset { group, offsets: Vec::new() });
    assert_eq!((reply.kind, reply.correlation), (FrameKind::GroupChanged, 3));
    assert_eq!(world.counter(0, "requests_forwarded"), 1);
}

#[test]
fn forwarded_replies_for_a_client_that_does_not_read_stay_within_the_budget() {
    const BUDGET: usize = 8 << 20;
    let mut world = World::with(2, |config| config.memory_bytes = BUDGET);
    let client = world.client(0);
    let places = world.create_topic(client, "orders", 200).places;
    let group = group_on_second_shard(&mut world, client);
    let offset = |partition| CommittedOffset {
        partition,
        text: "x".repeat(1_000),
        ..CommittedOffset::default()
    };
    let offsets = places.iter().map(|place| offset(place.partition)).collect();
    assert_eq!(
        world.call(client, 3, &GroupReset { group: group.clone(), offsets }).kind,
        FrameKind::GroupChanged
    );

    // Each request is 64 bytes, and each reply 200 KB.
    let request =
        Encoder::new().encode(&GroupOffsets { group, ..GroupOffsets::default() }, 4).to_vec();
    world.link(client).is_stalled = true;
    world.send(client, &request.repeat(200));
    for node in &world.nodes {
        let used = node.memory.used_bytes() + node.shard.held_bytes();
        assert!(used <= BUDGET, "{used} bytes");
    }
}
