//! `corelogd` with a cluster key: `init`, `rotate-key`, reloads, and the cases in which it refuses to start.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use corelog::{Client, Login, Position, Profile, Record};
use corelog_broker::fatal::FatalReason;
use corelog_broker::keys::testing::TestAuthority;
use corelog_broker::{Broker, LocalCluster, init};

use super::running::Process;
use super::{corelogd, refusal, write_config};
use crate::support::{PATIENCE, eventually, real_directory, reserve_address, small_config};

const SMALL: [(&str, &str); 4] = [
    ("CORELOG_SHARDS", "1"),
    ("CORELOG_FREE_BYTES_MIN", "0"),
    ("CORELOG_ADMIN_LISTEN", "off"),
    ("CORELOG_KAFKA_LISTEN", "off"),
];

fn run_in(folder: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_corelogd"))
        .args(arguments)
        .current_dir(folder)
        .output()
        .unwrap()
}

fn succeed_in(folder: &Path, arguments: &[&str]) -> String {
    let output = run_in(folder, arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn client(profile: &Profile, address: &str) -> Client {
    Client::builder().address(address).profile(profile).connect().unwrap()
}

fn principal(profile: &Profile, address: &str) -> Result<String, corelog::Error> {
    Ok(client(profile, address).login()?.principal)
}

/// Starts the broker that `corelogd init` has set up in this folder.
fn start_initialized(folder: &Path) -> Process {
    start_initialized_in(folder, folder)
}

fn start_initialized_in(folder: &Path, working_directory: &Path) -> Process {
    let config = folder.join("cluster/corelogd.toml");
    Process::start(&config, |command| command.current_dir(working_directory).envs(SMALL))
}

#[test]
fn init_gives_each_broker_on_loopback_a_command_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let advice = succeed_in(folder.path(), &["init", "127.0.0.1", "127.0.0.2", "localhost:7421"]);
    let data = folder.path().canonicalize().unwrap().join("data").display().to_string();
    assert!(advice.contains(&format!("--listen 127.0.0.2:7420 --data {data}-2\n")), "{advice}");
    assert!(advice.contains(&format!("--listen 127.0.0.1:7421 --data {data}-3\n")), "{advice}");
}

#[test]
fn broker_from_init_finds_its_data_from_any_directory_and_never_starts_empty() {
    let Some(directory) = real_directory() else { return };
    let folder = directory.path();
    let address = reserve_address().to_string();
    succeed_in(folder, &["init", &address]);
    let profile = Profile::load(&folder.join("admin.profile")).unwrap();
    let marker = folder.join("cluster/corelogd.toml.founded");

    let broker = start_initialized(folder);
    eventually(PATIENCE, || {
        client(&profile, &address).admin().create_topic_if_missing("orders", 1)
    });
    eventually(PATIENCE, || fs::metadata(&marker));
    drop(broker);

    let broker = start_initialized_in(folder, &folder.join("cluster"));
    eventually(PATIENCE, || client(&profile, &address).admin().describe_topic("orders"));
    drop(broker);

    fs::remove_dir_all(folder.join("data")).unwrap();
    let output = corelogd(&folder.join("cluster/corelogd.toml")).envs(SMALL).output().unwrap();
    let sentence = refusal(&output, FatalReason::Directory);
    assert!(sentence.contains("corelogd.toml.founded shows that"), "{sentence}");

    fs::remove_file(marker).unwrap();
    let mut command = corelogd(&folder.join("cluster/corelogd.toml"));
    let output = command.envs(SMALL).env("CORELOG_CLUSTER_MARKER", "absent/founded").output();
    let sentence = refusal(&output.unwrap(), FatalReason::Directory);
    assert!(sentence.contains("set `cluster.marker` to a writable path"), "{sentence}");

    let _broker = start_initialized(folder);
    eventually(PATIENCE, || client(&profile, &address).admin().create_topic("orders", 1));
}

#[test]
fn empty_file_or_kafka_file_among_profiles_is_named_and_no_profile_changes() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    succeed_in(folder, &["init", "localhost"]);
    succeed_in(folder, &["rotate-key", "cluster/cluster.key"]);
    let before = fs::read(folder.join("admin.profile")).unwrap();
    let update =
        "rotate-key cluster/cluster.key --profiles-only --profile admin.profile --profile wrong";
    for (text, problem) in [("", "is empty"), ("bootstrap.servers=a:9092\n", "Kafka clients")] {
        fs::write(folder.join("wrong"), text).unwrap();
        let output = run_in(folder, &update.split(' ').collect::<Vec<_>>());
        let sentence = refusal(&output, FatalReason::Config);
        assert!(sentence.starts_with("wrong ") && sentence.contains(problem), "{sentence}");
        assert_eq!(fs::read(folder.join("admin.profile")).unwrap(), before);
    }
}

