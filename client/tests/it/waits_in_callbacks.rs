//! Blocking calls inside a delivery callback. The callback runs on the I/O thread, so their results could never arrive.

use std::mem::ManuallyDrop;
use std::sync::mpsc;
use std::time::Duration;

use corelog::group::GroupConfig;
use corelog::queue::QueueConfig;
use corelog::{Client, Error, Offset, Position, Record};

use crate::peer::Peer;
use crate::thread_driver::{PATIENCE, record};

/// Runs `call` in a delivery callback of a new client, and returns its result. The client must still work afterwards.
fn in_callback<R: Send + 'static>(call: fn(&Client) -> R) -> R {
    let (_peer, address) = Peer::start();
    let client = Client::builder().address(address).connect().unwrap();
    let (sender, results) = mpsc::channel();
    let inside = client.clone();
    let producer = client.producer().on_delivery(move |_, _| sender.send(call(&inside)).unwrap());
    // If the I/O thread hangs, dropping the last handle would hang too, and the test would never fail.
    let client = ManuallyDrop::new(client);
    producer.send(&record(0, "v"), 0).unwrap();
    let result = results.recv_timeout(PATIENCE).expect("the callback returns");
    client.producer().send(&record(0, "v")).unwrap().wait().unwrap();
    result
}

#[test]
fn callback_that_waits_for_its_own_client_gets_an_error() {
    let answer = in_callback(|client| client.admin().list_topics());
    assert_eq!(answer.unwrap_err(), Error::WouldDeadlock);
}

#[test]
fn wait_for_a_delivery_fails_and_leaves_the_outcome_unknown() {
    let result = in_callback(|client| client.producer().send(&record(0, "v")).unwrap().wait());
    assert_eq!(result, Err(Error::WouldDeadlock));
    assert!(!Error::WouldDeadlock.is_definite());
}

#[test]
fn wait_with_a_timeout_fails_unless_the_timeout_is_zero() {
    let result = in_callback(|client| {
        let delivery = client.producer().send(&record(0, "v")).unwrap();
        let delivery = delivery.wait_for(Duration::ZERO).expect_err("still in flight");
        delivery.wait_for(2 * PATIENCE).ok()
    });
    assert_eq!(result, Some(Err(Error::WouldDeadlock)));
}

#[test]
fn wait_for_many_deliveries_keeps_the_results_that_are_known() {
    let result = in_callback(|client| {
        client.producer().send_all(&[record(0, "v"), Record::to("no such name")]).wait()
    });
    let results = result.unwrap_err().results;
    assert!(
        matches!(results[..], [Err(Error::WouldDeadlock), Err(Error::InvalidArgument(_))]),
        "{results:?}"
    );
}

#[test]
fn flush_reports_that_it_could_not_wait() {
    assert_eq!(in_callback(|client| client.producer().flush()), Err(Error::WouldDeadlock));
}

#[test]
fn member_of_a_group_does_not_wait_for_records() {
    let errors = in_callback(|client| {
        let mut member = client.join(GroupConfig::new("g", ["t"])).unwrap();
        let of_iterator = member.iter_blocking().next().unwrap().unwrap_err().error;
        [
            of_iterator,
            member.recv_blocking(PATIENCE).unwrap_err().error,
            member.recv_batch_blocking(PATIENCE).unwrap_err().error,
            member.close().wait().unwrap_err(),
        ]
    });
    assert_eq!(errors, [const { Error::WouldDeadlock }; 4]);
}

#[test]
fn worker_of_a_queue_does_not_wait_for_jobs() {
    let errors = in_callback(|client| {
        let mut worker = client.queue(QueueConfig::new("t")).unwrap();
        let of_iterator = worker.iter_blocking().next().unwrap().unwrap_err().error;
        [
            of_iterator,
            worker.recv_blocking(PATIENCE).unwrap_err().error,
            worker.recv_batch_blocking(2, PATIENCE).unwrap_err().error,
        ]
    });
    assert_eq!(errors, [const { Error::WouldDeadlock }; 3]);
}

#[test]
fn consumer_returns_at_once_without_records() {
    let is_empty = in_callback(|client| {
        let mut consumer = client.consumer();
        consumer.assign("t", 0, Position::Offset(Offset(0)));
        consumer.poll(2 * PATIENCE).unwrap().is_none()
    });
    assert!(is_empty);
}
