//! Tests the producer table at its real size, with two shards and default settings.

use corelog_base::io::time::Nanos;
use corelog_base::limits::{FRAME_BYTES_DEFAULT, PRODUCERS_MAX, SEGMENT_BYTES_DEFAULT};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{PartitionPlace, Status, StatusReply};
use corelog_protocol::produce::{Intent, Produce};
use corelog_protocol::{Durability, ErrorCode};
use corelog_sim::scene::{World, batch_of, produce_with};

fn default_broker() -> World {
    World::with(2, |config| {
        config.log.segment_bytes = SEGMENT_BYTES_DEFAULT as u64;
        config.frame_bytes_max = FRAME_BYTES_DEFAULT;
    })
}

/// The producer's first batch.
fn frame(partition: PartitionId, producer: u64, sent_before: bool) -> Vec<u8> {
    let head = Produce { sent_before, ..Produce::new(partition, Durability::QuorumDurable) };
    produce_with(head, producer, &batch_of((producer, 0, 0), "", 1))
}

/// Sends the first batch of each producer to a partition. Returns the replies.
fn send(
    world: &mut World,
    place: &PartitionPlace,
    producers: std::ops::Range<u64>,
    sent_before: bool,
) -> Vec<Result<Offset, ErrorCode>> {
    let client = world.client(place.shard.0.into());
    let frames = producers.flat_map(|producer| frame(place.partition, producer, sent_before));
    world.send(client, &frames.collect::<Vec<u8>>());
    let answers = world.take(client).iter().map(|answer| answer.offset()).collect();
    world.hang_up(client);
    answers
}

pub(super) fn total(world: &mut World, counter: &str) -> u64 {
    let client = world.client(0);
    let reply = world.call(client, 1, &Status::default());
    StatusReply::decode(&reply.control).unwrap().total(counter).unwrap()
}

#[test]
fn retries_of_300_producers_on_1000_partitions_are_recognized_after_a_kill() {
    let mut world = default_broker();
    let client = world.client(0);
    let places = world.create_topic(client, "t", 1_000).places;
    let offsets: Vec<_> = (0..300).map(|offset| Ok(Offset(offset))).collect();
    for place in &places {
        assert_eq!(send(&mut world, place, 0..300, false), offsets);
    }
    world.crash_and_restart(2);
    for place in &places {
        assert_eq!(send(&mut world, place, 0..300, true), offsets);
    }
    assert_eq!(total(&mut world, "producers"), 300_000);
    assert_eq!(total(&mut world, "producers_max"), 4 * PRODUCERS_MAX as u64);
}

#[test]
fn retry_of_a_new_producer_is_recognized_after_200_000_short_lived_ones() {
    let mut world = default_broker();
    let client = world.client(0);
    let place = world.create_topic(client, "t", 1).places[0];
    for first in (0..200_000).step_by(1_000) {
        world.pass(Nanos::from_secs(4));
        send(&mut world, &place, first..first + 1_000, false);
    }
    assert_eq!(total(&mut world, "producers_evicted"), 200_000 - PRODUCERS_MAX as u64);
    // The crash loses the reply to one new producer, and the batch of another.
    send(&mut world, &place, 200_000..200_001, false);
    world.crash_and_restart(2);
    let answers = send(&mut world, &place, 200_000..200_002, true);
    assert_eq!(answers, [Ok(Offset(200_000)), Ok(Offset(200_001))]);
    assert_eq!(send(&mut world, &place, 7..8, true), [Err(ErrorCode::UnknownProducer)]);
}

#[test]
fn batch_of_an_evicted_producer_is_not_declared_never_stored() {
    let mut world = default_broker();
    let client = world.client(0);
    let place = world.create_topic(client, "t", 1).places[0];
    for first in (0..PRODUCERS_MAX as u64 + 1_000).step_by(1_000) {
        world.pass(Nanos::from_secs(4));
        send(&mut world, &place, first..first + 1_000, false);
    }
    let request = Produce::new(place.partition, Durability::QuorumDurable);
    let evicted = batch_of((7, 0, 0), "", 1);
    world.send(client, &request.encode_request(Intent::Fence { is_old: false }, 1, &evicted));
    assert_eq!(world.take_one(client).offset(), Err(ErrorCode::UnknownProducer));
}
