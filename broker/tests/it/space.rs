//! Tests on real files that disk space is reclaimed: retention, compaction, deleted records, and clocks that were
//! wrong.
//!
//! The tests mostly wait for records to age, so each runs with one broker and with three at the same time. Full disks
//! need their own file system: see `broker/testing/system/tests/it/faults/full_disk.rs`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use corelog::{
    Admin, Builder, Client, Compression, ConsumedRecord, Error, ErrorCode, Offset, Position,
    Record, TopicSettings,
};
use corelog_broker::LocalCluster;

use crate::support::{PATIENCE, eventually, real_directory, small_config};

const SEGMENT_BYTES: u64 = 1 << 20;
const RETENTION_MS: u64 = 5_000;

/// Brokers that lead one lane each, and a client.
struct Site {
    client: Client,
    admin: Admin,
    cluster: LocalCluster,
    count: usize,
}

fn with_one_and_three_brokers(test: impl Fn(&mut Site) + Sync) {
    with_segments_of(SEGMENT_BYTES, test);
}

fn with_segments_of(segment_bytes: u64, test: impl Fn(&mut Site) + Sync) {
    let run = |count| {
        let Some(directory) = real_directory() else { return };
        let mut config = small_config(directory.path());
        (config.log.segment_bytes, config.log.lanes_per_shard) = (segment_bytes, 1);
        config.network.frame_bytes_max = SEGMENT_BYTES / 4;
        let cluster = LocalCluster::start_each(directory.path(), count, &config, |_, config| {
            if count == 1 {
                config.cluster = Default::default();
            }
        });
        let cluster = cluster.expect("started");
        let client = builder(&cluster).connect().expect("a client");
        test(&mut Site { admin: client.admin(), client, cluster, count });
    };
    std::thread::scope(|scope| {
        for count in [1, 3] {
            let thread = std::thread::Builder::new().name(format!("{count} brokers"));
            thread.spawn_scoped(scope, move || run(count)).expect("a thread");
        }
    });
}

fn builder(cluster: &LocalCluster) -> Builder {
    crate::support::builder(&cluster.addresses(), corelog::Durability::QuorumDurable)
}

fn expiring(retention_ms: u64) -> TopicSettings {
    TopicSettings { retention_ms: Some(retention_ms), ..TopicSettings::new(1) }
}

fn send<'a>(client: &Client, records: impl IntoIterator<Item = Record<'a>>) {
    let producer = client.producer();
    let sent: Vec<_> =
        records.into_iter().map(|record| producer.send(&record).expect("queued")).collect();
    for delivery in sent {
        delivery.wait().expect("stored");
    }
}

/// Waits until the observed value is the expected one.
#[track_caller]
fn becomes<T: PartialEq + std::fmt::Debug>(expected: T, observe: impl Fn() -> T) {
    eventually(PATIENCE, || Some(observe()).filter(|seen| *seen != expected).map_or(Ok(()), Err));
}

fn wall_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64
}

fn files(folder: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path())
}

impl Site {
    /// Creates a topic with a partition in each lane, so partition 0 of every topic is in the same lane.
    fn create(&self, topic: &str, settings: TopicSettings) {
        let settings = TopicSettings { partitions: self.count as u32, ..settings };
        let info = eventually(PATIENCE, || {
            self.admin
                .create_topic_with(topic, settings)
                .or_else(|_| self.admin.describe_topic(topic))
        });
        assert_eq!(info.places[0].lane.0, 1);
    }

    fn send(&self, topic: &str, count: usize, value: &[u8]) {
        send(&self.client, vec![Record::to(topic).partition(0).value(value); count]);
    }

    fn offset(&self, topic: &str, at: Position) -> u64 {
        self.admin.offsets(topic, 0, at).expect("offsets").found.0
    }

    fn read(&self, topic: &str) -> Vec<ConsumedRecord> {
        let (mut next, end) =
            (self.offset(topic, Position::Beginning), self.offset(topic, Position::End));
        let mut consumer = self.client.consumer();
        consumer.assign(topic, 0, Position::Beginning);
        let mut records = Vec::new();
        while next < end {
            let batch = consumer.poll(PATIENCE).expect("readable").expect("a batch before the end");
            next = batch.end_offset.0;
            records.extend(batch);
        }
        records
    }

    fn data(&self, at: usize) -> &Path {
        &self.cluster.config(at).data[0]
    }

    /// Size of the shared lane's segments on each broker. Up to two spare files wait two minutes for reuse, and do not count.
    fn lane_bytes(&self) -> Vec<u64> {
        let is_segment = |file: &PathBuf| file.extension().is_some_and(|it| it == "seg");
        let size = |file: PathBuf| file.metadata().map_or(0, |facts| facts.len());
        (0..self.count)
            .map(|at| files(&self.data(at).join("lanes/1")).filter(is_segment).map(size).sum())
            .collect()
    }

