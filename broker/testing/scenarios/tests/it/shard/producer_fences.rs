//! Invariants I37 and I38: fence requests resolve unknown outcomes, and conditional appends have one winner.

use corelog_base::io::time::Nanos;
use corelog_base::limits::WRITE_GROUP_LINGER_NS;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::scene::Frame;

use self::Reply::{Fenced, Refused, Stored};
use super::replication::{begun, leader};
use super::world::{Client, World, batch, batch_of};

const FENCE: Intent = Intent::Fence { is_old: false };

#[derive(PartialEq, Debug)]
enum Reply {
    Stored(u64),
    /// With the partition's end offset.
    Fenced(u64),
    Refused(ErrorCode),
}

impl Reply {
    fn of(frame: Frame) -> Self {
        match frame.kind {
            FrameKind::Error => Refused(frame.error().code),
            _ if frame.ack().is_fenced() => Fenced(frame.ack().base_offset.0),
            _ => Stored(frame.ack().base_offset.0),
        }
    }
}

/// A producer id, epoch and sequence.
type Sequence = (u64, u16, u32);

fn at(offset: u64) -> Intent {
    Intent::AppendAt(Offset(offset))
}

/// Sends a batch with one record over a new connection.
fn send(world: &mut World, partition: PartitionId, intent: Intent, sequence: Sequence) -> Client {
    let client = world.client(0);
    let request = Produce::new(partition, Durability::QuorumDurable);
    world.send(client, &request.encode_request(intent, 1, &batch_of(sequence, "order", 1)));
    client
}

fn call(world: &mut World, partition: PartitionId, intent: Intent, sequence: Sequence) -> Reply {
    let client = send(world, partition, intent, sequence);
    Reply::of(world.take_one(client))
}

fn call_in(
    cluster: &mut Cluster,
    broker: usize,
    partition: PartitionId,
    intent: Intent,
    sequence: Sequence,
) -> Reply {
    let client = send(cluster.world(broker), partition, intent, sequence);
    cluster.pass(Nanos::from_millis(50));
    Reply::of(cluster.world(broker).take_one(client))
}

fn single() -> (World, PartitionId) {
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let partition = world.orders(1).1[0];
    (world, partition)
}

/// Waits for a leader other than broker 0.
fn successor(cluster: &mut Cluster) -> usize {
    cluster.pass(Nanos::from_secs(5));
    let id = leader(cluster, 1);
    (1..3).find(|broker| Some(number(*broker)) == id).expect("a new leader")
}

#[test]
fn stored_batch_is_acknowledged_and_its_producer_goes_on() {
    let (mut world, partition) = single();
    let mut call = |intent, sequence| call(&mut world, partition, intent, sequence);
    assert_eq!(call(Intent::Append, (1, 0, 0)), Stored(0));
    assert_eq!(call(FENCE, (1, 0, 0)), Stored(0));
    assert_eq!(call(Intent::Append, (1, 0, 1)), Stored(1));
}

#[test]
fn late_copies_of_a_fenced_batch_and_its_successors_are_refused() {
    let (mut world, partition) = single();
    let mut call = |intent, sequence| call(&mut world, partition, intent, sequence);
    assert_eq!(call(Intent::Append, (1, 0, 0)), Stored(0));
    for _ in 0..2 {
        assert_eq!(call(FENCE, (1, 0, 1)), Fenced(1));
    }
    for late in [(1, 0, 1), (1, 0, 2)] {
        assert_eq!(call(Intent::Append, late), Refused(ErrorCode::OutOfOrder));
    }
    assert_eq!(call(Intent::Append, (1, 1, 0)), Stored(1), "a fence takes no offset");
    assert_eq!(call(Intent::Append, (1, 0, 1)), Refused(ErrorCode::ProducerFenced));
}

#[test]
fn fence_of_a_first_batch_survives_a_crash_and_checkpoints() {
    let (mut world, partition) = single();
    assert_eq!(call(&mut world, partition, FENCE, (1, 0, 0)), Fenced(0));
    for _ in 0..2 {
        world.crash_and_restart(1);
        let late = call(&mut world, partition, Intent::Append, (1, 0, 0));
        assert_eq!(late, Refused(ErrorCode::OutOfOrder));

        let client = world.client(0);
        for _ in 0..20 {
            world.commit(client, partition, &batch(&"x".repeat(10_000), 1));
            world.pass(Nanos(WRITE_GROUP_LINGER_NS));
        }
    }
}

#[test]
fn old_batch_of_an_unknown_producer_is_not_declared_never_stored() {
    let (mut world, partition) = single();
    let reply = call(&mut world, partition, Intent::Fence { is_old: true }, (1, 0, 0));
    assert_eq!(reply, Refused(ErrorCode::UnknownProducer));
}

#[test]
fn fence_holds_under_the_next_leader() {
    let (mut cluster, partition) = begun();
    assert_eq!(call_in(&mut cluster, 0, partition, FENCE, (1, 0, 0)), Fenced(0));
    cluster.kill(0);
    let next = successor(&mut cluster);
    let late = call_in(&mut cluster, next, partition, Intent::Append, (1, 0, 0));
    assert_eq!(late, Refused(ErrorCode::OutOfOrder));
}

#[test]
fn deposed_leader_answers_neither_a_fence_request_nor_a_mismatch() {
    let (mut cluster, partition) = begun();
    cluster.isolate(0);
    let waiting = [(FENCE, 1), (at(1), 2)]
        .map(|(intent, producer)| send(cluster.world(0), partition, intent, (producer, 0, 0)));

    // The new leader stores both batches, so either reply would have been false.
    let next = successor(&mut cluster);
    assert_eq!(call_in(&mut cluster, next, partition, Intent::Append, (1, 0, 0)), Stored(0));
    assert_eq!(call_in(&mut cluster, next, partition, at(1), (2, 0, 0)), Stored(1));

    cluster.reconnect(0);
    cluster.pass(Nanos::from_secs(5));
    for client in waiting {
        assert!(matches!(Reply::of(cluster.world(0).take_one(client)), Refused(_)));
    }
}

#[test]
fn one_of_two_conditional_batches_wins_and_its_retry_is_acknowledged() {
    let (mut world, partition) = single();
    let mut call = |intent, sequence| call(&mut world, partition, intent, sequence);
    assert_eq!(call(at(0), (1, 0, 0)), Stored(0));
    assert_eq!(call(at(0), (2, 0, 0)), Fenced(1));
    assert_eq!(call(at(1), (2, 1, 0)), Stored(1));
    assert_eq!(call(at(0), (1, 0, 0)), Stored(0));
}

#[test]
fn late_copy_of_a_refused_batch_is_not_stored_when_the_partition_reaches_its_offset() {
    let (mut world, partition) = single();
    let mut call = |intent, sequence| call(&mut world, partition, intent, sequence);
    assert_eq!(call(at(1), (1, 0, 0)), Fenced(0));
    assert_eq!(call(Intent::Append, (2, 0, 0)), Stored(0));
    assert_eq!(call(at(1), (1, 0, 0)), Refused(ErrorCode::OutOfOrder));
}

#[test]
fn mismatch_is_reported_only_once_the_winner_is_committed() {
    let (mut world, partition) = single();
    world.is_disk_held = true;
    let clients = [1, 2].map(|producer| send(&mut world, partition, at(0), (producer, 0, 0)));
    assert!(world.take(clients[1]).is_empty());
    world.release_disk();
    assert_eq!(clients.map(|client| Reply::of(world.take_one(client))), [Stored(0), Fenced(1)]);
}
