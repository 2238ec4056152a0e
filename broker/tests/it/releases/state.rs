//! The state that `broker/testing/releases/write-archive` creates, and the checks that a cluster has all of it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use corelog::group::kind_name;
use corelog::queue::QueueConfig;
use corelog::transaction::TransactionalConfig;
use corelog::{CleanupPolicy, Client, ConsumedRecord, Record};
use serde::Deserialize;

use crate::support::{PATIENCE, eventually};

/// The release that has written an archive.
#[derive(Clone, Copy)]
pub struct Release {
    pub name: &'static str,
    pub cluster_version: u16,
}

impl Release {
    fn has_transactions(self) -> bool {
        self.cluster_version >= 2
    }

    pub fn has_bucket(self) -> bool {
        self.cluster_version >= 3
    }

    fn has_moves(self) -> bool {
        self.cluster_version >= 5
    }

    fn has_undelete(self) -> bool {
        self.cluster_version >= 5
    }
}

/// What a cluster must contain: the state of an archive, and the records that the test has added.
pub struct State {
    release: Release,
    /// Each topic's committed records, ordered by partition and offset. The old release has listed them itself.
    records: BTreeMap<String, Vec<StoredRecord>>,
}

/// A record as `corelog consume --format json` prints it.
#[derive(PartialEq, Debug, Deserialize)]
struct StoredRecord {
    partition: u32,
    offset: u64,
    timestamp_ms: i64,
    append_time_ms: i64,
    key: Option<String>,
    value: Option<String>,
    headers: Vec<StoredHeader>,
}

#[derive(PartialEq, Debug, Deserialize)]
struct StoredHeader {
    name: String,
    value: Option<String>,
}

impl State {
    pub fn load(release: Release, records_file: &Path) -> Self {
        let records = serde_json::from_slice(&fs::read(records_file).unwrap()).unwrap();
        let state = Self { release, records };

        // The list comes from the old release, so make sure that it has what the script has written.
        assert!(state.records["orders"].len() >= 115 && state.records["events"].len() >= 100);
        assert_eq!(state.records["orders"][0].offset, 5, "the partition is trimmed");
        assert_eq!(
            summaries(&state.records["prices"]),
            ["2 plum=1", "3 pear=2", "4 apple=null", "5 cherry=1", "6 fig=null"]
        );
        assert_eq!(summaries(&state.records["jobs.dead"]), ["0 null=rejected"]);
        if release.has_transactions() {
            // Each aborted record lies between two markers.
            let committed = ["0 null=first committed", "4 null=second committed"];
            assert_eq!(summaries(&state.records["payments"]), committed.repeat(2));
        }
        if release.has_moves() {
            assert_eq!(state.records["moved"].len(), 6);
        }
        state
    }

    /// Checks everything that can be checked without changing it.
    pub fn check(&self, client: &Client) {
        for (topic, expected) in &self.records {
            assert_same_records(topic, &read(client, topic), expected);
        }
        self.check_topics(client);
        self.check_groups(client);
        check_queues(client);
        check_access(client);
    }

    fn check_topics(&self, client: &Client) {
        let admin = client.admin();
        let describe = |topic: &str| eventually(PATIENCE, || admin.describe_topic(topic));
        let configs = |topic: &str| {
            // The retention is checked as a setting.
            let configs = describe(topic).configs.into_iter();
            let configs = configs.filter(|config| config.name != "retention.ms");
            sorted(configs.map(|config| format!("{}={}", config.name, config.value)))
        };

        let topics = eventually(PATIENCE, || admin.list_topics()).into_iter();
        let names = topics.map(|topic| topic.name).filter(|name| !name.starts_with("__"));
        assert_eq!(sorted(names), sorted(self.records.keys().cloned().chain(["jobs".to_owned()])));
        for topic in self.records.keys() {
            assert_eq!(describe(topic).settings.retention_ms, None, "{topic}");
        }

        assert_eq!(describe("orders").settings.partitions, 3);
        assert_eq!(
            configs("orders"),
            ["max.message.bytes=2000000", "message.timestamp.type=LogAppendTime"]
        );
        let cleanup = describe("prices").settings.cleanup;
        assert_eq!(cleanup.policy, CleanupPolicy::Compact);
        assert_eq!((cleanup.lag_ms_max, cleanup.tombstone_ms), (Some(1_000), 1 << 50));
        assert_eq!(describe("jobs").settings.cleanup.policy, CleanupPolicy::Queue);
        if self.release.has_bucket() {
            assert_eq!(configs("events"), ["local.retention.ms=1"]);
        }

        let deleted = eventually(PATIENCE, || admin.list_deleted_topics());
        let expected: &[&str] =
            if self.release.has_undelete() { &["deleted-first", "deleted-second"] } else { &[] };
        assert_eq!(sorted(deleted.into_iter().map(|topic| topic.name)), expected);
        assert_eq!(eventually(PATIENCE, || admin.cluster()).copy_bytes_per_second, 7 << 20);
    }

