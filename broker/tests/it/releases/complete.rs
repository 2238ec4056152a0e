//! The archives with every kind of state that their release had: opened, upgraded, recovered and restored.
//!
//! The metadata names the bucket by a path below `/proc/self/cwd`, so that an archive works in any folder. The brokers
//! therefore run as child processes, each with its archive's folder as the working directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use corelog::bucket::{BucketAction, BucketIntegrity, BucketOperate, BucketState};
use corelog::cluster::Operation;
use corelog::{Client, Login, Profile};
use corelog_base::limits::CLUSTER_VERSION;
use corelog_data_directory::identity;
use corelog_testhost::TestProcess;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::state::{Release, State};
use super::{PASSWORD, USER, archive_path, unpack};
use crate::support::{PATIENCE, eventually};

const BUCKET_URL: &str = "file:///proc/self/cwd/bucket";
/// 35,000 years, the longest time that the settings accept.
const ENDLESS_MS: &str = "1125899906842624";

/// Declares a module with the tests of each release, and the list of all releases.
macro_rules! releases {
    ($($module:ident: $name:literal, $cluster_version:literal => $($test:ident),+;)+) => {
        const RELEASE_NAMES: &[&str] = &[$($name),+];

        $(mod $module {
            const RELEASE: super::Release =
                super::Release { name: $name, cluster_version: $cluster_version };

            $(#[test]
            fn $test() {
                super::$test(RELEASE);
            })+
        })+
    };
}

releases! {
    v0_2_0: "0.2.0", 1 => cluster_opens_and_upgrades_with_all_state, one_broker_recovers_all_state;
    v0_3_0: "0.3.0", 2 => cluster_opens_and_upgrades_with_all_state;
    v0_4_0: "0.4.0", 3 => cluster_opens_and_upgrades_with_all_state, bucket_restores_all_state;
    v0_5_0: "0.5.0", 4 => cluster_opens_and_upgrades_with_all_state, bucket_restores_all_state;
    v0_6_0: "0.6.0", 5 => cluster_opens_and_upgrades_with_all_state, bucket_restores_all_state;
}

#[test]
fn every_release_since_0_2_0_has_a_complete_archive() {
    assert_eq!(env!("CARGO_PKG_VERSION_MAJOR"), "0", "list the releases before 1.0.0 here");
    let minor: u32 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
    let earlier = (2..=minor).map(|minor| format!("0.{minor}.0"));

    for name in earlier.chain([env!("CARGO_PKG_VERSION").to_owned()]) {
        assert!(
            archive_path(&format!("{name}-complete")).exists(),
            "release {name} has no archive: run broker/testing/releases/write-archive"
        );
        assert!(RELEASE_NAMES.contains(&name.as_str()), "add release {name} to `releases!`");
    }
}

fn cluster_opens_and_upgrades_with_all_state(release: Release) {
    let Some(folder) = unpack_complete(release) else { return };
    let folder = folder.path();
    let mut state = State::load(release, &folder.join("records.json"));

    let brokers = Brokers::start_cluster(folder);
    let client = brokers.connect(USER);
    state.check(&client);
    brokers.check_second_user();
    // The brokers raise older data to version 5 by themselves, but never beyond it.
    assert_eq!(cluster_version(&client), release.cluster_version.max(5));
    for broker in ["1", "2", "3"] {
        let bytes = fs::read(folder.join(broker).join(identity::FILE)).unwrap();
        for copy in identity::COPIES {
            assert_eq!(bytes[copy as usize..][8..12], 7_u32.to_le_bytes(), "broker {broker}");
        }
    }
    state.append(&client, "before the upgrade");

    let upgrade = Operation::Upgrade { version: CLUSTER_VERSION };
    eventually(PATIENCE, || client.admin().carry_out(&upgrade, PATIENCE, |_, _| {}));
    drop(client);
    brokers.stop();

    let brokers = Brokers::start_cluster(folder);
    let client = brokers.connect(USER);
    state.check(&client);
    brokers.check_second_user();
    assert_eq!(cluster_version(&client), CLUSTER_VERSION);
    state.append(&client, "after the upgrade");
    if release.has_bucket() {
        check_bucket(&client);
    }
    state.use_up(&client);
}

fn one_broker_recovers_all_state(release: Release) {
    let Some(folder) = unpack_complete(release) else { return };
    let folder = folder.path();
    let mut state = State::load(release, &folder.join("records.json"));
    for lost in ["1", "3"] {
        fs::remove_dir_all(folder.join(lost)).unwrap();
    }

    run_corelogd(folder, &["recover", "2", "--yes"]);
    let broker = Brokers::start_standalone(folder, "2");
    let client = broker.connect(USER);
    state.check(&client);
    state.append(&client, "after the recovery");
    state.use_up(&client);
}

