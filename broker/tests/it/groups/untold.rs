//! Failures that the application has not waited for, deadlines during an outage, and closing without a broker.

use std::time::Duration;

use corelog::group::GroupConfig;
use corelog::{Client, ConnectionState, Error, Position, Record};

use super::{Host, PATIENCE, until};

const MOMENT: Duration = Duration::from_millis(20);

/// Returns the number of records that were not stored, and the number with an unknown outcome.
fn failed(outcome: Result<(), Error>) -> (u64, u64) {
    match outcome {
        Err(Error::RecordsFailed(topics)) if topics.len() == 1 => {
            (topics[0].not_stored, topics[0].unknown)
        }
        other => panic!("{other:?}"),
    }
}

/// Stops the broker, and waits until the client has noticed that on all its connections.
fn stop_broker(host: &mut Host) {
    host.broker = None;
    let open = [ConnectionState::Open, ConnectionState::Silent];
    until(|| host.client.connections().iter().all(|connection| !open.contains(&connection.state)));
}

#[test]
fn flush_of_each_producer_returns_the_unreceived_failures_once() {
    let Some(host) = Host::start(1) else { return };
    let [mut producer, mut neighbour] = [(); 2].map(|()| host.client.producer());
    let mistyped = Record::to("ordres");
    producer.send_and_forget(&mistyped).unwrap();
    drop(producer.send(&mistyped).unwrap());
    drop(producer.send_all(&[mistyped, Record::to("t")]));
    let _kept = producer.send(&mistyped).unwrap();
    producer.send(&mistyped).unwrap().wait().unwrap_err();
    producer.send_all(&[mistyped]).wait().unwrap_err();

    assert_eq!(failed(neighbour.flush()), (4, 0));
    assert_eq!(failed(producer.clone().flush()), (4, 0));
    assert_eq!(failed(producer.flush()), (4, 0));
    assert_eq!([producer.flush(), host.client.producer().flush()], [Ok(()), Ok(())]);
}

#[test]
fn expired_records_are_not_stored_after_an_outage_and_their_neighbours_are() {
    let Some(mut host) = Host::start(1) else { return };
    host.send("t", 0, 1);
    stop_broker(&mut host);
    let mut producer = host.client.producer();
    for number in 0..20 {
        producer.send_and_forget(&Record::to("t").value(&[number]).deadline(PATIENCE)).unwrap();
        let late = producer.send(&Record::to("t").value("late").deadline(MOMENT)).unwrap();
        assert!(late.wait().unwrap_err().is_definite());
    }
    assert_eq!(host.client.metrics().records_queued, 20);
    until(|| {
        host.client
            .connections()
            .iter()
            .any(|connection| matches!(connection.state, ConnectionState::Failed(_)))
    });

    host.restart();
    producer.flush().unwrap();
    let records = host.client.read_to_end("t").unwrap().skip(1);
    let values: Vec<u8> =
        records.flat_map(|record| record.unwrap().value().unwrap().to_vec()).collect();
    assert_eq!(values, (0..20).collect::<Vec<_>>());
    assert_eq!(host.client.metrics().latency.count(), 21);
}

#[test]
fn each_handle_closes_without_a_broker_and_says_what_is_left() {
    let Some(mut host) = Host::start(1) else { return };
    // Use long client timeouts, so that only the timeouts of the calls below can end their waits.
    let patient = Client::builder().address(host.config.listen).delivery_timeout(100 * PATIENCE);
    host.client =
        patient.configure(|config| config.request_nanos_max = u64::MAX / 4).connect().unwrap();
    host.send("t", 0, 1);
    let mut member = host.client.join(GroupConfig::new("g", ["t"])).unwrap();
    member.recv_blocking(PATIENCE).unwrap().unwrap().done();
    let mut worker = host.client.queue("t".into()).unwrap();
    let job = worker.recv_blocking(PATIENCE).unwrap().unwrap();

    stop_broker(&mut host);
    job.accept();
    let producer = host.client.producer();
    (0..100).for_each(|_| producer.send_and_forget(&Record::to("t")).unwrap());
    assert!(!member.close_within(MOMENT).wait().unwrap_err().is_definite());
    assert!(!worker.close_within(MOMENT).wait().unwrap_err().is_definite());
    assert!(!producer.clone().close_within(MOMENT).unwrap_err().is_definite());
    assert_eq!(failed(host.client.clone().close_within(MOMENT)), (100, 0));
    assert_eq!(producer.send_and_forget(&Record::to("t")), Err(Error::Closed));
}

#[test]
fn close_of_the_client_commits_for_its_members_and_ends_their_loops() {
    let Some(host) = Host::start(1) else { return };
    host.send("t", 0, 2);
    let client = Client::builder().address(host.config.listen).connect().unwrap();
    let mut member = client.join(GroupConfig::new("g", ["t"])).unwrap();
    member.recv_blocking(PATIENCE).unwrap().unwrap().done();
    let mut consumer = client.consumer();
    consumer.subscribe("t", Position::End);
    let reader = std::thread::spawn(move || consumer.into_iter().count());

    client.close_within(PATIENCE).unwrap();
    assert_eq!(host.committed(), [1]);
    assert_eq!((member.iter_blocking().count(), reader.join().unwrap()), (0, 0));
}
