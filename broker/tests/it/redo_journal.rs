//! A real broker that crashes while acknowledged records are only in its redo journal, and the programs that read its files
//! afterwards.

use std::fs;
use std::path::{Path, PathBuf};

use corelog::{Client, Durability, Record};
use corelog_broker::config::Config;
use corelog_broker::{Broker, Inspection, Recovery, Survivors, export};

use crate::support::{PATIENCE, builder, eventually, real_directory, small_config, with_shards};

const MARK: &[u8] = b"this record is only in the journal";

fn connect(broker: &Broker) -> Client {
    builder(&[broker.address()], Durability::QuorumDurable).connect().expect("a client")
}

/// The contents of all files below a folder.
fn contents(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths
        .flat_map(|path| {
            fs::read(&path).map_or_else(|_| contents(&path), |bytes| vec![(path.clone(), bytes)])
        })
        .collect();
    files.sort();
    files
}

fn has_mark(folder: &Path) -> bool {
    contents(folder).iter().any(|(_, bytes)| bytes.windows(MARK.len()).any(|window| window == MARK))
}

/// Crashes a broker with two shards right after it has acknowledged [`MARK`] in each of two partitions.
fn crash(data: &Path) -> Config {
    let mut config = with_shards(small_config(data), 2);
    (config.log.lanes_per_shard, config.log.segment_bytes) = (1, 1 << 20);
    config.network.frame_bytes_max = 256 << 10;

    // The write-back may come before the crash, or the journal may not be ready yet.
    eventually(PATIENCE, || {
        _ = fs::remove_dir_all(data);
        let broker = Broker::start(config.clone()).expect("started");
        let client = connect(&broker);
        client.admin().create_topic("t", 2).expect("created");
        let producer = client.producer();
        for value in [&b"warm-up"[..]; 100].into_iter().chain([MARK]) {
            for partition in 0..2 {
                producer
                    .send(&Record::to("t").partition(partition).value(value))
                    .unwrap()
                    .wait()
                    .unwrap();
            }
        }
        broker.abort();
        if has_mark(&data.join("lanes")) { Err("the record is in a segment") } else { Ok(()) }
    });
    config
}

fn marks_served(config: Config) -> usize {
    let broker = Broker::start(config).expect("started");
    let client = connect(&broker);
    let records = client.read_to_end("t").unwrap().map(Result::unwrap);
    let marks = records.filter(|record| record.value() == Some(MARK)).count();
    broker.stop();
    marks
}

#[test]
fn inspect_and_export_read_through_the_journal_and_change_nothing() {
    let Some(root) = real_directory() else { return };
    let data = [root.path().join("data")];
    crash(&data[0]);
    let before = contents(&data[0]);

    let report = Inspection::read(&data).unwrap().to_string();
    assert!(
        report.contains("redo journals from a crash") && report.ends_with(" 0 with damage."),
        "{report}"
    );
    let mut marks = 0;
    let problems = export(&data, "t", |exported| {
        marks += usize::from(exported.record.value == Some(MARK));
        Ok(())
    });
    assert_eq!((marks, problems.unwrap()), (2, Vec::new()));
    assert!(contents(&data[0]) == before);

    fs::remove_dir_all(data[0].join("redo")).unwrap();
    let report = Inspection::read(&data).unwrap().to_string();
    assert!(report.contains("lane 1 needs a redo journal that is missing"), "{report}");
    assert_eq!(export(&data, "t", |_| Ok(())).unwrap().len(), 2);
}

#[test]
fn recover_keeps_the_records_in_the_journal() {
    let Some(root) = real_directory() else { return };
    let data = [root.path().join("data")];
    let config = crash(&data[0]);
    Recovery::prepare(Survivors::read(&data, false).unwrap(), Vec::new())
        .unwrap()
        .carry_out()
        .unwrap();
    assert_eq!(marks_served(config), 2);
}

#[test]
fn broker_with_fewer_shards_replays_all_journals_and_a_clean_stop_leaves_none() {
    let Some(root) = real_directory() else { return };
    let data = root.path().join("data");
    assert_eq!(marks_served(with_shards(crash(&data), 1)), 2);
    assert!(contents(&data.join("redo")).is_empty());
}

#[test]
fn broker_refuses_to_start_until_a_segment_that_its_journal_needs_is_back() {
    let Some(root) = real_directory() else { return };
    let (data, aside) = (root.path().join("data"), root.path().join("aside"));
    let config = crash(&data);
    fs::rename(data.join("lanes/1"), &aside).unwrap();
    let Err(error) = Broker::start(config.clone()) else { panic!("started") };
    assert!(error.to_string().contains(".seg is missing"), "{error}");

    fs::rename(aside, data.join("lanes/1")).unwrap();
    assert_eq!(marks_served(config), 2);
}

#[test]
fn removing_the_journals_of_a_running_broker_loses_no_records() {
    let Some(root) = real_directory() else { return };
    let data = root.path().join("data");
    let config = crash(&data);
    let broker = Broker::start(config.clone()).expect("started");
    let client = connect(&broker);
    let producer = client.producer();
    let mut marks = 2;
    let mut produce_until = |counter: &str, is_reached: fn(u64) -> bool| {
        eventually(PATIENCE, || {
            producer.send(&Record::to("t").value(MARK)).unwrap().wait().unwrap();
            marks += 1;
            let status = client.admin().status("").unwrap();
            let index = status.names.iter().position(|name| name == counter).unwrap();
            let total = status.shards.iter().map(|shard| shard.values[index]).sum();
            if is_reached(total) { Ok(()) } else { Err(format!("{counter} is {total}")) }
        });
    };

    produce_until("log_fragments", |count| count > 0);
    fs::remove_dir_all(data.join("redo")).unwrap();
    produce_until("journals_ready", |count| count == 0);
    producer.send(&Record::to("t").value(MARK)).unwrap().wait().unwrap();
    broker.stop();
    assert_eq!(marks_served(config), marks + 1);
}