fn bucket_restores_all_state(release: Release) {
    let Some(folder) = unpack_complete(release) else { return };
    let folder = folder.path();
    let mut state = State::load(release, &folder.join("records-at-restore-point.json"));
    for lost in ["1", "2", "3"] {
        fs::remove_dir_all(folder.join(lost)).unwrap();
    }

    run_corelogd(folder, &["restore", BUCKET_URL, "--data", "restored", "--take-over"]);
    let broker = Brokers::start_standalone(folder, "restored");
    let client = broker.connect(USER);
    state.check(&client);
    state.append(&client, "after the restore");
    check_bucket(&client);
    state.use_up(&client);
}

fn unpack_complete(release: Release) -> Option<TempDir> {
    unpack(&format!("{}-complete", release.name))
}

fn cluster_version(client: &Client) -> u16 {
    eventually(PATIENCE, || client.admin().cluster()).cluster_version
}

/// Checks that the cluster continues the bucket of the old release, and that all objects in it are intact.
fn check_bucket(client: &Client) {
    let admin = client.admin();
    crate::bucket::checkpoint(client);
    let verify = BucketOperate::of(BucketAction::Verify);
    let version = eventually(PATIENCE, || admin.operate_bucket(verify.clone()));

    let status = eventually(PATIENCE, || match admin.bucket() {
        Ok(status) if status.verified_version >= version => Ok(status),
        other => Err(Box::new(other)),
    });
    assert_eq!(status.url, BUCKET_URL);
    assert_eq!(status.state, BucketState::Owner, "{status:?}");
    assert_eq!(status.integrity, BucketIntegrity::Intact, "{status:?}");
}

fn corelogd(folder: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    command.current_dir(folder).stdin(Stdio::null());
    command
}

fn run_corelogd(folder: &Path, arguments: &[&str]) {
    let output = corelogd(folder).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A `corelogd` process, which is killed when dropped. Its log is printed if the test fails.
struct Brokers {
    process: TestProcess,
    address: String,
    folder: PathBuf,
}

impl Brokers {
    const LOG_FILE: &str = "corelogd.log";

    fn start_cluster(folder: &Path) -> Self {
        let options = ["--local-cluster", "3", "--secure", "--data", "."];
        Self::start(folder, corelogd(folder).args(options))
    }

    fn start_standalone(folder: &Path, data: &str) -> Self {
        // Only the key and the profile are used, not the address.
        run_corelogd(folder, &["init", "127.0.0.1"]);
        let key = "cluster/cluster.key";
        Self::start(
            folder,
            corelogd(folder).args(["--data", data]).env("CORELOG_SECURITY_KEY", key),
        )
    }

    fn start(folder: &Path, command: &mut Command) -> Self {
        command.args(["--listen", "127.0.0.1:0", "--kafka-listen", "off"]).envs([
            ("CORELOG_SHARDS", "1"),
            ("CORELOG_FREE_BYTES_MIN", "0"),
            ("CORELOG_ADMIN_LISTEN", "off"),
            ("CORELOG_LOG_SEGMENT_BYTES", "1048576"),
            ("CORELOG_LOG_LANES_PER_SHARD", "1"),
            ("CORELOG_LOG_LANES_PER_SHARD_MAX", "1"),
            // The groups and the transactional id have been idle for as long as the archive is old.
            ("CORELOG_GROUPS_OFFSETS_RETENTION_MS", ENDLESS_MS),
            ("CORELOG_GROUPS_TRANSACTIONAL_ID_RETENTION_MS", ENDLESS_MS),
        ]);
        let log = File::options().create(true).append(true).open(folder.join(Self::LOG_FILE));
        let process = TestProcess::start(command.stdout(Stdio::piped()).stderr(log.unwrap()));
        let mut brokers = Self { process, address: String::new(), folder: folder.to_owned() };

        let line = brokers.process.first_line();
        let address = line.split_whitespace().find(|word| word.starts_with("127.0.0.1:"));
        brokers.address = address.expect("corelogd starts").trim_end_matches('.').to_owned();
        brokers
    }

    /// Logs in with the password that the old release has stored.
    fn connect(&self, user: &str) -> Client {
        let tls = Profile::load(&self.folder.join("admin.profile")).unwrap().tls;
        let profile = Profile::default()
            .addresses(vec![self.address.clone()])
            .tls(tls)
            .login(Some(Login::password(user, PASSWORD)));

        let client = Client::builder().profile(&profile).connect().unwrap();
        eventually(PATIENCE, || client.admin().list_topics());
        client
    }

    /// Checks that the rules of a user who is not an admin are enforced.
    fn check_second_user(&self) {
        let client = self.connect("shop");
        eventually(PATIENCE, || client.admin().describe_topic("prices"));
        assert!(client.admin().describe_topic("events").is_err());
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.join(Self::LOG_FILE));
            eprintln!("{}", log.unwrap_or_default());
        }
    }
}