    /// Waits until the lane is within I16 on every broker, without the allowance for recent writes.
    #[track_caller]
    fn shrinks_to(&self, live_bytes: u64) {
        let segment_bytes = self.cluster.config(0).log.segment_bytes;
        let is_above = |bytes: &u64| *bytes > 2 * live_bytes + 4 * segment_bytes;
        becomes(None, || self.lane_bytes().into_iter().find(is_above));
    }

    fn pause_cleaners(&self, is_paused: bool) {
        for address in self.cluster.addresses() {
            let client = Client::builder().address(address).connect().expect("a client");
            assert_eq!(
                client.admin().pause_cleaner(is_paused).expect("switched").is_cleaner_paused,
                is_paused
            );
        }
    }

    fn crash_and_restart(&mut self) {
        (0..self.count).for_each(|at| self.cluster.kill(at));
        (0..self.count).for_each(|at| self.cluster.restart(at).expect("started"));
    }

    /// Exit code and output of `corelogd inspect` for the first broker.
    fn inspect(&self) -> (Option<i32>, String) {
        let output =
            Command::new(env!("CARGO_BIN_EXE_corelogd")).arg("inspect").arg(self.data(0)).output();
        let output = output.expect("it runs");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[test]
fn expired_and_deleted_records_free_their_space_beside_records_that_stay() {
    with_one_and_three_brokers(|site| {
        site.create("orders", TopicSettings::unlimited(1));
        site.create("clicks", expiring(RETENTION_MS));
        site.create("deleted", TopicSettings::unlimited(1));
        site.create("trimmed", TopicSettings::unlimited(1));
        site.pause_cleaners(true);
        for _ in 0..40 {
            site.send("orders", 1, b"colour=blue");
            for topic in ["clicks", "deleted", "trimmed"] {
                site.send(topic, 10, &[7; 15_000]);
            }
        }
        site.admin.delete_and_purge_topic("deleted").expect("deleted");
        let beyond = site.admin.delete_records("trimmed", 0, Offset(401));
        assert!(
            matches!(beyond, Err(Error::Refused(it)) if it.code == ErrorCode::OffsetOutOfRange)
        );
        for before in [399, 5] {
            assert_eq!(
                eventually(PATIENCE, || site.admin.delete_records("trimmed", 0, Offset(before))),
                Offset(399)
            );
        }
        // Nothing more is written, and the newest records are in the active segment.
        becomes(400, || site.offset("clicks", Position::Beginning));
        assert!(site.lane_bytes().iter().all(|bytes| *bytes > 15_000_000), "the cleaner is paused");
        site.pause_cleaners(false);
        site.shrinks_to(200_000);
        site.crash_and_restart();
        assert_eq!(["orders", "clicks", "trimmed"].map(|topic| site.read(topic).len()), [40, 0, 1]);

        (0..site.count).for_each(|at| site.cluster.stop_one(at));
        let (code, report) = site.inspect();
        let orders = report.lines().find(|line| line.ends_with(" orders"));
        assert_eq!(
            (code, orders.and_then(|row| row.split_whitespace().next())),
            (Some(0), Some("40")),
            "{report}"
        );
        for file in files(&site.data(0).join("lanes/1")) {
            let mut bytes = std::fs::read(&file).expect("readable");
            if let Some(at) = bytes.windows(11).position(|window| window == b"colour=blue") {
                bytes[at] ^= 1;
                std::fs::write(file, bytes).expect("written");
            }
        }
        let (code, report) = site.inspect();
        assert!(code == Some(1) && report.contains("damaged"), "{report}");
    });
}

#[test]
fn times_and_retention_heal_after_the_leaders_clock_ran_ahead() {
    const DAY: Duration = Duration::from_secs(86_400);
    with_one_and_three_brokers(|site| {
        site.create("few", expiring(RETENTION_MS));
        site.create("kept", TopicSettings::unlimited(1));
        site.send("kept", 1, b"before");
        let set_clocks =
            |time| site.cluster.brokers().iter().flatten().for_each(|it| it.set_clock_ahead(time));
        set_clocks(DAY);
        site.send("kept", 1, b"tomorrow");
        site.send("few", 10, b"tomorrow");
        assert!(site.read("kept")[1].append_time_ms() > wall_ms() + 80_000_000);
        set_clocks(Duration::ZERO);
        if site.count > 1 {
            let leader = site.admin.describe_topic("kept").expect("described").places[0].broker;
            site.cluster.stop_one(leader.0.max(1) as usize - 1);
        }
        site.send("kept", 1, b"today");
        site.send("few", 10, b"today");
        becomes(20, || site.offset("few", Position::Beginning));
        let since = wall_ms() - 100;
        site.send("kept", 1, b"later");
        for _ in 0..2 {
            let times: Vec<_> =
                site.read("kept").iter().map(ConsumedRecord::append_time_ms).collect();
            assert!(times[2] < since && (since..=wall_ms()).contains(&times[3]), "{times:?}");
            assert_eq!(
                [times[0], since].map(|time| site.offset("kept", Position::AppendTime(time))),
                [0, 3]
            );
            site.crash_and_restart();
        }
    });
}

#[test]
fn compaction_keeps_the_latest_value_of_each_key_and_drops_tombstones_after_their_grace() {
    with_one_and_three_brokers(|site| {
        let mut settings = TopicSettings::compacted(1);
        settings.cleanup.lag_ms_max = Some(1_000);
        site.create("prices", settings);
        let to = Record::to("prices").partition(0);
        let (mut latest, mut offsets) = (BTreeMap::new(), 0..);
        let codecs = [
            Compression::Zstd,
            Compression::Lz4,
            Compression::Gzip,
            Compression::Snappy,
            Compression::None,
        ];
        for (round, codec) in codecs.into_iter().enumerate() {
            let client = builder(&site.cluster).compression(codec).connect().expect("a client");
            let value = vec![round as u8; 500];
            let keyless = client.producer().send(&to.value(&value)).expect("queued").wait();
            assert!(
                matches!(keyless, Err(Error::Refused(it)) if it.code == ErrorCode::KeyRequired)
            );
            // Each round overwrites some keys from earlier rounds. The last round deletes its keys.
            let keys: Vec<_> = (0..200u8).step_by(round + 1).map(|key| vec![key]).collect();
            let value = (codec != Compression::None).then_some(value);
            send(
                &client,
                keys.iter()
                    .map(|key| value.as_deref().map_or(to, |value| to.value(value)).key(key)),
            );
            latest.extend(
                keys.into_iter().zip(&mut offsets).map(|(key, at)| (key, (at, value.clone()))),
            );
        }
        let check = |site: &Site, latest: &BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>| {
            becomes(latest.len(), || site.read("prices").len());
            for record in site.read("prices") {
                let found = (record.offset().0, record.value().map(<[u8]>::to_vec));
                assert_eq!(latest.get(record.key().expect("a key")), Some(&found));
            }
        };
        check(site, &latest);
        let mut changes = corelog::TopicChanges::default();
        changes.cleanup.tombstone_ms = Some(1_000);
        eventually(PATIENCE, || site.admin.alter_topic("prices", changes));
        latest.retain(|_, (_, value)| value.is_some());
        check(site, &latest);
        site.crash_and_restart();
        check(site, &latest);
        assert_eq!(Some(site.offset("prices", Position::End)), offsets.next());
    });
}

/// `CORELOG_ROUNDS=100` turns this into a long run.
#[test]
fn thousand_topics_of_mixed_retentions_stay_within_the_bound_of_their_lane() {
    let rounds = std::env::var("CORELOG_ROUNDS").map_or(2, |text| text.parse().expect("a number"));
    // The producer table of smaller segments has no room for 1,001 partitions.
    with_segments_of(2 * SEGMENT_BYTES, |site| {
        let names: Vec<_> = (0..=1_000).map(|number| format!("t{number}")).collect();
        let stays = |number: usize| number.is_multiple_of(10);
        for (number, name) in names.iter().enumerate() {
            let settings = match number % 20 {
                0 => TopicSettings::unlimited(1),
                10 => expiring(number as u64 * 3_600_000),
                _ => expiring(RETENTION_MS + number as u64),
            };
            site.create(name, settings);
        }
        for round in 1..=rounds {
            let value = |number| &[7; 20_000][..if stays(number) { 1_000 } else { 20_000 }];
            send(
                &site.client,
                (0..).zip(&names).map(|(at, name)| Record::to(name).partition(0).value(value(at))),
            );
            site.shrinks_to(round * 101 * 1_200);
        }
        for (number, name) in names.iter().enumerate() {
            match stays(number) {
                true => assert_eq!(site.read(name).len() as u64, rounds),
                false => becomes(rounds, || site.offset(name, Position::Beginning)),
            }
        }
        // The list of 1,001 topics has two pages.
        becomes(101, || {
            site.admin
                .topic_space()
                .expect("sizes")
                .iter()
                .filter(|it| it.live >= rounds * 1_000)
                .count()
        });
    });
}
