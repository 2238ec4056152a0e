//! The broker's part in replacing a silent connection.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Hello, HelloReply};
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode};

use super::world::{Client, World, batch, batch_of, codes, produce};

const DURABLE: Durability = Durability::QuorumDurable;

/// A broker with a partition, and a connection together with the name that the broker assigned to it.
fn connected() -> (World, PartitionId, Client, u64) {
    let mut world = World::with(1, |config| config.log.segment_bytes = 64 << 10);
    let client = world.connect(0);
    world.ask(client, 0, &Hello::new("first"));
    let name = HelloReply::decode(&world.take_one(client).control).unwrap().connection;
    let partition = world.create_topic(client, "orders", 1).places[0].partition;
    (world, partition, client, name)
}

fn may_replace(world: &mut World, replaces: u64) -> bool {
    let second = world.connect(0);
    world.ask(second, 0, &Hello { replaces, ..Hello::new("second") });
    world.take_one(second).kind == FrameKind::HelloReply
}

#[test]
fn query_appends_nothing_and_is_acknowledged_after_the_flush() {
    let (mut world, partition, first, _) = connected();
    let (arrived, missing) = (batch_of((1, 0, 0), "a", 2), batch_of((1, 0, 2), "b", 2));
    world.is_disk_held = true;
    world.send(first, &produce(partition, DURABLE, 1, &arrived));
    let second = world.client(0);
    let again = Produce { sent_before: true, ..Produce::new(partition, DURABLE) };
    world.send(second, &again.encode_request(Intent::Query, 1, &arrived));
    world.send(second, &again.encode_request(Intent::Query, 2, &missing));
    world.send(second, &again.encode_request(Intent::Query, 3, b"short"));
    assert_eq!(codes(&world.take(second)), [2, 3].map(|it| (it, ErrorCode::BatchMissing)));
    world.release_disk();
    assert_eq!(world.take_one(second).ack().base_offset, Offset(0));
    assert_eq!(world.committed_end(second, partition), 2);
}

#[test]
fn connection_that_waits_for_the_disk_or_still_receives_is_not_replaced() {
    let (mut world, partition, first, name) = connected();
    let frame = produce(partition, DURABLE, 1, &batch("some text", 500));
    world.is_disk_held = true;
    (0..100).for_each(|_| world.send(first, &frame));
    world.pass(Nanos::from_secs(1));
    assert!(!may_replace(&mut world, name));
    world.release_disk();
    world.pass(Nanos::from_secs(1));
    world.send(first, &frame[..100]);
    assert!(!may_replace(&mut world, name));
    world.pass(Nanos::from_secs(1));
    assert!(may_replace(&mut world, name));
}

#[test]
fn frame_that_has_arrived_slowly_may_pause_for_longer_before_its_connection_is_replaced() {
    let (mut world, partition, first, name) = connected();
    let frame = produce(partition, DURABLE, 1, &batch("some text", 500));
    for part in frame.chunks(100).take(5) {
        world.send(first, part);
        world.pass(Nanos::from_secs(1));
    }
    world.pass(Nanos::from_secs(2));
    assert!(!may_replace(&mut world, name));
    world.pass(Nanos::from_secs(2));
    assert!(may_replace(&mut world, name));
}

#[test]
fn producer_continues_its_sequence_after_twelve_idle_minutes() {
    let (mut world, partition, client, _) = connected();
    for sequence in 0..2 {
        world.send(client, &produce(partition, DURABLE, 1, &batch_of((1, 0, sequence), "a", 1)));
        assert_eq!(world.take_one(client).ack().base_offset, Offset(sequence.into()));
        world.pass(Nanos::from_secs(720));
    }
}

#[test]
fn only_the_right_name_closes_a_connection_and_drops_its_late_bytes() {
    for (wrong_bits, appended) in [(1 << 40, 1), (0, 0)] {
        let (mut world, partition, first, name) = connected();
        let observer = world.client(0);
        assert!(may_replace(&mut world, name ^ wrong_bits));
        world.send(first, &produce(partition, DURABLE, 1, &batch("late", 1)));
        assert_eq!(world.committed_end(observer, partition), appended);
    }
}
