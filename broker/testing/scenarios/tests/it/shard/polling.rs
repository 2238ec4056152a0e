//! Long polls: the state that they leave behind, and the memory that many of them take.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Offsets, OffsetsQuery, OffsetsReply, TopicDescribe};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::test_access::Intervention;

use super::data::{fetch_of, records, world_with_topic};
use super::pressure::fill_pipeline;
use super::world::{Client, World, batch, codes, produce};

#[test]
fn fetch_with_a_duplicate_partition_is_refused() {
    let (mut world, client, partitions) = world_with_topic(3);
    let [a, b, c] = partitions[..] else { panic!() };
    world.ask(client, 1, &fetch_of(&[(c, 0), (a, 0), (c, 0)], 30_000, 1));
    assert_eq!(codes(&world.take(client)), [(1, ErrorCode::Malformed)]);
    assert!(world.nodes[0].shard.is_idle());
    world.ask(client, 2, &fetch_of(&[(c, 0), (a, 0), (b, 0)], 0, 1));
    assert_eq!(records(&world.take_one(client)).len(), 3, "any order will do");
}

#[test]
fn expired_long_polls_do_not_accumulate_in_waiter_lists() {
    let (mut world, client, partitions) = world_with_topic(2);
    for n in 0..500 {
        world.ask(client, n, &fetch_of(&[(partitions[0], 0), (partitions[1], 0)], 1, 1));
        world.pass(Nanos::from_millis(2));
        assert_eq!(world.take(client).len(), 1);
    }
    let waiters =
        |world: &World, at: usize| world.nodes[0].shard.fetch_waiter_count(partitions[at]);
    assert!(waiters(&world, 0) <= 16, "{}", waiters(&world, 0));
    // Active long polls are woken although the lists contain expired ones.
    world.ask(client, 1_000, &fetch_of(&[(partitions[0], 0), (partitions[1], 0)], 30_000, 1));
    assert!(world.take(client).is_empty());
    world.send(client, &produce(partitions[1], Durability::None, 1, &batch("x", 1)));
    assert_eq!(records(&world.take_one(client))[1].1, [(0, "x".to_string())]);
    assert_eq!(waiters(&world, 1), 0, "who was woken is on the list no more");
    assert!(world.nodes[0].shard.is_idle());
}

#[test]
fn closed_connection_ends_all_its_long_polls() {
    let (mut world, client, partitions) = world_with_topic(100);
    let reader = world.client(0);
    let wanted: Vec<_> = partitions.iter().map(|&partition| (partition, 0)).collect();
    for n in 0..256 {
        world.ask(reader, n, &fetch_of(&wanted, 30_000, 1));
    }
    let other = world.client(0);
    world.ask(other, 7, &fetch_of(&wanted, 30_000, 1));
    world.hang_up(reader);
    world.send(client, &produce(partitions[9], Durability::None, 1, &batch("x", 1)));
    assert_eq!(records(&world.take_one(other))[9].1.len(), 1);
    assert!(world.nodes[0].shard.is_idle(), "nothing is held for it");
}

#[test]
fn lane_that_failed_during_recovery_reports_an_error_instead_of_empty_partitions() {
    let (mut world, client, partitions) = world_with_topic(1);
    world.commit(client, partitions[0], &batch("kept", 1));
    world.crash_and_restart(1);
    let client = world.client(0);
    world.intervene(0, Intervention::FailRecovery(partitions[0]));
    let found = records(&world.call(client, 1, &fetch_of(&[(partitions[0], 0)], 30_000, 1)));
    assert_eq!(found[0].0.error, Some(ErrorCode::StorageUnavailable));
    let query = OffsetsQuery::bounds(partitions[0]);
    world.ask(client, 2, &Offsets { partitions: vec![query] });
    let reply = OffsetsReply::decode(&world.take_one(client).control).unwrap();
    assert_eq!(reply.partitions[0].error, Some(ErrorCode::StorageUnavailable));
}

/// Starts a broker with 8 MB in a partition, none of it in memory.
fn cold_world() -> (World, PartitionId) {
    let mut world = World::with(1, |config| config.memory_bytes = 8 << 20);
    let client = world.client(0);
    let partition = world.create_topic(client, "orders", 1).places[0].partition;
    let bytes = batch(&"z".repeat(200 << 10), 1);
    for _ in 0..40 {
        world.commit(client, partition, &bytes);
    }
    world.crash_and_restart(1);
    (world, partition)
}

