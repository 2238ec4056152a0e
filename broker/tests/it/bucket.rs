//! Real brokers with a directory as their bucket. The system tests do the same with S3.

mod empty_start;
mod kafka;
pub mod restore;

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use corelog::bucket::{BucketAction, BucketOperate, BucketState, BucketStatusReply};
use corelog::transaction::TransactionalConfig;
use corelog::{Client, Durability, Position, Record};
use corelog_broker::Broker;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{FetchRequest, FetchRequestPartition, FetchRequestTopic};
use kafka_protocol::records::RecordBatchDecoder;

use crate::kafka_nodes::ask;
use crate::support::{PATIENCE, builder, eventually, real_directory, small_config};

pub fn connect(broker: &Broker) -> Client {
    builder(&[broker.address()], Durability::QuorumDurable).connect().unwrap()
}

pub fn url_in(root: &Path) -> String {
    format!("file://{}/bucket", root.display())
}

fn files_below(folder: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { [path].into() }).collect()
}

#[track_caller]
fn await_status(
    client: &Client,
    is_reached: impl Fn(&BucketStatusReply) -> bool,
) -> BucketStatusReply {
    eventually(PATIENCE, || match client.admin().bucket() {
        Ok(status) if is_reached(&status) => Ok(status),
        other => Err(Box::new(other)),
    })
}

/// Attaches a bucket. Records may be evicted from the disks immediately, and only [`checkpoint`] creates more restore
/// points.
pub fn attach(client: &Client, url: &str) {
    let request = BucketOperate {
        local_retention_ms: Some(1),
        point_interval_ms: Some(3_600_000),
        ..BucketOperate::attach(url)
    };
    eventually(PATIENCE, || client.admin().operate_bucket(request.clone()));
    await_status(client, |status| status.state == BucketState::Owner);
}

#[track_caller]
pub fn checkpoint(client: &Client) -> BucketStatusReply {
    let request = || client.admin().operate_bucket(BucketOperate::of(BucketAction::Checkpoint));
    let version = eventually(PATIENCE, request);
    await_status(client, |status| status.point_version >= version)
}

/// The committed values of a topic, sorted.
pub fn values(client: &Client, topic: &str) -> Vec<String> {
    let records = eventually(PATIENCE, || client.read_to_end(topic));
    let text = |record: corelog::ConsumedRecord| {
        String::from_utf8(record.value().unwrap().into()).unwrap()
    };

    let mut values: Vec<String> = records.map(Result::unwrap).map(text).collect();
    values.sort();
    values
}

/// The values of partition 0, as a read-committed Kafka client sees them.
fn kafka_values(brokers: &[SocketAddr], topic: &str) -> Vec<String> {
    let (mut values, mut next, mut aborting) = (Vec::new(), 0, BTreeSet::new());
    loop {
        let partition = FetchRequestPartition {
            fetch_offset: next,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        };
        let topics = vec![FetchRequestTopic {
            topic: topic.into(),
            partitions: vec![partition],
            ..Default::default()
        }];
        let request = FetchRequest {
            max_wait_ms: 500,
            min_bytes: 1,
            isolation_level: 1,
            topics,
            ..Default::default()
        };
        let fetch =
            |address| Some(ask(address, &request, 12)?.responses.remove(0).partitions.remove(0));
        let fetched = eventually(PATIENCE, || {
            let mut answers = brokers.iter().copied().filter_map(fetch);
            answers
                .find(|answer| answer.error_code == KafkaError::NONE)
                .ok_or("no broker serves it")
        });
        assert_eq!(fetched.log_start_offset, 0);

        let mut aborted = fetched.aborted_transactions.unwrap_or_default();
        let batches =
            RecordBatchDecoder::decode_all(&mut Bytes::from(fetched.records.bytes().to_vec()))
                .unwrap();
        for record in batches.into_iter().flat_map(|batch| batch.records) {
            let begun =
                aborted.extract_if(.., |transaction| transaction.first_offset <= record.offset);
            aborting.extend(begun.map(|transaction| transaction.producer_id));
            if record.control {
                aborting.remove(&record.producer_id);
            } else if !aborting.contains(&record.producer_id) {
                values.push(String::from_utf8(record.value.unwrap().into()).unwrap());
            }
            next = record.offset + 1;
        }
        if next >= fetched.last_stable_offset {
            return values;
        }
    }
}

#[test]
fn evicted_records_are_read_from_offset_0_after_a_restart_without_the_aborted_ones() {
    let Some(root) = real_directory() else { return };
    let config = small_config(&root.path().join("data"));
    let broker = Broker::start(config.clone()).unwrap();
    let client = connect(&broker);
    client.admin().create_topic("orders", 1).unwrap();
    attach(&client, &url_in(root.path()));

    // Three segments. Each transaction has a restore point in its middle, so it spans two packs.
    let mut producer = client.transactional(TransactionalConfig::new("shop")).unwrap();
    let mut committed = Vec::new();
    for round in 0..4 {
        let values: Vec<String> =
            (0..30).map(|at| format!("{round} {at:02} {}", "x".repeat(100_000))).collect();
        let mut transaction = producer.begin();
        for (at, value) in values.iter().enumerate() {
            transaction.send(&Record::to("orders").value(value)).unwrap();
            if at == 15 {
                transaction.flush_blocking().unwrap();
                checkpoint(&client);
            }
        }
        transaction.flush_blocking().unwrap();
        if round % 2 == 0 {
            transaction.abort_blocking().unwrap();
        } else {
            transaction.commit_blocking().unwrap();
            committed.extend(values);
        }
    }
    checkpoint(&client);
    eventually(PATIENCE, || {
        assert!(values(&client, "orders") == committed);
        (broker.counters().total("reads_bucket") > 0)
            .then_some(())
            .ok_or("no record has left the disk")
    });
    drop((producer, client));
    broker.stop();

    let broker = Broker::start(config).unwrap();
    let client = connect(&broker);
    assert!(values(&client, "orders") == committed);
    assert!(kafka_values(broker.kafka_addresses(), "orders") == committed);
    assert_eq!(client.admin().offsets("orders", 0, Position::Time(0)).unwrap().found.0, 0);
    assert!(broker.counters().total("reads_bucket") > 0);
}
