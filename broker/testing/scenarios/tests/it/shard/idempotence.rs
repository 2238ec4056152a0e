//! Invariant I6: a producer's retried batch is not appended again.

use corelog_base::io::time::Nanos;
use corelog_base::limits::WRITE_GROUP_LINGER_NS;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::FetchReply;
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::Cluster;

use super::data::fetch_of;
use super::world::{Client, World, batch_of, produce};

const DURABLE: Durability = Durability::QuorumDurable;

fn world() -> (World, Client, PartitionId) {
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let (client, partitions) = world.orders(1);
    (world, client, partitions[0])
}

/// Produces a batch, and returns the offset in its acknowledgment.
fn offset(
    world: &mut World,
    client: Client,
    partition: PartitionId,
    producer: (u64, u16, u32),
    text: &str,
) -> Result<Offset, ErrorCode> {
    world.send(client, &produce(partition, DURABLE, 9, &batch_of(producer, text, 2)));
    world.take_one(client).offset()
}

#[test]
fn retried_batch_is_appended_once_and_acknowledged_with_its_first_offset() {
    let (mut world, client, partition) = world();
    let mut send = |producer, text: &str| offset(&mut world, client, partition, producer, text);
    assert_eq!(send((1, 0, 0), "a"), Ok(Offset(0)));
    assert_eq!(send((1, 0, 2), "b"), Ok(Offset(2)));
    assert_eq!(send((1, 0, 0), "a"), Ok(Offset(0)));
    assert_eq!(send((1, 0, 2), "b"), Ok(Offset(2)));
    assert_eq!(send((1, 0, 2), "other"), Err(ErrorCode::DuplicateMismatch));
    assert_eq!(send((1, 0, 6), "d"), Err(ErrorCode::OutOfOrder));
    assert_eq!(send((2, 0, 4), "x"), Err(ErrorCode::UnknownProducer));
    assert_eq!(send((1, 0, 4), "c"), Ok(Offset(4)));
    assert_eq!(send((1, 1, 0), "e"), Ok(Offset(6)));
    assert_eq!(send((1, 0, 6), "d"), Err(ErrorCode::ProducerFenced));
    for number in 0..5 {
        assert_eq!(send((1, 1, 2 + 2 * number), "f"), Ok(Offset(8 + 2 * u64::from(number))));
    }
    assert_eq!(send((1, 1, 0), "e"), Err(ErrorCode::DuplicateForgotten));
    assert_eq!(world.counter(0, "batches_duplicate"), 2);
    assert_eq!(world.counter(0, "batches_in"), 9);
}

#[test]
fn retried_batch_is_not_acknowledged_as_durable_before_the_flush() {
    let (mut world, client, partition) = world();
    world.is_disk_held = true;
    let batch = batch_of((1, 0, 0), "a", 1);
    world.send(client, &produce(partition, DURABLE, 1, &batch));
    world.send(client, &produce(partition, DURABLE, 2, &batch));
    assert!(world.take(client).is_empty());
    world.send(client, &produce(partition, Durability::LeaderMemory, 3, &batch));
    assert_eq!(world.take_one(client).ack().level, Durability::QuorumMemory);
    world.release_disk();
    let acks = world.take(client);
    assert_eq!(acks.len(), 2);
    for frame in acks {
        assert_eq!((frame.ack().base_offset, frame.ack().level), (Offset(0), DURABLE));
    }
}

#[test]
fn retry_of_a_batch_lost_with_its_disk_fails_as_well() {
    let (mut world, client, partition) = world();
    assert_eq!(offset(&mut world, client, partition, (1, 0, 0), "kept"), Ok(Offset(0)));
    world.fail_writes = true;
    for _ in 0..2 {
        let lost = offset(&mut world, client, partition, (1, 0, 2), "lost");
        assert_eq!(lost, Err(ErrorCode::StorageFailed));
    }
    assert_eq!(offset(&mut world, client, partition, (1, 0, 0), "kept"), Ok(Offset(0)));
}

