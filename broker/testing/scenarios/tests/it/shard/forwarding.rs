//! Tests that requests sent to the wrong shard are forwarded, served and counted.

use corelog_base::io::time::Nanos;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Offsets, OffsetsQuery, OffsetsReply, TopicInfo};
use corelog_protocol::{Durability, ErrorCode};

use super::data::{fetch_of, records};
use super::world::{Client, World, batch, codes, produce};

/// Creates three shards, a topic with a partition in each of the 6 lanes, and a client of each shard.
fn world() -> (World, Vec<Client>, TopicInfo) {
    let mut world = World::new(3);
    let clients: Vec<Client> = (0..3).map(|shard| world.client(shard)).collect();
    let topic = world.create_topic(clients[1], "orders", 6);
    let shards: Vec<u16> = topic.places.iter().map(|place| place.shard.0).collect();
    assert_eq!(shards, [0, 1, 2, 0, 1, 2]);
    (world, clients, topic)
}

fn forwarded(world: &World) -> u64 {
    (0..3).map(|shard| world.counter(shard, "requests_forwarded")).sum()
}

#[test]
fn request_at_the_right_shard_is_never_forwarded() {
    let (mut world, clients, topic) = world();
    for place in &topic.places {
        let client = clients[usize::from(place.shard.0)];
        let bytes = produce(place.partition, Durability::QuorumDurable, 1, &batch("x", 1));
        world.send(client, &bytes);
        assert_eq!(world.take_one(client).ack().base_offset, Offset(0));
        world.ask(client, 2, &fetch_of(&[(place.partition, 0)], 0, 1));
        assert_eq!(records(&world.take_one(client))[0].1.len(), 1);
    }
    assert_eq!(forwarded(&world), 0);
}

#[test]
fn produce_at_the_wrong_shard_is_served_in_order_at_every_level() {
    let (mut world, clients, topic) = world();
    let client = clients[0];
    let elsewhere = topic.places[1].partition;
    for (n, level) in Durability::ALL.into_iter().enumerate() {
        world.send(client, &produce(elsewhere, level, n as u64, &batch(&format!("r{n}"), 1)));
    }
    let mut acks: Vec<_> =
        world.take(client).iter().map(|frame| (frame.correlation, frame.ack())).collect();
    acks.sort_by_key(|(correlation, _)| *correlation);
    let answered: Vec<_> =
        acks.iter().map(|(correlation, ack)| (*correlation, ack.base_offset.0)).collect();
    assert_eq!(answered, [(1, 1), (2, 2), (3, 3), (4, 4)]);
    let found = records(&world.call(client, 9, &fetch_of(&[(elsewhere, 0)], 0, 1)));
    let values: Vec<_> = found[0].1.iter().map(|(_, value)| value.as_str()).collect();
    assert_eq!(values, ["r0", "r1", "r2", "r3", "r4"]);
    assert_eq!(world.counter(0, "requests_forwarded"), 6);
    assert_eq!(world.counter(1, "requests_adopted"), 6);
    assert!(world.nodes.iter().all(|node| node.shard.is_idle()));
}

#[test]
fn fetch_across_shards_returns_the_records_of_each() {
    let (mut world, clients, topic) = world();
    for (n, place) in topic.places.iter().enumerate() {
        let bytes = batch(&format!("of {n}"), 1);
        world.send(clients[0], &produce(place.partition, Durability::QuorumDurable, 1, &bytes));
    }
    world.take(clients[0]);
    let wanted: Vec<_> = topic.places.iter().map(|place| (place.partition, 0)).collect();
    let mut found = records(&world.call(clients[2], 5, &fetch_of(&wanted, 0, 1)));
    found.sort_by_key(|(fetched, _)| fetched.partition);
    for (n, (fetched, records)) in found.iter().enumerate() {
        assert_eq!((fetched.partition, fetched.error), (topic.places[n].partition, None));
        assert_eq!(records, &[(0, format!("of {n}"))]);
    }
    assert_eq!(found.len(), 6);
}

