//! `corelogd` as systemd and containers run it: with a notification socket, JSON logs, a seccomp filter, and on tmpfs.

use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use corelog::{Client, Position, Record};
use corelog_broker::fatal::FatalReason;
use corelog_testhost::{TestProcess, skip};
use seccompiler::BpfProgram;
use serde_json::{Value, json};

use super::{refusal, write_config};
use crate::support::{PATIENCE, eventually, real_directory};

/// System calls to remove from the profile, for each backend.
const WITH_AND_WITHOUT_IO_URING: [&[&str]; 2] = [&[], &["io_uring_setup"]];

/// A broker with JSON logs under the seccomp profile. Killed when dropped.
struct Service {
    child: TestProcess,
    notifications: UnixDatagram,
    _socket_folder: tempfile::TempDir,
}

impl Service {
    fn start(directory: &Path, options: &[&str], filter: BpfProgram) -> Self {
        // A socket path is limited to 107 bytes, and `directory` may be deep inside the target folder.
        let socket_folder = tempfile::tempdir().unwrap();
        let socket = socket_folder.path().join("notify");
        let notifications = UnixDatagram::bind(&socket).unwrap();
        notifications.set_read_timeout(Some(PATIENCE)).unwrap();
        let config = write_config(directory, "log_format = 'json'\nlog.segment_bytes = 1048576");
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
        command.arg("--config").arg(config).args(options).env("NOTIFY_SOCKET", socket);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let confine =
            move || seccompiler::apply_filter(&filter).map_err(|_| std::io::Error::last_os_error());
        // SAFETY: the closure makes two system calls, and allocates nothing.
        unsafe { command.pre_exec(confine) };
        Self {
            child: TestProcess::start(&mut command),
            notifications,
            _socket_folder: socket_folder,
        }
    }

    fn notification(&self) -> String {
        let mut bytes = [0; 1024];
        let len = self.notifications.recv(&mut bytes).expect("a notification");
        String::from_utf8_lossy(&bytes[..len]).into()
    }

    /// Waits for the process to exit. Returns the exit code, and the lines of stderr and stdout, which must all be
    /// JSON.
    fn end(mut self) -> (Option<i32>, Vec<Value>) {
        let mut text = std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap();
        text += &std::io::read_to_string(self.child.stdout.take().unwrap()).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        (self.child.wait().unwrap().code(), lines)
    }
}

/// Compiles the shipped profile without these calls. Skips names of other architectures, as container runtimes do.
fn profile_without(forbidden: &[&str]) -> BpfProgram {
    let profile: Value =
        serde_json::from_str(include_str!("../../../deploy/seccomp.json")).unwrap();
    let compile = |rules: Value| {
        let otherwise = json!({ "errno": profile["defaultErrnoRet"] });
        let filter =
            json!({ "mismatch_action": otherwise, "match_action": "allow", "filter": rules });
        let (text, architecture) = (json!({ "all": filter }).to_string(), std::env::consts::ARCH);
        seccompiler::compile_from_json(text.as_bytes(), architecture.try_into().unwrap())
            .ok()?
            .remove("all")
    };
    let mut rules = Vec::new();
    let groups = profile["syscalls"].as_array().unwrap().iter();
    for group in groups.filter(|group| group["action"] == "SCMP_ACT_ALLOW") {
        for name in group["names"].as_array().unwrap() {
            let mut rule = json!({ "syscall": name });
            if let Some(it) = group["args"].get(0) {
                let op = json!({ "masked_eq": it["value"] });
                rule["args"] = json!([{ "index": it["index"], "type": "qword", "op": op, "val": it["valueTwo"] }]);
            }
            if !forbidden.iter().any(|it| name == it) && compile(json!([rule])).is_some() {
                rules.push(rule);
            }
        }
    }
    compile(rules.into()).unwrap()
}

