//! Files that are lost at rest or while a real broker runs. `scenarios/tests/it/shard/lost_files.rs` has the sweeps that
//! read all records back.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use corelog::{Client, Durability, Record};
use corelog_broker::config::Config;
use corelog_broker::{Broker, Inspection, LocalCluster};

use crate::support::{PATIENCE, builder, eventually, real_directory, send_numbered, small_config};

fn connect(broker: &Broker) -> Client {
    builder(&[broker.address()], Durability::QuorumDurable).connect().expect("a client")
}

fn one_lane(directory: &Path) -> Config {
    let mut config = small_config(directory);
    (config.log.lanes_per_shard, config.log.segment_bytes) = (1, 1 << 20);
    config.network.frame_bytes_max = 256 << 10;
    config
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-r", "--sparse=always"]).args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

/// Waits for a health problem with this text. Returns its condition.
fn await_finding(client: &Client, text: &str) -> String {
    eventually(PATIENCE, || {
        let health = client.admin().health().map_err(|error| error.to_string())?;
        let finding = health.findings.iter().find(|finding| finding.summary.contains(text));
        finding.map(|finding| finding.condition.to_string()).ok_or(format!("{health:?}"))
    })
}

#[test]
fn single_broker_names_a_lost_lane_and_goes_on_only_when_told() {
    let Some(directory) = real_directory() else { return };
    let config = one_lane(directory.path());
    let broker = Broker::start(config.clone()).expect("started");
    connect(&broker).admin().create_topic("t", 1).expect("created");
    send_numbered(&connect(&broker).producer(), "t", &mut 0, 100);
    broker.stop();
    fs::remove_dir_all(directory.path().join("lanes/1")).expect("removed");
    let send = |client: &Client| client.producer().send(&Record::to("t").value("x"))?.wait();

    let broker = Broker::start(config.clone()).expect("started");
    let client = builder(&[broker.address()], Durability::QuorumDurable)
        .delivery_timeout(Duration::from_secs(1));
    let client = client.connect().expect("a client");
    send(&client).expect_err("the lane is refused");
    let missing = directory.path().join("lanes/1/00000000000000000000.seg is missing");
    assert_eq!(await_finding(&client, &missing.display().to_string()), "data_lost");
    broker.stop();

    for accepts_lost_files in [true, false] {
        let broker =
            Broker::start(Config { accepts_lost_files, ..config.clone() }).expect("started");
        let offset = send(&connect(&broker)).expect("acknowledged").offset;
        assert!(offset.is_some_and(|offset| offset.0 >= 100), "{offset:?}");
        broker.stop();
    }
}

#[test]
fn running_broker_stops_acknowledging_when_a_file_is_gone() {
    std::thread::scope(|scope| {
        for lost in ["", "corelog.meta", "lanes/1"] {
            scope.spawn(move || {
                let Some(directory) = real_directory() else { return };
                let data = directory.path().join("data");
                let broker = Broker::start(one_lane(&data)).expect("started");
                let client = builder(&[broker.address()], Durability::QuorumDurable);
                let client =
                    client.delivery_timeout(Duration::from_secs(1)).connect().expect("a client");
                eventually(PATIENCE, || connect(&broker).admin().create_topic("t", 1));
                let lost = data.join(lost);
                fs::remove_file(&lost).or_else(|_| fs::remove_dir_all(&lost)).expect("removed");
                assert_eq!(await_finding(&client, "has failed"), "directory_failed");
                let sent = client.producer().send(&Record::to("t").value("x"));
                sent.and_then(|delivery| delivery.wait()).expect_err("refused");
            });
        }
    });
}

/// All files and folders below a folder.
fn below(folder: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(folder).into_iter().flatten().map(|entry| entry.expect("listed").path());
    entries.flat_map(|path| below(&path).into_iter().chain([path])).collect()
}

#[test]
fn inspect_finds_each_missing_emptied_outdated_or_foreign_file() {
    let Some(directory) = real_directory() else { return };
    let [data, other, backup, aside] =
        ["1", "2", "backup", "aside"].map(|name| directory.path().join(name));
    for life in 0..2 {
        let cluster =
            LocalCluster::start(directory.path(), 3, &one_lane(directory.path())).expect("started");
        let client =
            builder(&cluster.addresses(), Durability::QuorumDurable).connect().expect("a client");
        let topic = format!("t{life}");
        eventually(PATIENCE, || {
            client
                .admin()
                .create_topic(&topic, 3)
                .or_else(|_| client.admin().describe_topic(&topic))
        });
        send_numbered(&client.producer(), &topic, &mut 0, 100);
        // Broker 1 may be slower than the quorum.
        eventually(PATIENCE, || {
            let has_begun =
                |lane| data.join(format!("lanes/{lane}/{:020}.seg", 2 * life + 1)).exists();
            (1..=3).find(|lane| !has_begun(*lane)).map_or(Ok(()), Err)
        });
        cluster.stop();
        if life == 0 {
            copy(&data, &backup);
        }
    }
    let inspect = || Inspection::read(std::slice::from_ref(&data));
    let is_found = || !inspect().is_ok_and(|report| report.damaged_files() == 0);
    let report = inspect().expect("readable").to_string();
    assert!(!is_found(), "{report}");
    for path in below(&data) {
        let name = path.strip_prefix(&data).expect("below it");
        // A lane's newest segment is prepared and empty. So is the one left by an earlier process, until it is removed.
        let is_segment = name.extension().is_some_and(|kind| kind == "seg");
        let is_first = name.ends_with("00000000000000000000.seg");
        // The file that records the Kafka port holds no data, and is recreated. After a clean stop there is no journal.
        if name == Path::new("redo")
            || name.extension().is_some_and(|kind| kind == "new" || kind == "port")
            || is_segment && !is_first
            || name.starts_with("lanes/0") && is_segment
        {
            continue;
        }
        fs::rename(&path, &aside).expect("moved");
        let undo =
            || fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).expect("removed");
        assert!(is_found(), "{name:?} is removed");
        if aside.is_dir() { fs::create_dir(&path) } else { fs::write(&path, []) }.expect("made");
        assert!(is_found(), "{name:?} is empty");
        undo();
        if other.join(name).exists() {
            copy(&other.join(name), &path);
            assert!(is_found(), "{name:?} is another broker's");
            undo();
        }
        if ["lanes", "lanes/0", "votes"].iter().any(|folder| name == Path::new(folder)) {
            copy(&backup.join(name), &path);
            assert!(is_found(), "{name:?} is an old copy");
            undo();
        }
        fs::rename(&aside, &path).expect("moved back");
    }
}