#[test]
fn first_partition_of_a_fetch_wins_if_the_records_of_two_shards_exceed_the_frame() {
    let (mut world, clients, topic) = world();
    let [local, remote] = [0, 1].map(|shard| topic.places[shard].partition);
    let large = batch(&"x".repeat(200_000), 1);
    for (client, partition) in [(clients[0], local), (clients[1], remote)] {
        world.send(client, &produce(partition, Durability::QuorumDurable, 1, &large));
        world.take_one(client).ack();
    }
    for [first, second] in [[local, remote], [remote, local]] {
        let mut fetch = fetch_of(&[(first, 0), (second, 0)], 0, 1);
        fetch.bytes_max = 256 << 10;
        let frame = world.call(clients[0], 5, &fetch);
        let mut found = records(&frame);
        found.retain(|(_, records)| !records.is_empty());
        assert_eq!(found.iter().map(|(fetched, _)| fetched.partition).collect::<Vec<_>>(), [first]);
    }
}

#[test]
fn long_poll_across_shards_is_woken_by_any_shard_and_leaves_no_state() {
    let (mut world, clients, topic) = world();
    let wanted: Vec<_> = topic.places.iter().map(|place| (place.partition, 0)).collect();
    for woken_by in [2, 0, 1] {
        let reader = world.client(0);
        // The first iteration leaves a record in partition 2, so later iterations wait there at offset 1.
        let wanted: Vec<_> = match woken_by {
            2 => wanted.clone(),
            _ => vec![(topic.places[woken_by].partition, 0), (topic.places[2].partition, 1)],
        };
        world.ask(reader, 5, &fetch_of(&wanted, 30_000, 1));
        world.pass(Nanos::from_secs(1));
        assert!(world.take(reader).is_empty());
        let partition = topic.places[woken_by].partition;
        world.send(clients[1], &produce(partition, Durability::QuorumDurable, 1, &batch("n", 1)));
        let found = records(&world.take_one(reader));
        let count: usize = found.iter().map(|(_, records)| records.len()).sum();
        assert_eq!((found.len(), count), (wanted.len(), 1));
    }
    assert!(world.nodes.iter().all(|node| node.shard.is_idle()));
}

#[test]
fn forwarded_requests_return_specific_errors() {
    let (mut world, clients, topic) = world();
    let mut corrupt = batch("x", 1);
    *corrupt.last_mut().unwrap() ^= 1;
    let elsewhere = topic.places[1].partition;
    world.send(clients[0], &produce(elsewhere, Durability::None, 1, &corrupt));
    assert_eq!(codes(&world.take(clients[0])), [(1, ErrorCode::CorruptBatch)]);
    let unknown = PartitionId(500);
    let mut found =
        records(&world.call(clients[0], 2, &fetch_of(&[(elsewhere, 7), (unknown, 0)], 30_000, 1)));
    found.sort_by_key(|(fetched, _)| fetched.partition);
    let errors: Vec<_> = found.iter().map(|(fetched, _)| fetched.error.unwrap()).collect();
    assert_eq!(errors, [ErrorCode::OffsetOutOfRange, ErrorCode::UnknownPartition]);
}

#[test]
fn offsets_across_shards_are_returned_in_query_order() {
    let (mut world, clients, topic) = world();
    for (n, place) in topic.places.iter().enumerate() {
        let bytes = batch("x", 1 + n as u32);
        world.send(clients[0], &produce(place.partition, Durability::QuorumDurable, 1, &bytes));
    }
    let order = [5, 0, 3, 1, 4, 2];
    let partitions = order
        .iter()
        .map(|&n| OffsetsQuery {
            partition: topic.places[n].partition,
            search: None,
            search_start: Offset(0),
        })
        .collect();
    world.ask(clients[2], 5, &Offsets { partitions });
    let reply = OffsetsReply::decode(&world.take_one(clients[2]).control).unwrap();
    let ends: Vec<u64> = reply.partitions.iter().map(|answer| answer.committed_end.0).collect();
    assert_eq!(ends, [6, 1, 4, 2, 5, 3]);
}

#[test]
fn batches_of_one_read_reach_their_shard_in_one_step() {
    let (mut world, clients, topic) = world();
    let request =
        |n| produce(topic.places[1].partition, Durability::QuorumDurable, n, &batch("x", 1));
    let steps_before = world.counter(1, "steps");
    world.send(clients[0], &(0..40).flat_map(request).collect::<Vec<_>>());

    let offsets: Vec<_> =
        world.take(clients[0]).iter().map(|frame| frame.ack().base_offset.0).collect();
    assert_eq!(offsets, Vec::from_iter(0..40));
    assert!(world.counter(1, "steps") - steps_before < 20);
}
