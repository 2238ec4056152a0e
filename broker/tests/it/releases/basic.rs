//! The archives with topics, a group, a queue and a user, but without a bucket or transactions.

use std::time::Duration;

use corelog::cluster::plan_balance;
use corelog::group::GroupConfig;
use corelog::queue::QueueConfig;
use corelog::{Client, Login, Record};
use corelog_broker::LocalCluster;

use super::{PASSWORD, USER, unpack};
use crate::support::{PATIENCE, eventually, small_config};

fn open_and_check(archive: &str) {
    let Some(folder) = unpack(archive) else { return };
    let mut config = small_config(folder.path());
    config.log.lanes_per_shard = 1;
    let cluster = LocalCluster::start_secure(folder.path(), 3, &config).unwrap();

    let profile = cluster.admin_profile().unwrap().login(Some(Login::password(USER, PASSWORD)));
    let client = Client::builder().profile(&profile).connect().unwrap();
    eventually(PATIENCE, || client.admin().list_topics());
    check_state(&client);
}

fn values(client: &Client, topic: &str) -> Vec<String> {
    let text =
        |value: Option<&[u8]>| String::from_utf8_lossy(value.unwrap_or(b"null")).into_owned();
    client.read_to_end(topic).unwrap().map(|record| text(record.unwrap().value())).collect()
}

fn check_state(client: &Client) {
    let admin = client.admin().timeout(PATIENCE);
    assert!(admin.describe_topic("deleted").is_err());
    assert_eq!(admin.cluster().unwrap().copy_bytes_per_second, 7 << 20);
    client.producer().send(&Record::to("orders").value("e")).unwrap().wait().unwrap();
    assert_eq!(values(client, "orders"), ["b", "c", "d", "e"]);
    assert_eq!(values(client, "prices").last().unwrap(), "2");
    assert_eq!(values(client, "jobs.dead"), ["rejected"]);
    let mut member = client.join(GroupConfig::new("shop", ["orders"])).unwrap();
    assert_eq!(member.recv_blocking(PATIENCE).unwrap().unwrap().value(), Some(&b"c"[..]));
    let mut worker = client.queue(QueueConfig::named("jobs", "default")).unwrap();
    let job = worker.recv_blocking(PATIENCE).unwrap().unwrap();
    assert_eq!(job.value(), Some(&b"waiting"[..]));
    assert!(worker.recv_blocking(Duration::from_millis(200)).unwrap().is_none());
    admin.carry_out_plan(plan_balance, PATIENCE, |_| {}).unwrap();
}

/// Release 0.4.0 has run on data of 0.2.0.
#[test]
fn directories_of_0_4_0_open_before_cluster_upgrade() {
    open_and_check("0.4.0-before-cluster-upgrade");
}

/// The directories still have the segments, checkpoints, journals and commands of 0.2.0. Broker 1 has a sealed metadata
/// segment, with a footer of version 3.
#[test]
fn directories_of_0_4_0_open_after_cluster_upgrade() {
    open_and_check("0.4.0-after-cluster-upgrade");
}

#[test]
fn directories_of_0_4_0_open() {
    open_and_check("0.4.0");
}

#[test]
fn directories_of_0_5_0_open() {
    open_and_check("0.5.0");
}

#[test]
fn directories_of_0_6_0_open() {
    open_and_check("0.6.0");
}
