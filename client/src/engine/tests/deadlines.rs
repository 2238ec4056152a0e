//! Delivery deadlines: late records fail on time, and finished ones leave no entries behind.

use std::time::Duration;

use corelog_protocol::ErrorCode;
use corelog_protocol::message::TopicDescribeReply;

use super::peer::*;
use crate::Durability::QuorumDurable;
use crate::Error;
use crate::engine::*;

pub fn patient(seconds: u64) -> Config {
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
    // Neither record gets a response.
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

pub const UNSENT: Error = Error::DeadlineExceeded { sent: false };
pub const UNKNOWN: Error = Error::DeadlineExceeded { sent: true };

/// Sends the records together, as `r1` for token 1 and so on. Each has a deadline in ms, or none.
pub fn send_together(scene: &mut Scene, records: &[(u64, Option<u64>)]) {
    for &(token, deadline_ms) in records {
        let value = format!("r{token}");
        let mut record = Scene::record("t", Some(0), &value);
        record.deadline = deadline_ms.map(Duration::from_millis);
        scene.engine.enqueue(scene.now, &record, token).unwrap();
    }
    scene.engine.send_enqueued(&mut scene.effects);
    scene.apply_effects();
}

pub fn delivered(base: u64, tokens: &[u64]) -> Report {
    Report::Delivered { partition: 0, base: Some(base), tokens: tokens.to_vec() }
}

#[test]
fn expired_records_leave_their_waiting_batch_even_if_the_timer_is_late() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    scene.produce_named(1..=2);
    let window = scene.requests();
    send_together(&mut scene, &[(3, None), (4, Some(30)), (5, Some(20)), (6, Some(31))]);
    scene.sleep(19);
    assert_eq!(scene.reports(), []);
    scene.sleep(1);
    assert_eq!(scene.reports(), [Report::failed(UNSENT, 5)]);

    scene.later(10);
    scene.ack(&window[0], 1);
    assert_eq!(scene.reports(), [delivered(1, &[1]), Report::failed(UNSENT, 4)]);
    assert_eq!(scene.requests()[0].values(), ["r3", "r6"]);
    scene.sleep(1);
    assert_eq!(scene.reports(), [Report::failed(UNKNOWN, 6)]);
}

#[test]
fn batch_with_a_lost_answer_keeps_its_expired_record_and_the_others_get_their_offsets() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    send_together(&mut scene, &[(1, None), (2, Some(20)), (3, None), (4, None)]);
    assert_eq!(scene.requests().len(), 1);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNKNOWN, 2)]);

    scene.cut();
    let again = scene.resent().remove(0);
    scene.ack(&again, 10);
    assert_eq!(scene.reports(), [delivered(10, &[1]), delivered(12, &[3, 4])]);
    assert_eq!(scene.engine.memory_used(), 0);
}

#[test]
fn record_that_expires_in_the_buffer_of_the_driver_is_withdrawn_by_closing_the_link() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    scene.is_send_blocked = true;
    send_together(&mut scene, &[(1, Some(20)), (2, None)]);
    assert_eq!(scene.requests().len(), 1);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNSENT, 1)], "the broker is not unreachable");
    assert_eq!(scene.open_links(), []);

    scene.is_send_blocked = false;
    scene.sleep(20);
    assert_eq!(scene.resent()[0].values(), ["r2"]);
}

#[test]
fn record_with_a_deadline_behind_a_full_socket_expires_without_closing_the_link() {
    let mut scene = Scene::with_topic(patient(30), &[0]);
    scene.is_send_blocked = true;
    scene.produce("bulk", 1);
    send_together(&mut scene, &[(2, Some(20))]);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNSENT, 2)]);
    assert_eq!((scene.requests().len(), scene.open_links().len()), (1, 1));
}

#[test]
fn chosen_deadline_ends_the_linger_and_outlasts_the_delivery_timeout() {
    let mut config = patient(1);
    config.producer.linger_nanos = 100_000_000;
    let mut scene = Scene::with_topic(config, &[0]);
    send_together(&mut scene, &[(1, Some(5_000)), (2, Some(50))]);
    let request = scene.requests().remove(0);
    scene.sleep(4_000);
    scene.ack(&request, 1);
    assert_eq!(scene.reports(), [Report::failed(UNKNOWN, 2), delivered(1, &[1])]);
}

#[test]
fn record_without_metadata_expires_behind_a_more_patient_one() {
    let mut scene = Scene::new(patient(30));
    send_together(&mut scene, &[(1, None), (2, Some(20))]);
    let describe = scene.handshake().remove(0);
    scene.sleep(20);
    assert_eq!(scene.reports(), [Report::failed(UNSENT, 2)]);
    scene.answer(&describe, &TopicDescribeReply { topic: topic("t", &[0]) });
    assert_eq!(scene.requests()[0].values(), ["r1"]);
}
