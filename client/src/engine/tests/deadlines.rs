//! Delivery deadlines: late records fail on time, and finished ones leave no entries behind.

use corelog_protocol::ErrorCode;
use corelog_protocol::message::TopicDescribeReply;

use super::peer::*;
use crate::Durability::QuorumDurable;
use crate::Error;
use crate::engine::*;

fn patient(seconds: u64) -> Config {
    let mut config = config();
    config.producer.delivery_nanos_max = seconds * 1_000_000_000;
    config
}

#[test]
fn record_that_waited_for_metadata_keeps_its_deadline() {
    let mut scene = Scene::with_topic(patient(2), &[0]);
    scene.send("new", Some(0), "r1", QuorumDurable, 1).unwrap();
    let describe = scene.requests().remove(0);
    scene.sleep(1_500);
    scene.produce("r2", 2);
    let mut info = topic("new", &[3]);
    info.places[0].partition.0 = 200;
    scene.answer(&describe, &TopicDescribeReply { topic: info });
    // Neither record gets an answer.
    scene.sleep(499);
    assert_eq!(scene.reports(), []);
    scene.sleep(1);
    assert!(
        matches!(&scene.reports()[..], [Report::Failed { error: Error::Unreachable(_), tokens }] if *tokens == [1])
    );
    scene.sleep(1_500);
    let error = Error::DeadlineExceeded { sent: true };
    assert_eq!(scene.reports(), [Report::failed(error, 2)]);
}

#[test]
fn long_waiting_batch_does_not_retain_finished_deadlines() {
    let mut scene = Scene::with_topic(patient(30), &[0, 3]);
    scene.send("t", Some(1), "no leader", QuorumDurable, 1).unwrap();
    for token in 2..10_000 {
        scene.produce("r", token);
        let requests = scene.requests();
        scene.ack(&requests[0], token);
    }
    let listed = scene.engine.producer.deadlines.len();
    assert!(listed < 200, "{listed} timers for one batch");
    scene.reports.clear();
    scene.sleep(30_000);
    assert_eq!(scene.reports().len(), 1);
}

/// A producer may ignore the errors and keep sending.
#[test]
fn records_for_an_unknown_topic_leave_no_deadlines_behind() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    for token in 1..5_000 {
        scene.send("gone", None, "r", QuorumDurable, token).unwrap();
        let describe = scene.requests().remove(0);
        scene.refuse(&describe, ErrorCode::UnknownTopic, 0);
        scene.later(1);
    }
    assert_eq!(scene.reports().len(), 4_999);
    let listed = scene.engine.producer.deadlines.len();
    assert!(listed < 200, "{listed} timers for no batch");
}

#[test]
fn late_record_does_not_join_an_old_waiting_batch() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    scene.produce_named(1..=3);
    // Two batches are in flight, and the third waits for them.
    let in_flight = scene.requests();
    assert_eq!(in_flight.len(), 2);
    scene.sleep(1_000);
    scene.produce("soon", 4);
    scene.sleep(4_000);
    scene.produce("late", 5);
    in_flight.iter().zip(1..).for_each(|(request, base)| scene.ack(request, base));
    let batches: Vec<_> = scene.requests().iter().map(ClientRequest::values).collect();
    assert_eq!(batches, [vec!["r3".to_owned(), "soon".into()], vec!["late".into()]]);
}
