//! Opens the data directories of each release: three secured brokers with every kind of state, killed while they ran.
//!
//! `CORELOG_RELEASE=write cargo test -p corelog-broker releases` adds the archive for the current version. An archive
//! is never changed or removed. It contains no key, so the test creates a new one, as it would after losing a key.
//!
//! Two archives contain data from release 0.2.0 that 0.4.0 has since run on: one before `cluster upgrade`, and one
//! after it. The second still has old segments, checkpoints, journals and commands. It was killed while broker 1 had a
//! sealed metadata segment, with a footer of version 3.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use corelog::access::{AccessEdit, BuiltInRole, Membership, Principal};
use corelog::cluster::{Operation, plan_balance};
use corelog::group::GroupConfig;
use corelog::queue::QueueConfig;
use corelog::{Client, Login, Offset, Position, Record, TopicSettings};
use corelog_broker::LocalCluster;

use crate::support::{PATIENCE, eventually, real_directory, small_config};

const USER: &str = "keeper";
const PASSWORD: &str = "the password of a test";
/// The year 2100, in ms since the Unix epoch.
const FAR_FUTURE_MS: i64 = 4_102_444_800_000;

fn archives() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/releases")
}

fn start(folder: &Path) -> LocalCluster {
    let mut config = small_config(folder);
    config.log.lanes_per_shard = 1;
    LocalCluster::start_secure(folder, 3, &config).unwrap()
}

fn connect(cluster: &LocalCluster, login: Option<Login>) -> Client {
    let admin = cluster.admin_profile().unwrap();
    let profile = admin.clone().login(login.or(admin.login));
    let client = Client::builder().profile(&profile).connect().unwrap();
    eventually(PATIENCE, || client.admin().list_topics());
    client
}

fn values(client: &Client, topic: &str) -> Vec<String> {
    let text =
        |value: Option<&[u8]>| String::from_utf8_lossy(value.unwrap_or(b"null")).into_owned();
    client.read_to_end(topic).unwrap().map(|record| text(record.unwrap().value())).collect()
}

fn write_state(client: &Client) {
    let (admin, producer) = (client.admin().timeout(PATIENCE), client.producer());
    let send = |record: Record<'_>| _ = producer.send(&record).unwrap().wait().unwrap();
    let membership =
        Membership { role: BuiltInRole::Admin.principal(), member: Principal::user(USER).unwrap() };
    admin.create_user(USER, PASSWORD, &[AccessEdit::AddMember(membership)]).unwrap();
    admin.operate(&Operation::SetCopyRate { bytes_per_second: 7 << 20 }).unwrap();

    admin.create_topic("deleted", 3).unwrap();
    send(Record::to("deleted").value("gone"));
    admin.delete_and_purge_topic("deleted").unwrap();
    admin.create_topic_with("orders", TopicSettings::unlimited(1)).unwrap();
    ["a", "b", "c", "d"].iter().for_each(|value| send(Record::to("orders").value(value)));
    admin.delete_records("orders", 0, Offset(1)).unwrap();
    admin.create_topic_with("prices", TopicSettings::compacted(1)).unwrap();
    ["1", "2"].iter().for_each(|value| send(Record::to("prices").key("pear").value(value)));

    let mut member = client.join(GroupConfig::new("shop", ["orders"])).unwrap();
    member.recv_blocking(PATIENCE).unwrap().expect("b").done();
    member.close().wait().unwrap();

    admin.create_topic_with("jobs", TopicSettings::queue(1)).unwrap();
    let mut worker = client.queue(QueueConfig::named("jobs", "default")).unwrap();
    send(Record::to("jobs").value("delayed").not_before_ms(FAR_FUTURE_MS));
    ["accepted", "rejected", "waiting"]
        .iter()
        .for_each(|value| send(Record::to("jobs").value(value)));
    worker.recv_blocking(PATIENCE).unwrap().unwrap().accept().wait().unwrap();
    worker.recv_blocking(PATIENCE).unwrap().unwrap().reject("no").wait().unwrap();
    worker.close().wait().unwrap();
    eventually(PATIENCE, || match admin.offsets("jobs.dead", 0, Position::End) {
        Ok(_) if values(client, "jobs.dead").len() == 1 => Ok(()),
        other => Err(other.map(|bounds| bounds.committed_end)),
    });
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

/// Appends the files under a folder. Each is stored as a line with its size and path, followed by its bytes.
fn pack(root: &Path, folder: &Path, archive: &mut Vec<u8>) {
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            pack(root, &path, archive);
        } else if folder != root
            || !["key", "profile", "pem"]
                .iter()
                .any(|secret| path.extension() == Some(secret.as_ref()))
        {
            let bytes = fs::read(&path).unwrap();
            archive.extend(
                format!("{} {}\n", bytes.len(), path.strip_prefix(root).unwrap().display()).bytes(),
            );
            archive.extend(bytes);
        }
    }
}

fn unpack(file: &Path, root: &Path) {
    let unpacked = zstd::decode_all(fs::File::open(file).unwrap()).unwrap();
    let mut archive = &unpacked[..];
    while let Some(end) = archive.iter().position(|byte| *byte == b'\n') {
        let (size, path) = str::from_utf8(&archive[..end]).unwrap().split_once(' ').unwrap();
        let (bytes, rest) = archive[end + 1..].split_at(size.parse().unwrap());
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), bytes).unwrap();
        archive = rest;
    }
}

fn write_archive(folder: &Path, file: &Path) {
    // The segments from the first startup get footers, while those from the second do not.
    let cluster = start(folder);
    connect(&cluster, None).admin().create_topic("first", 3).unwrap();
    cluster.stop();
    let mut cluster = start(folder);
    write_state(&connect(&cluster, None));
    (0..3).for_each(|at| cluster.kill(at));
    let mut archive = Vec::new();
    pack(folder, folder, &mut archive);
    fs::write(file, zstd::encode_all(&archive[..], 15).unwrap()).unwrap();
}

#[test]
fn directories_of_every_release_open_with_all_their_state() {
    if std::env::var("CORELOG_RELEASE").is_ok_and(|it| it == "write") {
        let file = archives().join(concat!(env!("CARGO_PKG_VERSION"), ".zst"));
        assert!(!file.exists(), "a release's archive is never replaced");
        write_archive(real_directory().unwrap().path(), &file);
    }
    assert!(archives().join("0.4.0.zst").exists());
    let files = fs::read_dir(archives()).unwrap().map(|entry| entry.unwrap().path());
    for file in files {
        let Some(folder) = real_directory() else { return };
        unpack(&file, folder.path());
        let cluster = start(folder.path());
        check_state(&connect(&cluster, Some(Login::password(USER, PASSWORD))));
    }
}
