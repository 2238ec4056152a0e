//! Records that must get an expected offset.

use corelog_protocol::ErrorCode;
use corelog_protocol::message::TopicDescribeReply;
use corelog_protocol::produce::Intent;

use super::deadlines::delivered;
use super::peer::*;
use crate::{Durability, Error, Offset, Record, Resolution, TopicId};

fn send(scene: &mut Scene, record: Record<'_>, token: u64) -> Result<(), Error> {
    let sent = scene.engine.produce(scene.now, &record, token, &mut scene.effects);
    scene.apply_effects();
    sent.map(drop).map_err(|(error, _)| error)
}

fn expecting(offset: u64) -> Record<'static> {
    Record::to("t").value("event").expect_offset(Offset(offset))
}

#[test]
fn conditional_record_has_its_own_batch_and_waits_for_earlier_replies() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.produce("before", 1);
    send(&mut scene, expecting(2), 2).unwrap();
    send(&mut scene, Record::to("t").value("after"), 3).unwrap();
    let [before] = scene.requests().try_into().unwrap();
    scene.ack(&before, 1);

    let [conditional, after] = scene.requests().try_into().unwrap();
    assert_eq!(conditional.intent(), Intent::AppendAt(Offset(2)));
    assert_eq!([conditional.values(), after.values()], [["event"], ["after"]]);
    scene.ack(&conditional, 2);
    assert_eq!(scene.reports(), [delivered(1, &[1]), delivered(2, &[2])]);
}

#[test]
fn mismatch_is_definite_even_after_a_lost_reply() {
    let mut scene = Scene::with_topic(config(), &[0]);
    send(&mut scene, expecting(1), 1).unwrap();
    scene.cut();
    let [retry] = scene.resent().try_into().unwrap();
    assert_eq!(retry.intent(), Intent::AppendAt(Offset(1)));
    scene.fence(&retry, 4);

    let (topic, expected, end) = ("t".into(), Offset(1), Offset(4));
    let mismatch = Error::OffsetMismatch { topic, partition: 0, expected, end };
    assert!(mismatch.is_definite() && !mismatch.may_retry());
    assert_eq!(scene.reports(), [Report::failed(mismatch, 1)]);
}

/// Each mismatch takes a producer epoch, and there are only 32,768 of them.
#[test]
fn writer_outlasts_the_epochs_of_its_producer_id() {
    let mut scene = Scene::with_topic(config(), &[0]);
    for token in 0..40_000 {
        send(&mut scene, expecting(0), token).unwrap();
        let [request] = scene.requests().try_into().unwrap();
        assert!(request.batch_header().producer_epoch < 20_000);
        scene.fence(&request, 1);
    }
    assert_eq!(scene.reports().len(), 40_000);
}

#[test]
fn older_broker_never_gets_the_record_without_its_condition() {
    let mut scene = Scene::with_topic(config(), &[0]);
    send(&mut scene, expecting(1), 1).unwrap();
    let request = scene.requests().remove(0);
    scene.refuse(&request, ErrorCode::Unsupported, 0);
    scene.sleep(1_000);
    assert!(matches!(&scene.reports()[..], [Report::Failed { error, .. }] if error.is_definite()));
    assert!(scene.requests().is_empty());
}

#[test]
fn acknowledgment_of_another_offset_closes_the_connection() {
    let mut scene = Scene::with_topic(config(), &[0]);
    send(&mut scene, expecting(1), 1).unwrap();
    let request = scene.requests().remove(0);
    scene.ack(&request, 2);
    assert!(scene.links[&request.link].closed);
    assert_eq!(scene.reports(), []);
}

#[test]
fn conditional_record_needs_a_quorum_and_a_fixed_partition() {
    let mut scene = Scene::with_topic(config(), &[0, 0]);
    for record in [expecting(1).partition(0).level(Durability::LeaderDurable), expecting(1)] {
        assert!(matches!(send(&mut scene, record, 1), Err(Error::InvalidRecord(_))));
    }
    assert_eq!(send(&mut scene, expecting(1).key("account 7"), 1), Ok(()));
}

/// Refuses the request because its partition is gone, and describes a new topic with the same name.
fn recreate_topic(scene: &mut Scene, request: &ClientRequest) {
    scene.refuse(request, ErrorCode::UnknownPartition, 0);
    let mut recreated = topic("t", &[0]);
    (recreated.id, recreated.generation, recreated.places[0].partition.0) = (TopicId(2), 2, 200);
    let [describe] = scene.requests().try_into().unwrap();
    scene.answer(&describe, &TopicDescribeReply { topic: recreated });
    scene.sleep(100);
}

#[test]
fn offset_of_a_deleted_topic_is_not_expected_of_its_successor() {
    let mut scene = Scene::with_topic(config(), &[0]);
    send(&mut scene, expecting(1), 1).unwrap();
    let request = scene.requests().remove(0);
    recreate_topic(&mut scene, &request);
    assert_eq!(scene.reports(), [Report::failed(Error::TopicRecreated("t".into()), 1)]);

    send(&mut scene, expecting(5), 2).unwrap();
    assert_eq!(scene.requests()[0].intent(), Intent::AppendAt(Offset(5)));
}

#[test]
fn record_that_a_deleted_topic_may_have_is_not_sent_to_its_successor() {
    let mut scene = Scene::with_topic(config(), &[0]);
    send(&mut scene, expecting(0), 1).unwrap();
    scene.cut();
    scene.sleep(20);
    let (retries, lookups): (Vec<_>, Vec<_>) =
        scene.handshake().into_iter().partition(|request| request.header.kind.is_produce());
    for lookup in lookups {
        scene.answer(&lookup, &TopicDescribeReply { topic: topic("t", &[0]) });
    }
    scene.sleep(200);
    recreate_topic(&mut scene, &retries[0]);
    assert_eq!(scene.resolutions, [Resolution::Indeterminate(Error::TopicRecreated("t".into()))]);
    assert!(scene.requests().is_empty());
}
