//! What an application sees of mistakes, outages and shutdowns, with a `corelogd` process from `corelog::testing`.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use corelog::group::{Commits, GroupConfig};
use corelog::testing::TestBroker;
use corelog::transaction::TransactionError;
use corelog::{
    Builder, Client, ConnectionState, Error, Offset, PendingRecord, Record, Report, Resolution,
};

use crate::support::{PATIENCE, eventually};

#[allow(dead_code, reason = "the test calls no `main`")]
#[path = "../../../client/examples/seats.rs"]
mod seats;

/// Longer than any test may take. A call with this timeout returns only if something else ends it.
const FOREVER: Duration = Duration::from_secs(86_400);

/// A broker with the topic `t` of one partition, and a client that is connected to its leader.
fn start(adjust: impl FnOnce(Builder) -> Builder) -> (TestBroker, Client) {
    let broker = TestBroker::start().unwrap();
    let client = adjust(broker.client().connect_timeout(PATIENCE)).connect().unwrap();
    client.admin().create_topic("t", 1).unwrap();
    client.producer().prepare("t").unwrap();
    (broker, client)
}

fn order(value: &str) -> Record<'_> {
    Record::to("t").value(value).deadline(Duration::from_millis(300))
}

fn values(client: &Client) -> Vec<String> {
    let records = client.read_to_end("t").unwrap().map(Result::unwrap);
    records.map(|record| String::from_utf8_lossy(record.value().unwrap()).into()).collect()
}

fn pending(result: Result<Report, Error>) -> PendingRecord {
    match result {
        Err(Error::OutcomeUnknown(pending)) => pending,
        other => panic!("the outcome is known: {other:?}"),
    }
}

#[test]
fn order_that_a_frozen_broker_reads_late_resolves_to_what_the_topic_holds() {
    let (broker, client) = start(|builder| builder);
    broker.pause().unwrap();
    let pending = pending(client.producer().send(&order("late")).unwrap().wait());
    assert_eq!(pending.resolution(), None);

    broker.resume().unwrap();
    match pending.wait() {
        Resolution::Stored(report) => {
            assert_eq!((report.offset, values(&client)), (Some(Offset(0)), vec!["late".into()]));
        }
        resolution => assert_eq!((resolution, values(&client)), (Resolution::NeverStored, vec![])),
    }
}

#[tokio::test]
async fn order_that_dies_with_the_broker_resolves_to_never_stored() {
    let mut broker = TestBroker::start().unwrap();
    let client = broker.client().connect_timeout(PATIENCE).connect_async().await.unwrap();
    client.admin().create_topic("t", 1).await.unwrap();
    let producer = client.producer();
    producer.prepare("t").await.unwrap();

    broker.pause().unwrap();
    let pending = pending(producer.send_and_wait(&order("lost")).await);
    broker.restart().unwrap();
    assert_eq!(pending.await, Resolution::NeverStored);

    let again = producer.send_and_wait(&order("lost").deadline(PATIENCE)).await.unwrap();
    assert_eq!(again.offset, Some(Offset(0)));
}

#[test]
fn order_that_is_unresolved_at_a_close_gets_no_definite_error() {
    let (broker, client) = start(|builder| builder);
    broker.pause().unwrap();
    let pending = pending(client.producer().send(&order("late")).unwrap().wait());
    _ = client.close_within(Duration::ZERO);
    let Resolution::Indeterminate(error) = pending.wait() else { panic!("the broker is frozen") };
    assert!(!error.is_definite() && !error.may_retry(), "{error}");
}

#[test]
fn polled_producer_resolves_a_record_in_a_later_poll() {
    let (mut broker, _client) = start(|builder| builder);
    let mut producer = broker.client().polled().unwrap();
    producer.prepare("t").unwrap();
    broker.pause().unwrap();
    producer.send(&order("lost"), 1).unwrap();

    let (sender, resolutions) = channel();
    while producer.records_queued() > 0 {
        let on_result = |_, result: Result<&Report, &Error>| {
            let (pending, sender) =
                (pending(result.cloned().map_err(Clone::clone)), sender.clone());
            let deadlock = Error::Indeterminate(Error::WouldDeadlock.into());
            assert_eq!(pending.wait(), Resolution::Indeterminate(deadlock));
            pending.on_resolved(move |resolution| sender.send(resolution).unwrap());
        };
        producer.wait(PATIENCE, on_result).unwrap();
    }
    broker.restart().unwrap();
    while producer.metrics().records_unresolved > 0 {
        producer.wait(PATIENCE, |_, _| unreachable!("a record has one result")).unwrap();
    }
    assert_eq!(resolutions.try_recv(), Ok(Resolution::NeverStored));
}