#[test]
fn disk_read_reserves_its_memory_in_advance() {
    let (mut world, partition) = cold_world();
    let clients: Vec<Client> = (0..60).map(|_| world.client(0)).collect();
    world.is_disk_held = true;
    // Clients at the same offset share one read.
    for (offset, &client) in (0..40).cycle().zip(&clients) {
        world.link(client).is_stalled = true;
        world.ask(client, 1, &fetch_of(&[(partition, offset)], 0, 1));
    }
    assert!(world.nodes[0].shard.held_bytes() >= 256 << 10);
    world.release_disk();
    let used = world.nodes[0].memory.used_bytes_max();
    assert!(used <= 8 << 20, "{used} bytes");
    let mut sum = (0, 0);
    for &client in &clients {
        world.unstall(client);
        let found = records(&world.take_one(client));
        match found[0].0.error {
            None => sum.0 += found[0].1.len(),
            error => {
                assert_eq!(error, Some(ErrorCode::Overloaded));
                sum.1 += 1;
            }
        }
    }
    assert!(sum.0 > 0 && sum.1 > 0, "{sum:?}");
    assert!(world.nodes[0].shard.is_idle());
}

#[test]
fn fetch_across_shards_ends_with_its_connection() {
    let mut world = World::new(2);
    let clients = [world.client(0), world.client(1)];
    let topic = world.create_topic(clients[0], "orders", 2);
    let wanted: Vec<_> = topic.places.iter().map(|place| (place.partition, 0)).collect();
    world.ask(clients[0], 5, &fetch_of(&wanted, 60_000, 1));
    assert!(world.nodes.iter().all(|node| !node.shard.is_idle()));
    world.hang_up(clients[0]);
    assert!(world.nodes.iter().all(|node| node.shard.is_idle()), "on both shards");
    // A payload counts against the sender's budget until the other shard has received it.
    let there = topic.places.iter().find(|place| place.shard.0 == 0).unwrap().partition;
    world.commit(clients[1], there, &batch("x", 1));
    world.ask(clients[1], 7, &fetch_of(&[(there, 0)], 0, 1));
    assert_eq!(records(&world.take_one(clients[1]))[0].1.len(), 1);
    assert!(world.nodes.iter().all(|node| node.shard.is_idle()));
}

#[test]
fn client_that_does_not_read_gets_no_large_replies_when_memory_is_short() {
    let mut world = World::with(1, |config| config.memory_bytes = 8 << 20);
    let clients: Vec<Client> = (0..20).map(|_| world.client(0)).collect();
    world.create_topic(clients[0], "orders", 2_000);
    for &client in &clients {
        world.link(client).is_stalled = true;
        for n in 0..30 {
            world.ask(client, n, &TopicDescribe { name: "orders".into() });
        }
    }
    let used = world.nodes[0].memory.used_bytes_max();
    assert!(used <= 8 << 20, "{used} bytes");
    let mut refused = 0;
    for &client in &clients {
        world.unstall(client);
        let frames = world.take(client);
        assert_eq!(frames.len(), 30, "an answer for each");
        for frame in frames.iter().filter(|frame| frame.kind == FrameKind::Error) {
            assert_eq!(frame.error().code, ErrorCode::Overloaded);
            refused += 1;
        }
    }
    assert!(refused > 0);
}

#[test]
fn first_connection_waiting_for_a_lane_keeps_its_position_after_a_failed_retry() {
    let (mut world, first, partitions) = world_with_topic(1);
    let others: Vec<Client> = (0..5).map(|_| world.client(0)).collect();
    let sent = fill_pipeline(&mut world, first, partitions[0]);
    let large = batch(&"z".repeat(200 << 10), 1);
    for &client in &others {
        world.send(client, &produce(partitions[0], Durability::QuorumDurable, 7, &large));
    }
    let before = world.nodes[0].shard.connections_waiting_for(partitions[0]);
    assert_eq!(before.len(), 6);
    // Simulates a log that reports space when there is not enough.
    world.intervene(0, Intervention::ReportRoom(partitions[0]));
    world.tell(0, corelog_shard::event::Event::Turn);
    assert!(world.nodes[0].shard.is_lane_busy(partitions[0]));
    assert_eq!(world.nodes[0].shard.connections_waiting_for(partitions[0]), before);
    world.release_disk();
    assert_eq!(world.take(first).len() as u64, sent);
    assert_eq!(world.take_one(others[4]).ack().base_offset, Offset(sent + 4));
}

#[test]
fn fetch_of_one_byte_waits_and_then_gets_a_whole_batch() {
    let (mut world, client, partitions) = world_with_topic(1);
    let mut fetch = fetch_of(&[(partitions[0], 0)], 30_000, 1);
    (fetch.bytes_max, fetch.partitions[0].bytes_max) = (1, 1);
    world.ask(client, 1, &fetch);
    assert!(world.take(client).is_empty());
    world.send(client, &produce(partitions[0], Durability::None, 2, &batch("x", 1_000)));
    assert!(world.take_one(client).payload.len() > 1_000);
}
