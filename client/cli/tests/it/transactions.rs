//! Transactions of the client library against a real broker, and the commands that show and abort them.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog::group::{Commits, GroupConfig, GroupConsumer};
use corelog::queue::QueueConfig;
use corelog::transaction::{TransactionError, TransactionalConfig, beside};
use corelog::{Client, Error, ErrorCode, Position, Record, TopicSettings};
use corelog_protocol::frame::{FrameHeader, FrameKind};

use crate::support::{PATIENCE, command, feed, small_broker};

/// Runs a test with a client of a new broker, and with that broker's address.
fn with_broker(test: impl FnOnce(&Client, &str)) {
    let Some((_directory, mut config)) = small_broker() else { return };
    config.shards = 2;
    config.cores = corelog_testhost::cores(2);
    config.runtime.share_cores = true;
    let broker = corelog_broker::Broker::start(config).expect("it starts");
    let address = broker.address().to_string();
    test(&Client::builder().address(&address).connect().unwrap(), &address);
}

fn run(address: &str, line: &str) -> String {
    stdout_and_stderr(address, line).0
}

fn stdout_and_stderr(address: &str, line: &str) -> (String, String) {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    command.env("CORELOG_BROKER", address);
    let ran = feed(command, b"");
    assert_eq!(ran.code, Some(0), "{line}: {}", ran.stderr);
    (ran.stdout, ran.stderr)
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < PATIENCE);
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The sorted values of a topic, once its transactions have ended.
fn committed(client: &Client, topic: &str) -> Vec<String> {
    let admin = client.admin();
    for partition in 0..admin.describe_topic(topic).unwrap().settings.partitions {
        let offsets = || admin.offsets(topic, partition, Position::End).unwrap();
        wait_until(|| offsets().stable_end == offsets().committed_end);
    }
    let records = client.read_to_end(topic).unwrap().map(Result::unwrap);
    let mut values: Vec<String> =
        records.map(|record| String::from_utf8_lossy(record.value().unwrap()).into()).collect();
    values.sort();
    values
}

/// The code of a refusal that no retry can cure.
fn failure_code(outcome: Result<(), TransactionError>) -> ErrorCode {
    match outcome {
        Err(TransactionError::Failed(Error::Refused(refusal))) => refusal.code,
        outcome => panic!("{outcome:?}"),
    }
}

#[test]
fn only_committed_transactions_are_read() {
    with_broker(|client, address| {
        client.admin().create_topic("ends", 4).unwrap();
        let mut producer = client.transactional("ends").unwrap();
        for end in ["abort", "commit", "drop", "commit", "abort"] {
            let mut transaction = producer.begin();
            for partition in 0..4 {
                transaction.send(&Record::to("ends").partition(partition).value(end)).unwrap();
                transaction.flush_blocking().unwrap();
            }
            match end {
                "commit" => transaction.commit_blocking().unwrap(),
                "abort" => transaction.abort_blocking().unwrap(),
                _ => drop(transaction),
            }
        }
        producer.begin().commit_blocking().unwrap();
        assert_eq!(committed(client, "ends"), ["commit"; 8]);
        assert_eq!(run(address, "consume ends --from beginning").lines().count(), 8);
        assert_eq!(run(address, "consume ends --from beginning --group ends").lines().count(), 8);
        assert_eq!(run(address, "consume ends --from beginning --uncommitted").lines().count(), 20);
        assert!(client.admin().group_lag("ends").unwrap().iter().all(|lag| lag.lag == Some(0)));
    });
}