#[test]
fn five_writers_of_the_example_sell_each_seat_once() {
    let (broker, client) = start(|builder| builder);
    client.admin().create_topic("seats", 1).unwrap();
    let book_all = |customer: &str| {
        let mut seats = seats::Seats::open(&broker.client().connect().unwrap());
        (0..100).filter(|seat| seats.book(&seat.to_string(), customer).unwrap()).count()
    };
    let sold: usize = std::thread::scope(|scope| {
        let writers = ["a", "b", "c", "d", "e"].map(|customer| scope.spawn(|| book_all(customer)));
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    assert_eq!((sold, client.read_to_end("seats").unwrap().count()), (100, 100));
}

#[test]
fn transaction_markers_move_the_end_that_a_conditional_record_must_expect() {
    let (_broker, client) = start(|builder| builder);
    let mut transactional = client.transactional("id").unwrap();
    let mut transaction = transactional.begin();
    let conditional = Record::to("t").expect_offset(Offset(0));
    assert!(matches!(transaction.send(&conditional), Err(Error::InvalidRecord(_))));
    drop(transaction);

    let mut transaction = transactional.begin();
    transaction.send(&Record::to("t").value("first")).unwrap();
    transaction.commit_blocking().unwrap();
    eventually(PATIENCE, || if values(&client).is_empty() { Err("no marker yet") } else { Ok(()) });

    // A delay makes the client rebuild the record, which must keep its condition.
    let send = |offset| {
        let record = Record::to("t").delay(Duration::from_secs(1)).expect_offset(Offset(offset));
        client.producer().send(&record).unwrap().wait()
    };
    assert!(matches!(send(1), Err(Error::OffsetMismatch { end: Offset(2), .. })));
    assert_eq!(send(2).unwrap().offset, Some(Offset(2)));
}

#[test]
fn mistakes_that_no_retry_cures_are_not_reported_as_aborts() {
    let (_broker, client) = start(|builder| builder);
    client.producer().send(&Record::to("t").value("order")).unwrap().wait().unwrap();
    let mut producer = client.transactional("billing").unwrap();

    for (output, commits) in [("mistyped", Commits::Manual), ("t", Commits::Every(PATIENCE))] {
        let mut consumer = client.join(GroupConfig::new(output, ["t"]).commits(commits)).unwrap();
        let _order = consumer.recv_blocking(PATIENCE).unwrap().unwrap();
        let mut transaction = producer.begin();
        transaction.send(&Record::to(output).value("invoice")).unwrap();
        transaction.commit_offsets(&consumer);
        let outcome = transaction.commit_blocking();
        assert!(matches!(outcome, Err(TransactionError::Failed(_))), "{outcome:?}");
    }
}

#[test]
fn shutdown_during_an_outage_ends_every_waiting_call() {
    let (broker, client) =
        start(|builder| builder.delivery_timeout(FOREVER).close_timeout(Duration::from_secs(1)));
    let mut transactional = client.transactional("billing").unwrap();
    let mut member = client.join(GroupConfig::new("g", ["t"])).unwrap();
    broker.pause().unwrap();
    let delivery = client.producer().send(&Record::to("t")).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| assert!(member.iter_blocking().all(|record| record.is_err())));
        scope.spawn(|| assert!(delivery.wait().is_err()));
        scope.spawn(|| {
            loop {
                let mut transaction = transactional.begin();
                transaction.send(&Record::to("t")).unwrap();
                let mut outcome = transaction.commit_blocking();
                while let Err(TransactionError::Unknown(pending)) = outcome {
                    outcome = pending.resolve_blocking();
                }
                if !matches!(outcome, Err(TransactionError::Aborted(_))) {
                    break assert!(outcome.is_err());
                }
            }
        });
        client.begin_shutdown();
    });
}

