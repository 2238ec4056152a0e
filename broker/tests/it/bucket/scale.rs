//! The bucket at full size. `.ci/long bucket` runs these tests.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs};

use corelog::{Client, Durability, Record};
use corelog_broker::config::Config;
use corelog_broker::restore::{Mode, PointChoice, Restore};
use corelog_broker::{Broker, LocalCluster};

use super::{attach, attach_with, checkpoint, connect, files_below, kafka_values, url_in, values};
use crate::support::{PATIENCE, builder, eventually, real_directory};

const TOPICS: usize = 10_000;
const VALUE_BYTES: usize = 80_000;
/// Threads that create or read topics.
const THREADS: usize = 8;
const KILL_INTERVAL: Duration = Duration::from_secs(45);

fn config(directory: &Path) -> Config {
    let mut config = Config::embedded(directory);
    config.shards = 1;
    config.free_bytes_min = 256 << 20;
    config.log.segment_bytes = 16 << 20;
    config.log.lanes_per_shard_max = 1;
    config
}

/// Calls `visit` with the numbers of all topics.
fn each_topic(topics: usize, visit: impl Fn(usize) + Sync) {
    std::thread::scope(|scope| {
        for first in 0..THREADS {
            let visit = &visit;
            scope.spawn(move || (first..topics).step_by(THREADS).for_each(visit));
        }
    });
}

fn name(topic: usize) -> String {
    format!("topic-{topic}")
}

fn value(number: usize) -> String {
    format!("{number:09} ").repeat(VALUE_BYTES / 10)
}

fn create_topics(client: &Client, topics: usize) {
    each_topic(topics, |topic| {
        eventually(PATIENCE, || client.admin().create_topic_if_missing(&name(topic), 1));
    });
}

/// Sends the records with these numbers to the topics in turn.
fn send(client: &Client, topics: usize, numbers: Range<usize>) {
    let producer = client.producer();
    let send =
        |number| producer.send(&Record::to(&name(number % topics)).value(&value(number))).unwrap();
    numbers
        .map(send)
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|delivery| _ = delivery.wait().unwrap());
}

/// Stores 1 GiB, and returns the number of objects in the bucket and their bytes.
fn objects_for(topics: usize) -> Option<(usize, u64)> {
    let root = real_directory()?;
    let broker = Broker::start(config(&root.path().join("data"))).unwrap();
    let client = connect(&broker);
    create_topics(&client, topics);

    // Each upload adds a catalog and a root. Beside a producer, the number of uploads would depend on the speed of both.
    send(&client, topics, 0..(1 << 30) / VALUE_BYTES);
    attach(&client, &url_in(root.path()));

    // No point expires, so the bucket keeps every object that was written.
    checkpoint(&client);
    broker.stop();

    let objects = files_below(&root.path().join("bucket"));
    let bytes = objects.iter().map(|path| fs::metadata(path).unwrap().len()).sum();
    println!("{topics} topics: {} objects with {bytes} bytes", objects.len());
    Some((objects.len(), bytes))
}

#[test]
#[ignore = "writes 4 GiB"]
fn uploads_follow_the_bytes_and_not_the_topics() {
    let Some((objects_of_one, _)) = objects_for(1) else { return };
    let Some((objects, bytes)) = objects_for(TOPICS) else { return };

    assert!(10 * objects <= 11 * objects_of_one);
    assert!(10 * bytes <= 13 << 30);
}

#[test]
#[ignore = "needs small disks and a server"]
fn small_disks_keep_a_month_through_kills_and_their_own_loss() {
    let variable = |name| env::var(name).expect(name);
    let (url, root) =
        (variable("CORELOG_TEST_BUCKET"), PathBuf::from(variable("CORELOG_TEST_DISKS")));
    let count =
        variable("CORELOG_TEST_MEGABYTES").parse::<usize>().unwrap() * 1_000_000 / VALUE_BYTES;
    let began = Instant::now();
    let step = |text: &str| println!("{text}, after {} s", began.elapsed().as_secs());

    let mut cluster = LocalCluster::start(&root, 3, &config(&root)).unwrap();
    let client =
        builder(&cluster.addresses(), Durability::QuorumDurable).delivery_timeout(10 * PATIENCE);
    let client = client.connect().unwrap();
    create_topics(&client, TOPICS);
    // With the default of a day, only the lack of space evicts records.
    attach_with(&client, &url, None);
    step("attached");

    let (mut kills, mut killed_at) = (0, Instant::now());
    for first in (0..count).step_by(500) {
        let is_kill_due = killed_at.elapsed() > KILL_INTERVAL;
        std::thread::scope(|scope| {
            scope.spawn(|| send(&client, TOPICS, first..count.min(first + 500)));
            if is_kill_due {
                cluster.kill(kills % 3);
                cluster.restart(kills % 3).unwrap();
                (kills, killed_at) = (kills + 1, Instant::now());
            }
        });
    }
    step(&format!("sent {count} records through {kills} kills of brokers"));

    let verify = |client: &Client, kafka: &[_]| {
        each_topic(TOPICS, |topic| {
            let expected: Vec<String> = (topic..count).step_by(TOPICS).map(value).collect();
            assert!(values(client, &name(topic)) == expected, "{topic}");
            assert!(kafka_values(kafka, &name(topic)) == expected, "{topic}");
        });
    };
    // The script stops killing the server when this file appears.
    fs::write(root.join("sent"), "").unwrap();
    checkpoint(&client);
    verify(&client, &cluster.kafka_addresses());
    step("verified");

    (0..3).for_each(|at| cluster.kill(at));
    for disk in ["1", "2", "3"] {
        files_below(&root.join(disk)).iter().for_each(|file| fs::remove_file(file).unwrap());
    }
    let data = root.join("1/restored");
    let restore = Restore {
        url,
        directories: vec![data.clone()],
        point: PointChoice::Newest,
        topic: None,
        mode: Mode::Owner { takes_over: true },
        accepts_loss: false,
    };
    restore.run(|_| {}).unwrap();
    let broker = Broker::start(config(&data)).unwrap();
    step("restored");

    verify(&connect(&broker), broker.kafka_addresses());
    step("verified again");
}
