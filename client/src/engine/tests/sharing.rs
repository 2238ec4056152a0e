//! Partitions and consumers that share a fetch budget and a connection. None of them is starved, and closed consumers
//! leave nothing behind.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::TopicDescribeReply;

use super::consuming::{error, take, values};
use super::peer::*;
use crate::Error;
use crate::engine::*;

fn assign(scene: &mut Scene, consumer: ConsumerId, partition: u32, from: u64) -> AssignmentId {
    scene.assign(consumer, partition, Position::Offset(Offset(from)))
}

#[test]
fn batches_of_a_paused_partition_give_way_and_are_fetched_again() {
    let mut scene = Scene::with_topic(config(), &[0, 0]);
    let config =
        ConsumerConfig { ahead_bytes_max: 3000, partition_bytes_max: 3000, ..Default::default() };
    let consumer = scene.engine.consumer(config);
    let paused = assign(&mut scene, consumer, 0, 0);
    let request = scene.requests().remove(0);
    let value = "v".repeat(1500);
    let both = entry(100, 0, &["a", &value, &value]);
    scene.answer_fetch(&request, 9, &[(100, both)]);
    // One record is taken, and the rest of the batch is given back.
    let Some(Fetched::Batch(batch)) = take(&mut scene, consumer) else { panic!("no batch") };
    let mut records = batch.into_iter();
    assert_eq!(records.next().map(|record| record.offset()), Some(Offset(0)));
    let ahead = scene.requests().remove(0);
    scene.engine.give_back(records.into_batch(), &mut scene.effects);
    assert_eq!(scene.engine.position(paused), Some(Offset(1)));
    scene.answer_fetch(&ahead, 3, &[(100, Vec::new())]);

    assign(&mut scene, consumer, 1, 0);
    scene.pause(paused, true);
    let requests: Vec<ClientRequest> = scene.requests();
    assert_eq!(requests.len(), 1, "the other consumer continues");
    scene.answer_fetch(&requests[0], 1, &[(101, entry(101, 0, &["b"]))]);
    assert_eq!(values(take(&mut scene, consumer)), [(0, "b".into())]);
    scene.requests();

    scene.pause(paused, false);
    let again = scene.requests().remove(0).fetch();
    assert_eq!(again.partitions[0].partition, PartitionId(100));
    assert_eq!(again.partitions[0].offset, Offset(1), "no record is skipped");
}

#[test]
fn consumers_sharing_a_connection_use_short_waits() {
    let mut scene = Scene::with_topic(config(), &[0]);
    for _ in 0..40 {
        let consumer = scene.engine.consumer(ConsumerConfig::default());
        assign(&mut scene, consumer, 0, 0);
    }
    let first = scene.requests();
    assert_eq!(first.len(), 8);
    for request in first {
        scene.answer_fetch(&request, 0, &[(100, Vec::new())]);
        let next = scene.requests();
        assert_eq!(next.len(), 1);
        assert!(next[0].fetch().wait_max_ms <= 20, "{:?}", next[0].fetch());
    }
}

#[test]
fn zero_limits_are_raised_to_working_values() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let config = ConsumerConfig {
        ahead_bytes_max: 0,
        partition_bytes_max: 0,
        bytes_min: 0,
        wait_ms_max: 0,
        ..Default::default()
    };
    let consumer = scene.engine.consumer(config);
    assign(&mut scene, consumer, 0, 0);
    let fetch = scene.requests().remove(0).fetch();
    assert_eq!((fetch.bytes_min, fetch.bytes_max, fetch.wait_max_ms), (1, 1, 10));
}