#[test]
fn work_in_progress_is_finished_after_a_shutdown_has_begun() {
    let (broker, client) = start(|builder| builder.close_timeout(PATIENCE));
    let producer = client.producer();
    for value in ["first", "second"] {
        producer.send(&Record::to("t").value(value)).unwrap().wait().unwrap();
    }

    let mut member = client.join(GroupConfig::new("g", ["t"])).unwrap();
    for record in member.iter_blocking() {
        client.begin_shutdown();
        producer.send(&Record::to("t").value("result")).unwrap().wait().unwrap();
        record.unwrap().done();
    }
    client.close().unwrap();

    let observer = broker.client().connect().unwrap();
    assert_eq!(values(&observer), ["first", "second", "result"]);
    assert_eq!(observer.admin().group_lag("g").unwrap()[0].lag, Some(2));
}

#[test]
fn prepare_stores_nothing_and_reports_a_mistyped_topic() {
    let (_broker, client) = start(|builder| builder);
    assert_eq!(client.producer().prepare("tt"), Err(Error::UnknownTopic("tt".into())));
    assert_eq!(values(&client), [""; 0]);
}

#[test]
fn custom_partitioner_places_plain_and_transactional_records() {
    let choose = |record: &Record<'_>, count| match record.value? {
        b"last" => Some(count - 1),
        b"beyond" => Some(count),
        _ => panic!("a bug in the application"),
    };
    let (_broker, client) = start(|builder| builder.partition_with(choose));
    client.admin().create_topic("wide", 8).unwrap();
    let send = |record: Record<'_>| Ok(client.producer().send(&record)?.wait()?.partition);
    let wide = Record::to("wide").key("customer");

    assert_eq!(send(wide.value("last")), Ok(7));
    assert_eq!(send(wide.value("last").partition(2)), Ok(2));
    assert_eq!(send(wide), Ok(corelog::partition_of_key(b"customer", 8)));
    assert!(matches!(send(wide.value("beyond")), Err(Error::UnknownPartition { .. })));
    assert!(matches!(send(wide.value("other")), Err(Error::InvalidRecord(_))));

    let mut transactional = client.transactional("id").unwrap();
    let mut transaction = transactional.begin();
    transaction.send(&Record::to("wide").key("in a transaction").value("last")).unwrap();
    transaction.commit_blocking().unwrap();
    let partition = eventually(PATIENCE, || {
        let mut records = client.read_to_end("wide").unwrap().map(Result::unwrap);
        let found = records.find(|record| record.key() == Some(b"in a transaction"));
        found.map(|record| record.partition()).ok_or("no marker yet")
    });
    assert_eq!(partition, 7);
}

#[test]
fn connection_callback_follows_an_outage() {
    let (sender, states) = channel();
    let (mut broker, client) = start(|builder| {
        builder.on_connection(move |connection| _ = sender.send(connection.state.clone()))
    });
    let mut states = std::iter::from_fn(|| states.recv_timeout(PATIENCE).ok());
    assert!(states.any(|state| state == ConnectionState::Open));

    broker.kill().unwrap();
    let _delivery = client.producer().send(&Record::to("t").deadline(PATIENCE)).unwrap();
    assert!(states.any(|state| matches!(state, ConnectionState::Failed(_))));
    broker.restart().unwrap();
    assert!(states.any(|state| state == ConnectionState::Open));
}

#[test]
fn broker_of_a_killed_test_is_stopped() {
    if std::env::var_os("IS_VICTIM").is_some() {
        let broker = TestBroker::start().unwrap();
        println!("broker at {}", broker.address());
        return std::thread::sleep(PATIENCE);
    }
    let mut victim = Command::new(std::env::current_exe().unwrap());
    victim.args(["broker_of_a_killed_test", "--nocapture", "--quiet"]).env("IS_VICTIM", "1");
    let mut victim = victim.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(victim.stdout.take().unwrap()).lines().map(Result::unwrap);
    let address = lines.find_map(|line| Some(line.split_once("broker at ")?.1.to_owned())).unwrap();
    TcpStream::connect(&address).unwrap();

    victim.kill().unwrap();
    victim.wait().unwrap();
    eventually(PATIENCE, || {
        TcpStream::connect(&address).err().ok_or("the broker is still running")
    });
}

#[test]
fn read_to_end_stops_when_a_shutdown_begins() {
    let (_broker, client) = start(|builder| builder);
    client.admin().create_topic("wide", 2).unwrap();
    client.producer().send(&Record::to("wide").partition(1)).unwrap().wait().unwrap();
    let records = client.read_to_end("wide").unwrap();
    client.begin_shutdown();
    assert_eq!(
        records.take(10).map(|record| record.unwrap_err().error).collect::<Vec<_>>(),
        [Error::Closed]
    );
}