#[test]
fn init_writes_the_file_of_a_broker_that_has_run_without_one() {
    let folder = tempfile::tempdir().unwrap();
    let slip = run_in(folder.path(), &["init", "--config", "elsewhere/corelogd.toml"]);
    assert!(!slip.status.success());

    succeed_in(folder.path(), &["init", "--config", "corelogd.toml"]);
    let text = fs::read_to_string(folder.path().join("corelogd.toml")).unwrap();
    assert!(corelog_broker::config::Config::parse(&text).unwrap().has_key(), "{text}");
}

#[test]
fn init_gives_a_cluster_whose_key_rotates_without_a_restart() {
    let Some(directory) = real_directory() else { return };
    let folder = directory.path();
    let address = reserve_address().to_string();
    succeed_in(folder, &["init", &address]);
    let profile = folder.join("admin.profile");
    assert_eq!([&profile, &folder.join("cluster/cluster.key")].map(|path| mode(path)), [0o600; 2]);
    let again = refusal(&run_in(folder, &["init", &address]), FatalReason::Config);
    assert!(again.contains("exists, and a running cluster may need it"), "{again}");

    let broker = start_initialized(folder);
    // This profile is not reloaded when its file changes.
    let first = Profile::from_toml(&fs::read_to_string(&profile).unwrap()).unwrap();
    assert_eq!(first.addresses, [address.as_str()]);
    assert_eq!(principal(&first, &address).unwrap(), "User:admin");

    for step in 1..=3 {
        let advice = succeed_in(
            folder,
            &["rotate-key", "cluster/cluster.key", "--profile", "admin.profile"],
        );
        assert!(advice.starts_with(&format!("Step {step} of 3")), "{advice}");
        broker.signal(libc::SIGHUP);
        // The broker logs this after it has applied the key.
        eventually(PATIENCE, || {
            (broker.logged("configuration reloaded") == step).then_some(()).ok_or(step)
        });
        assert_eq!(principal(&Profile::load(&profile).unwrap(), &address).unwrap(), "User:admin");
        assert_eq!(
            principal(&first, &address).is_ok(),
            step == 1,
            "the first profile has only the old authority"
        );
    }
}

#[test]
fn running_client_survives_a_restart_after_the_key_and_its_password_were_rotated() {
    let Some(directory) = real_directory() else { return };
    let folder = directory.path();
    let address = reserve_address().to_string();
    succeed_in(folder, &["init", &address]);
    let broker = start_initialized(folder);
    let path = folder.join("admin.profile");
    let running = client(&Profile::load(&path).unwrap(), &address);
    running.admin().create_topic("t", 1).unwrap();
    let mut consumer = running.consumer();
    consumer.assign("t", 0, Position::Beginning);
    let mut send_and_read = |value: &str| {
        running.producer().send(&Record::to("t").value(value)).unwrap().wait().unwrap();
        let record = consumer.next_record(PATIENCE).unwrap().expect("the record arrives");
        assert_eq!(record.value(), Some(value.as_bytes()));
    };
    send_and_read("before");

    let hour = Duration::from_secs(3_600);
    running.admin().rotate_user("admin", "second", hour).unwrap();
    let rotated = Profile::load(&path).unwrap().login(Some(Login::password("admin", "second")));
    rotated.save(&folder.join("next.profile")).unwrap();
    fs::rename(folder.join("next.profile"), &path).unwrap();
    // Another rotation revokes the first password immediately, and keeps the one in the file.
    client(&rotated, &address).admin().rotate_user("admin", "third", hour).unwrap();

    drop(broker);
    for _ in 1..=3 {
        succeed_in(folder, &["rotate-key", "cluster/cluster.key", "--profile", "admin.profile"]);
    }

    let _broker = start_initialized(folder);
    send_and_read("after");
}