    fn check_groups(&self, client: &Client) {
        let admin = client.admin();
        let offsets = |group: &str| {
            let partitions = eventually(PATIENCE, || admin.group_offsets(group));
            sorted(partitions.into_iter().filter_map(|partition| {
                let (topic, index) = (partition.topic, partition.index);
                let committed = partition.committed?;
                // confluent-kafka sends the terminating zero of the text too.
                let text = committed.text.trim_end_matches('\0');
                Some(format!("{topic}/{index} at {} {text:?}", committed.offset.0))
            }))
        };
        let with_notes = |offsets: [u64; 3]| {
            [0, 1, 2].map(|index| format!("orders/{index} at {} \"note {index}\"", offsets[index]))
        };

        assert_eq!(offsets("shop"), ["events/0 at 8 \"\""]);
        assert_eq!(offsets("classic"), with_notes([6, 7, 8]));
        assert_eq!(offsets("incremental"), with_notes([9, 10, 11]));
        if self.release.has_transactions() {
            // The last transaction had offset 14, and was aborted.
            assert_eq!(offsets("ledger"), ["orders/1 at 13 \"\""]);
            eventually(PATIENCE, || admin.describe_transaction("cashier"));
            assert!(eventually(PATIENCE, || admin.list_transactions(true)).is_empty());
        }

        let groups = eventually(PATIENCE, || admin.list_groups()).into_iter();
        let kinds: BTreeMap<String, String> =
            groups.map(|group| (group.name, kind_name(&group.protocol_type))).collect();
        let kind = |group: &str| kinds.get(group).map_or("missing", String::as_str);
        assert_eq!(
            ["shop", "classic", "incremental", "senders"].map(kind),
            ["incremental", "classic:consumer", "incremental", "share"]
        );
    }

    /// Appends a record to each topic without a queue, and checks that it follows the earlier records.
    pub fn append(&mut self, client: &Client, value: &str) {
        let producer = client.producer();
        for topic in ["orders", "prices", "events", "payments", "moved"] {
            let Some(expected) = self.records.get_mut(topic) else { continue };
            let last_partition = expected.last().unwrap().partition;
            let record = Record::to(topic).partition(last_partition).key(value).value(value);
            if topic == "payments" {
                let mut cashier =
                    client.transactional(TransactionalConfig::new("cashier")).unwrap();
                let mut transaction = cashier.begin();
                transaction.send(&record).unwrap();
                transaction.commit_blocking().unwrap();
            } else {
                producer.send(&record).unwrap().wait().unwrap();
            }

            // A commit can return before its markers are written.
            let mut records = eventually(PATIENCE, || match read(client, topic) {
                records if records.len() > expected.len() => Ok(records),
                _ => Err(format!("{topic} lacks the new record")),
            });
            let appended = records.pop().unwrap();
            assert_same_records(topic, &records, expected);
            assert_eq!(appended.value.as_deref(), Some(value));
            expected.push(appended);
        }
    }

    /// Checks the state that only a change reveals: the jobs that are delivered, and the records of deleted topics.
    pub fn use_up(self, client: &Client) {
        assert_eq!(deliver_all(client, "jobs", "default", 2), ["new", "waiting"]);
        assert_eq!(deliver_all(client, "mails", "senders", 3), ["new", "released", "waiting"]);

        let admin = client.admin().timeout(PATIENCE);
        for topic in admin.list_deleted_topics().unwrap() {
            admin.undelete_topic(topic.id, &topic.name).unwrap();
            assert_eq!(summaries(&read(client, &topic.name)), ["0 null=kept for the grace period"]);
        }
    }
}