#[test]
fn commands_and_counters_show_that_an_open_transaction_holds_consumers_back() {
    with_broker(|client, address| {
        let stderr = |line| stdout_and_stderr(address, line).1;
        let oldest_us = || -> u64 {
            let status = client.admin().status("transactions_oldest_us").unwrap();
            status.shards.iter().flat_map(|shard| &shard.values).sum()
        };
        client.admin().create_topic("held", 1).unwrap();
        client.producer().send(&Record::to("held").value("before")).unwrap().wait().unwrap();
        let mut producer = client.transactional(TransactionalConfig::new("held").timeout(PATIENCE));
        let mut transaction = producer.as_mut().unwrap().begin();
        transaction.send(&Record::to("held").value("open")).unwrap().flush_blocking().unwrap();
        let readers = [
            "consume held --from beginning",
            "consume held --from beginning --group held",
            "group lag held",
        ];
        for line in readers {
            let warning = stderr(line);
            assert!(warning.contains("held partition 0 from offset 1 on"), "{line}: {warning}");
        }
        assert_eq!(stderr("consume held --from beginning --uncommitted"), "");
        assert_eq!(stderr("consume held --from beginning --until offset:1"), "");
        wait_until(|| oldest_us() > 0);

        transaction.commit_blocking().unwrap();
        wait_until(|| oldest_us() == 0);
        for line in readers {
            assert!(!stderr(line).contains("transaction"), "{line}");
        }
        assert_eq!(stderr("transaction list"), "no transaction is open\n");
    });
}

#[test]
fn transaction_above_the_frame_limit_commits() {
    with_broker(|client, _| {
        client.admin().create_topic("large", 16).unwrap();
        let (mut producer, value) = (client.transactional("large").unwrap(), "x".repeat(50_000));
        let mut transaction = producer.begin();
        for number in 0..160 {
            transaction.send(&Record::to("large").partition(number % 16).value(&value)).unwrap();
        }
        transaction.commit_blocking().unwrap();
        assert_eq!(committed(client, "large").len(), 160);
    });
}

#[test]
fn successor_fences_the_producer_and_aborts_its_transaction() {
    with_broker(|client, _| {
        client.admin().create_topic("fence", 1).unwrap();
        let mut zombie = client.transactional("fence").unwrap();
        let mut transaction = zombie.begin();
        transaction.send(&Record::to("fence").value("zombie")).unwrap().flush_blocking().unwrap();
        let mut successor = client.transactional("fence").unwrap();
        assert!(matches!(transaction.commit_blocking(), Err(TransactionError::Fenced)));
        for (producer, is_fenced) in [(&mut zombie, true), (&mut successor, false)] {
            let mut transaction = producer.begin();
            transaction.send(&Record::to("fence").value("next")).unwrap();
            assert_eq!(transaction.commit_blocking().is_err(), is_fenced);
        }
        assert_eq!(committed(client, "fence"), ["next"]);
    });
}

#[test]
fn producer_continues_after_a_timeout_and_after_an_operators_abort() {
    with_broker(|client, address| {
        client.admin().create_topic("late", 1).unwrap();
        for cause in ["timeout", "id", "producer"] {
            let timeout = if cause == "timeout" { Duration::from_secs(3) } else { PATIENCE };
            let config = TransactionalConfig::new("late").timeout(timeout);
            let mut producer = client.transactional(config).unwrap();
            let mut transaction = producer.begin();
            transaction.send(&Record::to("late").value("lost")).unwrap().flush_blocking().unwrap();
            if cause == "id" {
                assert!(run(address, "transaction list").contains("open"));
                assert_eq!(run(address, "consume late --from beginning"), "timeout\n");
                assert!(run(address, "transaction abort --yes late").starts_with("aborted"));
            } else if cause == "producer" {
                let id =
                    client.admin().describe_transaction("late").unwrap().producer.0.to_string();
                assert!(run(address, "transaction describe late --json").contains(&id));
                assert!(
                    run(address, "transaction producers --topic late --partition 0").contains(&id)
                );
                let line =
                    format!("transaction abort --yes --topic late --partition 0 --producer {id}");
                assert!(run(address, &line).contains("has ended"));
            }
            committed(client, "late");
            let Err(TransactionError::Aborted(error)) = transaction.commit_blocking() else {
                panic!("it is not aborted")
            };
            assert_eq!(error.code(), Some(ErrorCode::TransactionAborted));
            let mut transaction = producer.begin();
            transaction.send(&Record::to("late").value(cause)).unwrap();
            transaction.commit_blocking().unwrap();
        }
        assert_eq!(committed(client, "late"), ["id", "producer", "timeout"]);
    });
}

