//! `corelogd recover` and restored directories, where an operator's mistake could destroy the last copy.

mod copies;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use corelog::cluster::plan_replicas;
use corelog::{Client, Durability};
use corelog_broker::config::Config;
use corelog_broker::{Broker, LocalCluster, Recovery, StartError, Survivors};

use crate::support::{PATIENCE, builder, eventually, real_directory, send_numbered, small_config};

/// Runs `work` on a broker, and stops it.
fn run<T>(config: &Config, work: impl FnOnce(&Client) -> T) -> T {
    let broker = Broker::start(config.clone()).expect("started");
    let result = work(&builder(&[broker.address()], Durability::QuorumDurable).connect().unwrap());
    broker.stop();
    result
}

fn fill(client: &Client, topic: &str) {
    client.admin().create_topic(topic, 2).expect("created");
    send_numbered(&client.producer(), topic, &mut 0, 20);
}

fn count(client: &Client, topic: &str) -> usize {
    client.read_to_end(topic).unwrap().map(Result::unwrap).count()
}

pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-rT", "--sparse=always"]).args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

fn prepare(paths: &[PathBuf], accepts_lost_files: bool) -> Result<Recovery, StartError> {
    Recovery::prepare(Survivors::read(paths, accepts_lost_files)?, Vec::new())
}

#[test]
fn recovery_needs_all_directories_and_one_that_it_gave_up_never_returns() {
    let Some(root) = real_directory() else { return };
    let data: Vec<PathBuf> = ["0", "1"].map(|name| root.path().join(name)).into();
    let config = Config { data: data.clone(), ..small_config(root.path()) };
    run(&config, |client| fill(client, "orders"));

    let forgotten = prepare(&data[..1], false).expect_err("refused");
    assert!(matches!(forgotten, StartError::DiskNotNamed { broker: 1, disk: 1 }), "{forgotten}");
    prepare(&data[..1], true).unwrap().carry_out().unwrap();
    let Err(returned) = Broker::start(config.clone()) else { panic!("its lanes would be deleted") };
    assert!(matches!(returned, StartError::ForeignDirectory { .. }), "{returned}");
    let kept = run(&Config { data: data[..1].into(), ..config }, |client| count(client, "orders"));
    assert!((1..20).contains(&kept), "{kept}");
}

#[test]
fn recovered_broker_is_intact_and_can_be_recovered_again() {
    let Some(root) = real_directory() else { return };
    let config = small_config(root.path());
    for topic in ["first", "second"] {
        run(&config, |client| fill(client, topic));
        let recovery = eventually(PATIENCE, || prepare(&config.data, false));
        assert!(recovery.to_string().contains("no file is damaged"), "{recovery}");
        recovery.carry_out().unwrap();
    }
    assert_eq!(run(&config, |client| count(client, "first") + count(client, "second")), 40);
}

#[test]
fn new_topic_gets_no_records_of_one_that_the_recovered_metadata_lacks() {
    let Some(root) = real_directory() else { return };
    let (data, backup) = (root.path().join("data"), root.path().join("backup"));
    let config = small_config(&data);
    run(&config, |client| fill(client, "orders"));
    copy(&data, &backup);
    run(&config, |client| fill(client, "secret"));
    fs::remove_dir_all(data.join("lanes/0")).unwrap();
    for metadata in ["lanes/0", "manifests/0.manifest"] {
        copy(&backup.join(metadata), &data.join(metadata));
    }

    let recovery = prepare(&[data], false).unwrap();
    assert!(recovery.to_string().contains("count as deleted"), "{recovery}");
    recovery.carry_out().unwrap();
    run(&config, |client| {
        client.admin().create_topic("public", 2).unwrap();
        assert_eq!((count(client, "orders"), count(client, "public")), (20, 0));
    });
}

#[test]
fn recovery_keeps_the_files_of_replicas_that_had_just_left() {
    let Some(root) = real_directory() else { return };
    let mut cluster = LocalCluster::start(root.path(), 3, &small_config(root.path())).unwrap();
    let client = builder(&cluster.addresses(), Durability::QuorumDurable).connect().unwrap();
    eventually(PATIENCE, || client.admin().create_topic("orders", 6));

    // A replica outside the quorum may lag when it leaves. Without broker 3, the survivor is in every quorum.
    cluster.kill(2);
    send_numbered(&client.producer(), "orders", &mut 0, 60);
    cluster.restart(2).unwrap();
    eventually(PATIENCE, || {
        client.admin().carry_out_plan(|status| plan_replicas(status, 1), PATIENCE, |_| {})
    });
    (0..3).for_each(|at| cluster.kill(at));

    let survivor = root.path().join("1");
    let recovery = prepare(std::slice::from_ref(&survivor), false).unwrap();
    let report = recovery.to_string();
    assert!(report.contains("had been removed") && !report.contains("starts empty"), "{report}");
    recovery.carry_out().unwrap();
    assert_eq!(run(&small_config(&survivor), |client| count(client, "orders")), 60);
}
