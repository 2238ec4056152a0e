//! Testing backups alongside their live cluster, and forming new clusters from several brokers.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use corelog::cluster::plan_replicas;
use corelog::{Client, Durability};
use corelog_broker::config::{Config, Listen};
use corelog_broker::{Broker, LocalCluster, StartError};

use super::{copy, count, prepare};
use crate::support::{
    PATIENCE, builder, eventually, produce_steadily, real_directory, reserve_address,
    send_numbered, small_config,
};

const TOPIC: &str = "orders";
const RECORDS: usize = 120;

fn settings(folder: &Path) -> Config {
    let mut settings = small_config(folder);
    // A broker on a busy machine may not respond for a while.
    settings.cluster.detect_ms = 3_000;
    settings.cluster.balance_leaders = false;
    settings.log.segment_bytes = 1 << 20;
    settings
}

fn client(addresses: &[SocketAddr]) -> Client {
    builder(addresses, Durability::QuorumDurable).connect().expect("a client")
}

/// Starts a cluster, and writes [`RECORDS`] records to all its lanes.
fn start_filled(folder: &Path, brokers: usize) -> LocalCluster {
    let cluster = LocalCluster::start(folder, brokers, &settings(folder)).expect("started");
    let client = client(&cluster.addresses());
    eventually(PATIENCE, || client.admin().create_topic(TOPIC, 2 * brokers as u32));
    send_numbered(&client.producer(), TOPIC, &mut 0, RECORDS as u64);
    wait_for_age(&cluster, 2);
    cluster
}

/// Waits until the cluster has registered this age for all its brokers. The age increases soon after each startup.
fn wait_for_age(cluster: &LocalCluster, age: u64) {
    for broker in cluster.brokers().iter().flatten() {
        eventually(PATIENCE, || match broker.counters().total("age_registered") {
            found if found >= age => Ok(()),
            found => Err(found),
        });
    }
}

fn refused_calls(cluster: &LocalCluster) -> u64 {
    let brokers = cluster.brokers().iter().flatten();
    brokers.map(|broker| broker.counters().total("peer_hellos_refused")).sum()
}

fn registered_addresses(client: &Client) -> Vec<String> {
    let status = eventually(PATIENCE, || client.admin().cluster());
    status.brokers.iter().map(|broker| broker.address.to_string()).collect()
}

/// The configurations of brokers 1, 2, … on these directories, with new addresses.
fn configs(directories: &[PathBuf], cluster_id: &str) -> Vec<Config> {
    let addresses = directories.iter().map(|_| reserve_address());
    let brokers: Vec<(u32, SocketAddr)> = (1..).zip(addresses).collect();

    let config = |(directory, &(number, address)): (&PathBuf, &(u32, SocketAddr))| {
        let mut config = settings(directory);
        config.listen = address;
        config.cluster.id = cluster_id.into();
        config.cluster.broker = number;
        config.cluster.brokers = brokers.iter().map(|(id, at)| format!("{id}@{at}")).collect();
        config
    };
    directories.iter().zip(&brokers).map(config).collect()
}

fn start_all(configs: &[Config]) -> (Vec<Broker>, Client) {
    let start = |config: &Config| Broker::start(config.clone()).expect("started");
    let brokers: Vec<Broker> = configs.iter().map(start).collect();
    let client = client(&brokers.iter().map(|broker| broker.address()).collect::<Vec<_>>());
    (brokers, client)
}

/// Copies the folders of three brokers from `backup` to `hosts`, and returns the copies.
fn restore(backup: &Path, hosts: &Path) -> Vec<PathBuf> {
    _ = fs::remove_dir_all(hosts);
    copy(backup, hosts);
    ["1", "2", "3"].map(|number| hosts.join(number)).into()
}

/// Runs `corelogd recover` as on separate hosts, and returns the new cluster's id.
fn recover_with_surveys(directories: &[PathBuf], folder: &Path) -> String {
    let recover = |directory: &Path, options: &[&str], files: &[PathBuf]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
        command.arg("recover").arg(directory).args(options).args(files);
        // Another test's child process may briefly hold a stopped broker's lock.
        eventually(PATIENCE, || match command.output().expect("it runs") {
            output if output.status.success() => Ok(String::from_utf8(output.stdout).unwrap()),
            output => Err(output),
        })
    };
    for directory in directories {
        recover(directory, &["--write-survey"], &[folder.to_owned()]);
    }

    let surveys: Vec<PathBuf> =
        fs::read_dir(folder).unwrap().map(|it| it.unwrap().path()).collect();
    let id_on = |directory: &PathBuf| {
        let advice = recover(directory, &["--yes", "--surveys"], &surveys);
        let (_, rest) = advice.split_once("id = \"").expect("the new id");
        rest[..32].to_owned()
    };
    // The first host repeats the command, as after an interruption.
    let ids: Vec<String> = directories.iter().chain(&directories[..1]).map(id_on).collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    ids[0].clone()
}