/// The key is missing, empty or unreadable after the cluster has been secured.
#[test]
fn secured_cluster_keeps_its_records_and_never_starts_without_the_key() {
    let Some(directory) = real_directory() else { return };
    let folder = directory.path();
    let config = write_config(folder, "admin.listen = 'off'");
    let broker = Process::start(&config, |command| command);
    broker.client().admin().create_topic("t", 1).unwrap();
    broker.client().producer().send(&Record::to("t").value("before")).unwrap().wait().unwrap();
    drop(broker);
    let lanes = folder.join("data/lanes");
    let segment = fs::read_dir(lanes.join("0")).unwrap().next().unwrap().unwrap().path();
    assert_eq!([&folder.join("data"), &lanes, &lanes.join("0")].map(|path| mode(path)), [0o700; 3]);
    assert_eq!([&segment, &folder.join("data/corelog.meta")].map(|path| mode(path)), [0o600; 2]);
    // Set the permissions as an earlier version would have left them.
    fs::set_permissions(&lanes, fs::Permissions::from_mode(0o755)).unwrap();

    succeed_in(folder, &["init", "--config", "corelogd.toml"]);
    let broker = Process::start(&config, |command| command);
    let mut consumer =
        client(&Profile::load(&folder.join("admin.profile")).unwrap(), &broker.address).consumer();
    consumer.assign("t", 0, Position::Beginning);
    assert_eq!(consumer.next_record(PATIENCE).unwrap().unwrap().value(), Some(&b"before"[..]));
    assert_eq!(mode(&lanes), 0o700);
    drop((consumer, broker));

    let refused = |command: &mut Command, part: &str| {
        let sentence = refusal(&command.output().unwrap(), FatalReason::Config);
        assert!(sentence.contains(part), "{sentence}");
    };
    refused(corelogd(&config).env("CORELOG_SECURITY_KEY", ""), "is empty: give it a value");
    refused(corelogd(&config).arg("--insecure"), "remove one of them");
    fs::write(folder.join("cluster.key"), "").unwrap();
    refused(&mut corelogd(&config), "is not a cluster key");
    fs::remove_file(folder.join("cluster.key")).unwrap();
    refused(corelogd(&config).arg("--check-config"), "Cannot read");
    for lines in ["", "security.key = ''", "security.insecure = true"] {
        refused(&mut corelogd(&write_config(folder, lines)), "belongs to a secured cluster");
    }
}

#[test]
fn address_beyond_loopback_without_a_key_is_refused_before_anything_is_created() {
    let directory = tempfile::tempdir().unwrap();
    let config = write_config(directory.path(), "");
    // The address is reserved for documentation, so a broker that overlooks it still opens no port.
    for variable in ["CORELOG_LISTEN", "CORELOG_KAFKA_LISTEN", "CORELOG_ADMIN_LISTEN"] {
        for options in [&[][..], &["--check-config"]] {
            let output = corelogd(&config).env(variable, "198.51.100.77:7").args(options).output();
            let sentence = refusal(&output.unwrap(), FatalReason::Config);
            assert!(sentence.contains("`corelogd init`"), "{sentence}");
        }
    }
    assert!(!directory.path().join("data").exists());
}

/// A symbolic link is swapped, and the new files have the modification time of the old ones. No signal is sent.
#[test]
fn renewed_certificate_reaches_new_connections_and_breaks_no_open_one() {
    let Some(directory) = real_directory() else { return };
    let folder = directory.path();
    init::new_cluster(
        &["localhost".into()],
        &[],
        &folder.join("cluster"),
        &folder.join("admin.profile"),
    )
    .unwrap();
    let [old, new] = ["old", "new"].map(|name| {
        let authority = TestAuthority::generate();
        let issued = authority.server(&["own.example.org"]);
        fs::create_dir(folder.join(name)).unwrap();
        for (file, content) in [("own.pem", &issued.certificate_pem), ("own.key", &issued.key_pem)]
        {
            let path = folder.join(name).join(file);
            fs::write(&path, content).unwrap();
            fs::File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let mut profile = Profile::load(&folder.join("admin.profile")).unwrap();
        let tls = profile.tls.as_mut().unwrap();
        (tls.authorities_pem, tls.server_name) = (authority.pem(), "own.example.org".into());
        profile
    });
    symlink("old", folder.join("current")).unwrap();
    let mut config = small_config(&folder.join("data"));
    config.security.key = folder.join("cluster/cluster.key");
    (config.tls.certificate, config.tls.key) =
        (folder.join("current/own.pem"), folder.join("current/own.key"));
    let broker = Broker::start(config).unwrap();
    let address = broker.address().to_string();
    let open = client(&old, &address);
    open.admin().create_topic("t", 1).unwrap();
    let send = || open.producer().send(&Record::to("t").value("v")).unwrap().wait().unwrap();
    send();
    assert!(principal(&new, &address).is_err());

    symlink("new", folder.join("next")).unwrap();
    fs::rename(folder.join("next"), folder.join("current")).unwrap();
    eventually(PATIENCE, || principal(&new, &address));
    assert!(principal(&old, &address).is_err());
    // This client would not be able to reconnect, so its connection must have survived.
    assert_eq!(send().offset, Some(corelog::Offset(1)));
}

#[test]
fn secure_local_cluster_keeps_its_admin_through_a_restart() {
    let Some(directory) = real_directory() else { return };
    let (folder, settings) = (directory.path(), small_config(directory.path()));
    for _ in 0..2 {
        let cluster = LocalCluster::start_secure(folder, 1, &settings).unwrap();
        let profile = Profile::load(&folder.join(init::PROFILE_FILE)).unwrap();
        assert_eq!(principal(&profile, &profile.addresses[0]).unwrap(), "User:admin");
        cluster.stop();
    }
    let error = LocalCluster::start(folder, 1, &settings).unwrap_err();
    assert!(error.to_string().contains("give --secure"), "{error}");
}