#[test]
fn atomic_write_accepts_its_job_only_if_it_commits() {
    with_broker(|client, address| {
        client.admin().create_topic("jobs", 1).unwrap();
        run(address, "topic create results --beside jobs");
        let wide = client.admin().create_topic("wide", 32).unwrap();
        client
            .admin()
            .create_topic_with_configs("keyed", TopicSettings::compacted(1), &[beside("jobs")])
            .unwrap();
        let mut worker = client.queue(QueueConfig::new("jobs")).unwrap();
        for value in ["a", "b", "c"] {
            client.producer().send(&Record::to("jobs").value(value)).unwrap().wait().unwrap();
            let mut write = || {
                let job = worker.recv_blocking(PATIENCE).unwrap().unwrap();
                assert_eq!(job.value(), Some(value.as_bytes()));
                client.atomic().send(&Record::to("results").value(value)).accept(job)
            };
            if value == "a" {
                let refused = write().send(&Record::to("keyed").value("no key"));
                assert_eq!(failure_code(refused.commit_blocking()), ErrorCode::KeyRequired);
            }
            write().commit_blocking().unwrap();
        }
        assert_eq!(committed(client, "results"), ["a", "b", "c"]);
        assert!(worker.recv_blocking(Duration::from_millis(1_500)).unwrap().is_none());
        let spread =
            (0..wide.settings.partitions).map(|number| Record::to("wide").partition(number));
        let write = spread.fold(client.atomic(), |write, record| write.send(&record));
        assert_eq!(failure_code(write.commit_blocking()), ErrorCode::NotOneLane);
    });
}

#[test]
fn group_copies_each_record_once_through_an_abort_and_a_rebalance() {
    with_broker(|client, _| {
        client.admin().create_topic("in", 2).unwrap();
        client.admin().create_topic("out", 1).unwrap();
        for (partition, value) in [(0, "a"), (1, "b")] {
            client
                .producer()
                .send(&Record::to("in").partition(partition).value(value))
                .unwrap()
                .wait()
                .unwrap();
        }
        let config = GroupConfig::new("copy", ["in"]).commits(Commits::Manual);
        let mut producer = client.transactional("copy").unwrap();
        let mut copy = |consumer: &GroupConsumer, values: &[Vec<u8>], topic| {
            let mut transaction = producer.begin();
            values.iter().for_each(|value| _ = transaction.send(&Record::to(topic).value(value)));
            transaction.commit_offsets(consumer);
            transaction.commit_blocking()
        };
        let take = |consumer: &mut GroupConsumer| {
            consumer.recv_blocking(PATIENCE).unwrap().unwrap().value().unwrap().to_vec()
        };
        let automatic = client.join(GroupConfig::new("automatic", ["in"])).unwrap();
        assert!(copy(&automatic, &[], "out").is_err_and(|error| error.is_definite()));

        let mut first = client.join(config.clone()).unwrap();
        let values = [take(&mut first), take(&mut first)];
        assert!(copy(&first, &values, "missing").is_err());
        assert!(copy(&first, &[], "out").is_err(), "the offsets must not pass the aborted records");
        first.rewind_to_committed();
        let values = [take(&mut first), take(&mut first)];

        let mut second = client.join(config).unwrap();
        wait_until(|| {
            assert!(first.recv_blocking(Duration::from_millis(10)).unwrap().is_none());
            second.assignment().len() == 1
        });
        let outcome = copy(&first, &values, "out");
        assert!(
            matches!(outcome, Err(TransactionError::Aborted(Error::NotAssigned { .. }))),
            "{outcome:?}"
        );
        first.rewind_to_committed();
        for consumer in [&mut first, &mut second] {
            let values = [take(consumer)];
            copy(consumer, &values, "out").unwrap();
        }
        assert_eq!(committed(client, "out"), ["a", "b"]);
        wait_until(|| {
            client.admin().group_lag("copy").unwrap().iter().all(|lag| lag.lag == Some(0))
        });
    });
}

