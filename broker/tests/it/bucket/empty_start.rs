//! Brokers whose settings name a bucket, and which have lost all their disks.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use corelog::bucket::{BucketOperate, BucketState};
use corelog::{Client, Durability};
use corelog_broker::Broker;
use corelog_testhost::TestProcess;

use super::{await_status, checkpoint, connect, url_in, values};
use crate::support::{
    PATIENCE, builder, eventually, real_directory, reserve_address, send_numbered, small_config,
};

const OLD_ID: &str = "0000000000000000000000000000000a";
const NEW_ID: &str = "0000000000000000000000000000000b";

/// Three hosts with fixed addresses, as in a StatefulSet.
struct Hosts<'a> {
    root: &'a Path,
    addresses: [SocketAddr; 3],
}

impl Hosts<'_> {
    /// Starts a broker with an empty disk.
    fn rebuild(&self, number: usize, cluster_id: &str, restores: bool) -> TestProcess {
        _ = fs::remove_dir_all(self.root.join(number.to_string()));
        self.start(number, cluster_id, restores)
    }

    fn start(&self, number: usize, cluster_id: &str, restores: bool) -> TestProcess {
        let data = self.root.join(number.to_string());
        let brokers = (1..).zip(self.addresses).map(|(number, at)| format!("{number}@{at}"));

        let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
        command.arg("--data").arg(data).args(["--kafka-listen", "off"]).envs([
            ("CORELOG_LISTEN", self.addresses[number - 1].to_string()),
            ("CORELOG_ADMIN_LISTEN", "off".into()),
            ("CORELOG_SHARDS", "1".into()),
            ("CORELOG_FREE_BYTES_MIN", "0".into()),
            ("CORELOG_LOG_SEGMENT_BYTES", "1MiB".into()),
            ("CORELOG_CLUSTER_ID", cluster_id.into()),
            ("CORELOG_CLUSTER_BROKER", number.to_string()),
            ("CORELOG_CLUSTER_BROKERS", brokers.collect::<Vec<_>>().join(",")),
            ("CORELOG_BUCKET_URL", url_in(self.root)),
            ("CORELOG_BUCKET_RESTORE", restores.to_string()),
        ]);
        let log = fs::File::create(self.root.join(format!("{number}.log"))).unwrap();
        TestProcess::start(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    fn rebuild_all(&self, cluster_id: &str, restores: bool) -> [TestProcess; 3] {
        [1, 2, 3].map(|number| self.rebuild(number, cluster_id, restores))
    }

    fn await_log(&self, number: usize, text: &str) {
        eventually(2 * PATIENCE, || {
            let log = fs::read_to_string(self.root.join(format!("{number}.log"))).unwrap();
            if log.contains(text) { Ok(()) } else { Err(log) }
        });
    }

    fn connect(&self) -> Client {
        eventually(PATIENCE, || builder(&self.addresses, Durability::QuorumDurable).connect())
    }
}

/// Waits for the bucket from the settings, and stores 20 records in it. Restore points are then a second apart.
fn back_up_orders(client: &Client, root: &Path) {
    await_status(client, |status| status.state == BucketState::Owner);
    let often = BucketOperate {
        point_interval_ms: Some(1_000),
        points_kept_ms: Some(600_000),
        ..BucketOperate::attach(&url_in(root))
    };
    client.admin().operate_bucket(often).unwrap();
    eventually(PATIENCE, || client.admin().create_topic_if_missing("orders", 2));
    send_numbered(&client.producer(), "orders", &mut 0, 20);
    checkpoint(client);
}

#[test]
fn empty_cluster_waits_beside_its_backup_and_restores_once_when_told_to() {
    let Some(root) = real_directory() else { return };
    let hosts = Hosts { root: root.path(), addresses: [(); 3].map(|()| reserve_address()) };
    let brokers = hosts.rebuild_all(OLD_ID, false);
    hosts.await_log(1, "mount it, or create it");
    fs::create_dir(hosts.root.join("bucket")).unwrap();
    back_up_orders(&hosts.connect(), hosts.root);
    drop(brokers);

    for (restores, reason) in [(false, "has restore points"), (true, "only once for each")] {
        let _brokers = hosts.rebuild_all(OLD_ID, restores);
        hosts.await_log(1, reason);
    }

    // The directories still have the id under which the brokers have waited.
    let [first, _second, _third] = [1, 2, 3].map(|number| hosts.start(number, NEW_ID, true));
    hosts.await_log(1, "restored the cluster");
    let client = hosts.connect();
    assert_eq!(values(&client, "orders").len(), 20);
    assert_eq!(checkpoint(&client).generation, 2);
    for number in [2, 3] {
        hosts.await_log(number, "corelogd listens on");
    }

    // The setting is still in place when one broker loses its disk, and when all do.
    drop(first);
    let first = hosts.rebuild(1, NEW_ID, true);
    hosts.await_log(1, "broker ready");
    drop((first, _second, _third));
    let _brokers = hosts.rebuild_all(NEW_ID, true);
    hosts.await_log(1, "only once for each");
    assert_eq!(fs::read_dir(hosts.root.join("bucket/claims")).unwrap().count(), 2);
}

#[test]
fn single_broker_refuses_to_start_empty_and_does_not_restore_beside_the_live_one() {
    let Some(root) = real_directory() else { return };
    let root = root.path();
    let config_of = |data: &str| {
        let mut config = small_config(&root.join(data));
        config.bucket.url = url_in(root);
        config
    };
    fs::create_dir(root.join("bucket")).unwrap();
    let live = Broker::start(config_of("live")).unwrap();
    let client = connect(&live);
    back_up_orders(&client, root);

    let refusal = Broker::start(config_of("new")).unwrap_err().to_string();
    assert!(refusal.contains("has restore points"), "{refusal}");

    let mut config = config_of("new");
    (config.bucket.restore, config.cluster.id) = (true, NEW_ID.into());
    // Neither an interrupted `corelogd restore` nor an attempt that has not claimed the bucket is resumed unchecked.
    fs::create_dir_all(root.join("new")).unwrap();
    fs::write(root.join("new/restore.unfinished"), "").unwrap();
    Broker::start(config.clone()).unwrap_err();
    fs::write(root.join("new/restore.unfinished"), NEW_ID).unwrap();
    let restoring = std::thread::spawn(|| Broker::start(config).unwrap());
    for _ in 0..10 {
        assert_eq!(checkpoint(&client).generation, 1);
    }
    assert!(!restoring.is_finished());

    live.stop();
    let restored = restoring.join().unwrap();
    assert_eq!(values(&connect(&restored), "orders").len(), 20);
}