#[test]
fn consumer_id_is_reused_after_its_last_fetch_is_answered() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let gone = scene.engine.consumer(ConsumerConfig::default());
    assign(&mut scene, gone, 0, 0);
    let request = scene.requests().remove(0);
    scene.engine.end_consumer(scene.now, gone, &mut scene.effects);
    scene.apply_effects();
    let second = scene.engine.consumer(ConsumerConfig::default());
    assert_ne!(second, gone, "its fetch is still in flight");
    scene.answer_fetch(&request, 1, &[(100, entry(100, 0, &["a"]))]);
    let third = scene.engine.consumer(ConsumerConfig::default());
    assert_eq!(third, gone);
    assert!(take(&mut scene, third).is_none());
    assign(&mut scene, third, 0, 0);
    assert_eq!(scene.requests().len(), 1);
}

#[test]
fn unreachable_partition_is_distinguished_from_an_idle_one() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer = scene.engine.consumer(ConsumerConfig::default());
    assert_eq!(scene.engine.unreachable_partition(consumer), None, "it has no assignment");
    scene.assign(consumer, 0, Position::Beginning);
    let unreachable = Some(("t".into(), 0));
    assert_eq!(
        scene.engine.unreachable_partition(consumer),
        unreachable,
        "its start offset is unknown"
    );
    let request = scene.requests().remove(0);
    scene.answer(&request, &super::consuming::offsets(100, 0, 0));
    assert_eq!(scene.engine.unreachable_partition(consumer), None);
    scene.event(Event::Closed { link: request.link });
    assert_eq!(scene.engine.unreachable_partition(consumer), unreachable);
}

/// A reader at offset 4 of a topic that is then deleted and recreated. With `is_reached`, the old topic has confirmed
/// that offset as its end.
fn recreated(out_of_range: OutOfRange, is_reached: bool) -> (Scene, ConsumerId) {
    let mut scene = Scene::with_topic(config(), &[0]);
    let consumer =
        scene.engine.consumer(ConsumerConfig { out_of_range, ..ConsumerConfig::default() });
    assign(&mut scene, consumer, 0, 4);
    let mut request = scene.requests().remove(0);
    if is_reached {
        scene.answer_fetch(&request, 4, &[(100, Vec::new())]);
        request = scene.requests().remove(0);
    }
    scene.refuse_partition(&request, 0, ErrorCode::UnknownPartition);
    let describe = scene.requests().remove(0);
    assert_eq!(describe.header.kind, FrameKind::TopicDescribe);
    let mut info = topic("t", &[0]);
    (info.id, info.places[0].partition) = (TopicId(2), PartitionId(200));
    info.generation = 2;
    scene.answer(&describe, &TopicDescribeReply { topic: info });
    (scene, consumer)
}

#[test]
fn reader_of_a_recreated_topic_gets_an_error_or_restarts() {
    let (mut scene, consumer) = recreated(OutOfRange::Error, true);
    assert_eq!(error(take(&mut scene, consumer)), Error::TopicRecreated("t".into()));
    scene.sleep(1_000);
    assert!(scene.requests().is_empty(), "the assignment stops until a seek");

    let (mut scene, consumer) = recreated(OutOfRange::Earliest, true);
    let request = scene.requests().remove(0);
    assert_eq!(request.header.kind, FrameKind::Offsets);
    scene.answer(&request, &super::consuming::offsets(200, 0, 9));
    scene.sleep(50);
    let fetch = scene.requests().remove(0).fetch();
    let first = fetch.partitions[0];
    assert_eq!((first.partition, first.offset), (PartitionId(200), Offset(0)));
    assert_eq!(scene.engine.counters().positions_moved, 1);
    assert!(take(&mut scene, consumer).is_none());

    // The offset was never confirmed in the old topic, so it may be meant for the new one.
    let (mut scene, consumer) = recreated(OutOfRange::Error, false);
    scene.sleep(50);
    let first = scene.requests().remove(0).fetch().partitions[0];
    assert_eq!((first.partition, first.offset), (PartitionId(200), Offset(4)));
    assert!(take(&mut scene, consumer).is_none());
    assert_eq!(scene.engine.counters().positions_moved, 0);
}