/// Returns a client whose requests of this kind reach the broker, but whose responses are lost while the flag is set.
fn lossy_client(broker: &str, kind: FrameKind) -> (Client, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let builder = Client::builder().address(listener.local_addr().unwrap());
    let is_lossy = Arc::new(AtomicBool::new(true));
    let (broker, flag) = (broker.to_owned(), Arc::clone(&is_lossy));
    std::thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let Ok(mut far) = TcpStream::connect(&broker) else { return };
            let (mut answers, mut back) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut answers, &mut back));
            let flag = Arc::clone(&flag);
            std::thread::spawn(move || {
                let mut buffer = [0; 4_096];
                while let Ok(length @ 1..) = near.read(&mut buffer) {
                    let is_of_kind = |start| {
                        FrameHeader::decode(&buffer[start..length], u32::MAX)
                            .is_ok_and(|header| header.kind == kind)
                    };
                    let is_lost = flag.load(Ordering::Relaxed) && (0..length).any(is_of_kind);
                    if is_lost {
                        _ = near.shutdown(Shutdown::Both);
                    }
                    _ = far.write_all(&buffer[..length]);
                }
                // Give the broker time to execute the last request.
                std::thread::sleep(Duration::from_secs(1));
                _ = far.shutdown(Shutdown::Both);
            });
        }
    });
    (builder.delivery_timeout(Duration::from_secs(3)).connect().unwrap(), is_lossy)
}

#[test]
fn rewind_after_an_unknown_commit_repeats_no_record() {
    with_broker(|client, address| {
        client.admin().create_topic("doubt", 1).unwrap();
        let send =
            |value| client.producer().send(&Record::to("doubt").value(value)).unwrap().wait();
        let config = GroupConfig::new("doubt", ["doubt"]).commits(Commits::Manual);
        let mut consumer = client.join(config).unwrap();
        let (lossy, is_lossy) = lossy_client(address, FrameKind::TransactionEnd);
        let mut producer = lossy.transactional("doubt").unwrap();
        for value in ["resolved", "fenced"] {
            send(value).unwrap();
            let record = consumer.recv_blocking(PATIENCE).unwrap().unwrap();
            assert_eq!(record.value(), Some(value.as_bytes()));
            is_lossy.store(true, Ordering::Relaxed);
            let mut transaction = producer.begin();
            transaction.commit_offsets(&consumer);
            let outcome = transaction.commit_blocking();
            let Err(TransactionError::Unknown(pending)) = outcome else { panic!("{outcome:?}") };
            consumer.rewind_to_committed();
            is_lossy.store(false, Ordering::Relaxed);
            if value == "resolved" {
                pending.resolve_blocking().unwrap();
                continue;
            }
            let mut successor = client.transactional("doubt").unwrap();
            let mut transaction = successor.begin();
            transaction.send(&Record::to("doubt").value("successor")).unwrap();
            transaction.commit_blocking().unwrap();
            assert!(matches!(pending.resolve_blocking(), Err(TransactionError::Indeterminate(_))));
        }
        let record = consumer.recv_blocking(PATIENCE).unwrap().unwrap();
        assert_eq!(record.value(), Some(&b"successor"[..]));
    });
}

#[test]
fn atomic_write_whose_answers_are_lost_takes_effect_once() {
    with_broker(|client, address| {
        client.admin().create_topic("once", 1).unwrap();
        let (lossy, is_lossy) = lossy_client(address, FrameKind::TransactionWrite);
        let outcome = lossy.atomic().send(&Record::to("once").value("once")).commit_blocking();
        let Err(TransactionError::Unknown(pending)) = outcome else { panic!("{outcome:?}") };
        is_lossy.store(false, Ordering::Relaxed);
        pending.resolve_blocking().unwrap();
        assert_eq!(committed(client, "once"), ["once"]);
    });
}

#[test]
fn commits_can_run_on_any_thread_of_a_runtime() {
    fn assert_send(_: impl Send) {}
    let client = Client::builder().address("127.0.0.1:1").connect_lazy().unwrap();
    let client = corelog::AsyncClient::from(client);
    assert_send(client.atomic().commit());
    assert_send(async { client.transactional("id").await.unwrap().begin().commit().await });
}