/// Rolls segments, restarts, reads the records back, and gets their segments removed.
fn serves_through_a_restart(directory: &Path, options: &[&str], forbidden: &[&str]) {
    let value = vec![7; 500_000];
    for is_restart in [false, true] {
        let service = Service::start(directory, options, profile_without(forbidden));
        let ready = service.notification();
        assert!(ready.starts_with("READY=1\nSTATUS=corelogd listens on "), "{ready}");
        let address = ready.split(' ').nth(3).unwrap();
        let client = Client::builder().address(address).connect().unwrap();
        if is_restart {
            let mut consumer = client.consumer();
            consumer.assign("t", 0, Position::Beginning);
            let batch = consumer.poll(PATIENCE).unwrap().unwrap();
            assert!(batch.records().next().unwrap().value == Some(&value[..]));
            client.admin().delete_and_purge_topic("t").unwrap();
            eventually(PATIENCE, || {
                let reclaimed = client.admin().status("log_").unwrap().total("log_bytes_reclaimed");
                reclaimed.filter(|bytes| *bytes > 2 << 20).ok_or(format!("{reclaimed:?}"))
            });
        } else {
            client.admin().create_topic("t", 1).unwrap();
            for _ in 0..10 {
                client.producer().send(&Record::to("t").value(&value)).unwrap().wait().unwrap();
            }
        }
        // SAFETY: the child is ours and has not been waited for.
        assert_eq!(unsafe { libc::kill(service.child.id() as i32, libc::SIGTERM) }, 0);
        assert_eq!(service.notification(), "STOPPING=1\n");
        let (code, log) = service.end();
        assert!(code == Some(0) && log.iter().all(|line| line["level"] != "ERROR"), "{log:?}");
        assert!(
            log.iter().any(|line| line["message"] == "broker ready" && line["address"] == address)
        );
    }
}

#[test]
fn broker_under_the_seccomp_profile_notifies_systemd_and_logs_json() {
    for forbidden in WITH_AND_WITHOUT_IO_URING {
        let Some(directory) = real_directory() else { return };
        serves_through_a_restart(directory.path(), &[], forbidden);
    }
}

#[test]
fn volatile_broker_serves_from_tmpfs() {
    let shm = corelog_tuning::DirectoryFacts::gather(Path::new("/dev/shm"));
    if shm.file_system != "tmpfs" || shm.free_bytes < 256 << 20 {
        return skip("/dev/shm is no tmpfs with 256 MiB here");
    }
    for forbidden in WITH_AND_WITHOUT_IO_URING {
        let directory = tempfile::tempdir_in(&shm.path).unwrap();
        serves_through_a_restart(directory.path(), &["--volatile"], forbidden);
    }
}

#[test]
fn new_broker_in_an_anonymous_volume_starts_only_if_it_is_volatile() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), "");
    let volume = directory.path().join("5f".repeat(32)).join("_data");
    let data = directory.path().join("data");
    [&volume, &data].into_iter().for_each(|folder| std::fs::create_dir_all(folder).unwrap());
    let in_container = |program: &[&str]| {
        let mut command = Command::new("unshare");
        command.args([
            "--map-root-user",
            "--mount",
            "sh",
            "-c",
            r#"mount --bind "$1" "$2" && shift 2 && exec "$@""#,
        ]);
        command.arg("sh").args([&volume, &data]).args(program);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    if !in_container(&["true"]).status().is_ok_and(|status| status.success()) {
        return skip("this user cannot create a mount namespace");
    }

    let broker = [env!("CARGO_BIN_EXE_corelogd"), "--config", config.to_str().unwrap()];
    let first_line =
        |options: &[&str]| TestProcess::start(in_container(&broker).args(options)).first_line();
    assert_eq!(first_line(&[]), "");
    let sentence = refusal(&in_container(&broker).output().unwrap(), FatalReason::Directory);
    assert!(sentence.contains("anonymous volume") && sentence.contains("--volatile"), "{sentence}");

    assert!(first_line(&["--volatile"]).starts_with("corelogd listens"));
    assert!(first_line(&[]).starts_with("corelogd listens"), "existing records stay readable");
}

#[test]
fn missing_io_uring_that_is_demanded_is_reported_to_systemd_and_as_json() {
    let Some(directory) = real_directory() else { return };
    let layout = directory.path().join("layout.toml");
    std::fs::write(&layout, "runtime.io = 'io_uring'").unwrap();
    let options = ["--layout", layout.to_str().unwrap()];
    let service = Service::start(directory.path(), &options, profile_without(&["io_uring_setup"]));
    assert!(service.notification().starts_with("STATUS=io_uring is not available"));
    let (code, log) = service.end();
    assert_eq!(code, Some(FatalReason::IoUring.exit_code()));
    assert_eq!(log.last().unwrap()["exit_code"], json!(code));
}