fn check_queues(client: &Client) {
    let admin = client.admin();
    let describe = |topic: &str, queue: &str| {
        eventually(PATIENCE, || admin.describe_queue(topic, queue, 10)).remove(0)
    };

    let jobs = describe("jobs", "default");
    assert_eq!((jobs.accepted, jobs.rejected), (1, 1), "{jobs:?}");
    let unfinished: Vec<u64> = jobs.oldest.iter().map(|job| job.offset.0).collect();
    assert_eq!(unfinished, [0, 3], "{jobs:?}");
    let settings = jobs.settings.unwrap();
    assert_eq!((settings.lease_ms, settings.deliveries_max), (600_000, 7));

    // The `queue` policy may have removed the finished jobs between these two.
    let records = summaries(&read(client, "jobs"));
    assert_eq!(records.first().unwrap(), "0 null=delayed");
    assert_eq!(records.last().unwrap(), "3 null=waiting");

    let mails = describe("mails", "senders");
    assert_eq!((mails.accepted, mails.rejected), (2, 0), "{mails:?}");
    let unfinished: Vec<u64> = mails.oldest.iter().map(|job| job.offset.0).collect();
    assert_eq!(unfinished, [1, 3], "{mails:?}");
}

fn check_access(client: &Client) {
    let admin = client.admin();

    let users = eventually(PATIENCE, || admin.list_users()).into_iter();
    assert_eq!(sorted(users.map(|user| user.name)), ["admin", "keeper", "shop"]);

    let members = eventually(PATIENCE, || admin.list_role_members()).into_iter();
    assert_eq!(
        sorted(members.map(|membership| format!("{} {}", membership.role, membership.member))),
        ["Role:admin User:admin", "Role:admin User:keeper", "Role:support User:shop"]
    );

    let rules = eventually(PATIENCE, || admin.list_rules());
    assert_eq!(
        sorted(rules.iter().map(ToString::to_string)),
        [
            "allow Role:support Read on Topic orders",
            "allow User:shop Read on Group shop",
            "allow User:shop Read on Topic pri*",
            "allow User:shop Write on Topic orders",
            "deny User:shop Read on Topic private",
        ]
    );

    let quotas = eventually(PATIENCE, || admin.list_quotas()).into_iter();
    assert_eq!(
        sorted(quotas.map(|quota| format!("{} {:?} {}", quota.entity, quota.kind, quota.limit))),
        ["User:* BytesOut 524288000", "User:shop BytesIn 10485760", "User:shop Connections 100"]
    );
}

/// Sends one more job, and returns the first `count` jobs that the queue delivers, sorted. The new job has the highest
/// offset, so a job that is wrongly due would take its place.
fn deliver_all(client: &Client, topic: &str, queue: &str, count: usize) -> Vec<String> {
    client.producer().send(&Record::to(topic).value("new")).unwrap().wait().unwrap();
    let mut worker = client.queue(QueueConfig::named(topic, queue)).unwrap();

    sorted((0..count).map(|_| {
        let job = worker.recv_blocking(PATIENCE).unwrap().expect("a job is due");
        let value = text(job.value().unwrap());
        job.accept().wait().unwrap();
        value
    }))
}

/// Returns a topic's committed records, ordered by partition and offset.
fn read(client: &Client, topic: &str) -> Vec<StoredRecord> {
    let stored = |record: ConsumedRecord| StoredRecord {
        partition: record.partition(),
        offset: record.offset().0,
        timestamp_ms: record.timestamp_ms(),
        append_time_ms: record.append_time_ms(),
        key: record.key().map(text),
        value: record.value().map(text),
        headers: record
            .headers()
            .map(|header| StoredHeader { name: header.name.into(), value: header.value.map(text) })
            .collect(),
    };

    let consumed = eventually(PATIENCE, || client.read_to_end(topic));
    let mut records: Vec<StoredRecord> = consumed.map(Result::unwrap).map(stored).collect();
    // The sort is stable, so each partition's records stay in the order of their delivery.
    records.sort_by_key(|record| record.partition);
    records
}

/// Compares record by record, so that a failure prints the first difference instead of two whole topics.
#[track_caller]
fn assert_same_records(topic: &str, actual: &[StoredRecord], expected: &[StoredRecord]) {
    for index in 0..actual.len().max(expected.len()) {
        assert_eq!(actual.get(index), expected.get(index), "topic {topic}");
    }
}

/// Returns each record as `OFFSET KEY=VALUE`.
fn summaries(records: &[StoredRecord]) -> Vec<String> {
    let summary = |record: &StoredRecord| {
        let key = record.key.as_deref().unwrap_or("null");
        let value = record.value.as_deref().unwrap_or("null");
        format!("{} {key}={value}", record.offset)
    };
    records.iter().map(summary).collect()
}

fn sorted(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.collect();
    lines.sort();
    lines
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