fn drill(live: &LocalCluster, backup: &Path, hosts: &Path) {
    // The operator first starts the copies as they are, and then declares that they have moved.
    let live_id = &live.config(0).cluster.id;
    let (mut moved, refused) = (Vec::new(), refused_calls(live));
    for config in configs(&restore(backup, hosts), live_id) {
        let error = Broker::start(config.clone()).expect_err("a copy");
        assert!(matches!(error, StartError::CopyOfMember { .. }), "{error}");
        moved.push(Broker::start(Config { is_moved: true, ..config }).expect("started"));
    }
    eventually(PATIENCE, || (refused_calls(live) > refused).then_some(()).ok_or("no call yet"));
    moved.into_iter().for_each(Broker::abort);

    let directories = restore(backup, hosts);
    let id = recover_with_surveys(&directories, &hosts.join("surveys"));
    assert_ne!(id, *live_id);
    let error = Broker::start(configs(&directories, live_id).remove(0)).expect_err("the old id");
    assert!(error.to_string().contains(&id), "{error}");

    let refused = refused_calls(live);
    let (brokers, client) = start_all(&configs(&directories, &id));
    assert_eq!(count(&client, TOPIC), RECORDS);
    client.admin().carry_out_plan(|status| plan_replicas(status, 3), PATIENCE, |_| {}).unwrap();
    send_numbered(&client.producer(), TOPIC, &mut 0, 10);
    assert_eq!(count(&client, TOPIC), RECORDS + 10);
    brokers.into_iter().for_each(Broker::abort);
    assert_eq!(refused_calls(live), refused, "the new cluster calls only its own brokers");
}

/// Stops the load even if a drill fails.
struct EndOfLoad<'a>(&'a AtomicBool);

impl Drop for EndOfLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// `CORELOG_TEST_DRILLS` repeats the drill.
#[test]
fn backup_is_restored_beside_its_live_cluster_whose_clients_see_no_error() {
    let Some(root) = real_directory() else { return };
    let drills = std::env::var("CORELOG_TEST_DRILLS").map_or(1, |count| count.parse().unwrap());
    let [folder, backup, hosts] = ["live", "backup", "hosts"].map(|name| root.path().join(name));
    let mut live = start_filled(&folder, 3);
    (0..3).for_each(|at| live.stop_one(at));
    copy(&folder, &backup);
    (0..3).for_each(|at| live.restart(at).expect("started"));
    wait_for_age(&live, 3);

    let client = client(&live.addresses());
    let addresses = registered_addresses(&client);
    let is_over = AtomicBool::new(false);
    let sent = std::thread::scope(|scope| {
        let load = scope.spawn(|| produce_steadily(&client, TOPIC, &is_over));
        let end = EndOfLoad(&is_over);
        (0..drills).for_each(|_| drill(&live, &backup, &hosts));
        drop(end);
        load.join().expect("every record was acknowledged")
    });

    assert_eq!(count(&client, TOPIC), RECORDS + sent as usize);
    assert_eq!(registered_addresses(&client), addresses);
    live.stop();
}

#[test]
fn fresh_copy_is_refused_beside_its_running_original_and_may_move_once_that_has_stopped() {
    let Some(root) = real_directory() else { return };
    let (folder, fresh) = (root.path().join("live"), root.path().join("fresh"));
    let mut live = start_filled(&folder, 3);
    let client = client(&live.addresses());
    let addresses = registered_addresses(&client);

    let port = reserve_address();
    let mut config = Config { data: vec![fresh.clone()], listen: port, ..live.config(1).clone() };
    config.cluster.advertise = port.to_string();
    config.kafka.listen = Listen::Off;
    copy(&folder.join("2"), &fresh);
    let error = Broker::start(Config { is_moved: false, ..config.clone() }).expect_err("a copy");
    assert!(matches!(error, StartError::CopyOfMember { broker: 2, .. }), "{error}");

    let refused = refused_calls(&live);
    let rival = Broker::start(Config { is_moved: true, ..config.clone() }).expect("started");
    eventually(PATIENCE, || (refused_calls(&live) >= refused + 4).then_some(()).ok_or("too few"));
    send_numbered(&client.producer(), TOPIC, &mut 0, 20);
    assert_eq!(registered_addresses(&client), addresses);
    rival.abort();

    live.stop_one(1);
    fs::remove_dir_all(&fresh).unwrap();
    copy(&folder.join("2"), &fresh);
    let moved = Broker::start(Config { is_moved: true, ..config }).expect("started");
    let has_moved = || registered_addresses(&client)[1] == port.to_string();
    eventually(PATIENCE, || has_moved().then_some(()).ok_or("the old address"));
    assert_eq!(count(&client, TOPIC), RECORDS + 20);
    moved.stop();
    live.stop();
}

#[test]
fn two_survivors_of_four_brokers_have_all_lanes_together() {
    let Some(root) = real_directory() else { return };
    let mut cluster = start_filled(root.path(), 4);
    // With broker 1 down, each quorum has one of the survivors 2 and 4.
    let client = client(&cluster.addresses());
    cluster.kill(0);
    send_numbered(&client.producer(), TOPIC, &mut 0, 60);
    drop(client);
    cluster.kill(2);
    cluster.stop();

    let survivors = ["2", "4"].map(|number| root.path().join(number));
    let alone = eventually(PATIENCE, || prepare(&survivors[..1], false)).to_string();
    assert!(alone.contains("starts empty"), "{alone}");
    let recovery = eventually(PATIENCE, || prepare(&survivors, false));
    assert!(recovery.to_string().contains("No lane is missing"), "{recovery}");
    let id = recovery.cluster_id();
    recovery.carry_out().unwrap();
    eventually(PATIENCE, || match prepare(&survivors[..1], false) {
        Err(error) if error.to_string().contains("has begun with 2 brokers") => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let (brokers, client) = start_all(&configs(&survivors, &id));
    assert_eq!(count(&client, TOPIC), RECORDS + 60);
    client.admin().create_topic("later", 4).expect("the metadata has a quorum");
    for broker in brokers {
        broker.stop();
    }
}