#[test]
fn durable_retry_of_a_batch_in_memory_triggers_the_commit() {
    let (mut world, client, partition) = world();
    let batch = batch_of((1, 0, 0), "a", 1);
    world.send(client, &produce(partition, Durability::LeaderMemory, 1, &batch));
    world.take(client);
    world.send(client, &produce(partition, DURABLE, 2, &batch));
    assert_eq!(world.take_one(client).ack().level, DURABLE);
}

#[test]
fn producer_state_survives_a_crash_and_the_deletion_of_its_segments() {
    let (mut world, client, partition) = world();
    assert_eq!(offset(&mut world, client, partition, (1, 0, 0), "a"), Ok(Offset(0)));
    assert_eq!(offset(&mut world, client, partition, (1, 0, 2), "b"), Ok(Offset(2)));
    world.crash_and_restart(1);
    let client = world.client(0);
    assert_eq!(offset(&mut world, client, partition, (1, 0, 2), "b"), Ok(Offset(2)));
    let large = "x".repeat(10_000);
    for _ in 0..20 {
        // Batches without a producer id, only to fill segments.
        world.send(client, &produce(partition, DURABLE, 5, &super::world::batch(&large, 1)));
        assert_eq!(world.take_one(client).kind, FrameKind::ProduceAck);
        world.pass(Nanos(WRITE_GROUP_LINGER_NS));
    }
    assert_eq!(offset(&mut world, client, partition, (1, 0, 2), "b"), Ok(Offset(2)));
    world.crash_and_restart(1);
    let client = world.client(0);
    assert_eq!(offset(&mut world, client, partition, (1, 0, 0), "a"), Ok(Offset(0)));
    assert_eq!(offset(&mut world, client, partition, (1, 0, 6), "d"), Err(ErrorCode::OutOfOrder));
    assert_eq!(offset(&mut world, client, partition, (1, 0, 4), "c"), Ok(Offset(24)));
}

#[test]
fn forwarded_retry_is_acknowledged_with_its_first_offset() {
    let mut world = World::new(2);
    let client = world.client(0);
    let topic = world.create_topic(client, "spread", 4);
    let place = topic.places.iter().find(|place| place.shard.0 == 1).expect("one on shard 1");
    for correlation in 1..=3 {
        let batch = batch_of((7, 0, 0), "far", 1);
        world.send(client, &produce(place.partition, DURABLE, correlation, &batch));
        assert_eq!(world.take_one(client).ack().base_offset, Offset(0));
    }
    let frame = world.call(client, 9, &fetch_of(&[(place.partition, 0)], 0, 1));
    let reply = FetchReply::decode(&frame.control).expect("a reply");
    assert_eq!(reply.partitions[0].committed_end, Offset(1));
}

#[test]
fn retry_during_recovery_is_refused_and_deduplicated_afterwards() {
    let mut cluster = Cluster::with(&[1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(5));
    let client = cluster.world(0).client(0);
    let partition = cluster.world(0).create_topic(client, "orders", 1).places[0].partition;
    for (text, expected) in [("a", 0), ("b", 2)] {
        let producer = (1, 0, expected);
        let answered = offset(cluster.world(0), client, partition, producer, text);
        assert_eq!(answered, Ok(Offset(expected.into())));
    }
    cluster.kill(0);
    let world = cluster.world(0);
    (world.is_disk_held, world.held_lane) = (true, Some(LaneId(1)));
    cluster.restart(0);
    cluster.pass(Nanos::from_secs(5));
    let world = cluster.world(0);
    let client = world.client(0);
    let again = |world: &mut World| offset(world, client, partition, (1, 0, 2), "b");
    assert_eq!(again(world), Err(ErrorCode::Recovering), "nothing is known of its producer yet");
    world.release_disk();
    assert_eq!(again(world), Ok(Offset(2)));
}
