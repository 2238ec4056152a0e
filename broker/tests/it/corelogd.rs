//! Tests `corelogd` as a process: every failed startup prints one sentence and has its own exit code, and a signal
//! shuts it down gracefully.

mod audit;
mod blocked_log;
mod costly_batches;
mod deployment;
mod fallback;
mod open_files;
mod refounding;
mod running;
mod secured;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use corelog_broker::fatal::FatalReason;
use corelog_testhost::skip;

use crate::support::real_directory;

fn corelogd(config: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    command.arg("--config").arg(config).args(["--log-level", "warn"]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Writes a configuration with these lines. The data directory is next to it.
fn write_config(directory: &Path, lines: &str) -> std::path::PathBuf {
    let path = directory.join("corelogd.toml");
    let data = directory.join("data");
    let mut text = String::from(lines);
    // Tables come last in TOML, so top-level keys are inserted at the front.
    if !lines.contains("data =") {
        text = format!("data = [{:?}]\n{text}", data.display().to_string());
    }
    if !lines.lines().any(|line| line.starts_with("listen =")) {
        text = format!("listen = \"127.0.0.1:0\"\n{text}");
    }
    if !lines.contains("shards =") {
        text = format!("shards = 1\n{text}");
    }
    if !lines.contains("free_bytes_min =") {
        text = format!("free_bytes_min = 0\n{text}");
    }
    std::fs::write(&path, text).expect("written");
    path
}

/// Returns the printed sentence. Panics if the exit code does not match `reason`, or if more was printed.
fn refusal(output: &Output, reason: FatalReason) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(reason.exit_code()), "{text}");
    let sentence = text.lines().last().unwrap_or_default().to_owned();
    assert_eq!(text.lines().count(), 1, "one sentence and nothing else: {text}");
    assert!(sentence.ends_with('.') || sentence.ends_with('?'), "{sentence}");
    sentence
}

fn refused(lines: &str, reason: FatalReason) -> Option<String> {
    let directory = real_directory()?;
    let config = write_config(directory.path(), lines);
    let output = corelogd(&config).output().expect("it runs");
    Some(refusal(&output, reason))
}

fn started(config: &Path) -> (Child, String) {
    let mut child = corelogd(config).spawn().expect("it runs");
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("a line");
    assert!(line.starts_with("corelogd listens on 127.0.0.1:"), "{line}");
    (child, line)
}

#[test]
fn unknown_setting_is_rejected_with_a_suggestion() {
    let Some(sentence) = refused("lisen = \"127.0.0.1:0\"", FatalReason::Config) else { return };
    assert_eq!(sentence, "Unknown setting `lisen`: did you mean `listen`?");
}

#[test]
fn environment_variables_override_the_file_and_typos_are_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = write_config(directory.path(), "listen = \"nowhere\"");
    let check = |name: &str, value: &str| {
        corelogd(&config).arg("--check-config").env(name, value).output().expect("it runs")
    };
    assert!(!check("CORELOG_SHARDS", "1").status.success(), "the file alone is wrong");
    assert!(check("CORELOG_LISTEN", "127.0.0.1:0").status.success());
    let sentence = refusal(&check("CORELOG_LISEN", "127.0.0.1:0"), FatalReason::Config);
    assert_eq!(sentence, "Unknown variable `CORELOG_LISEN`: did you mean `CORELOG_LISTEN`?");
    let options = ["--listen", "127.0.0.1:0", "--data", "elsewhere", "--check-config"];
    let output = corelogd(&config).args(options).env("CORELOG_LISTEN", "127.0.0.1:1").output();
    assert!(output.expect("it runs").status.success());
}

#[test]
fn check_config_starts_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = write_config(directory.path(), "");
    let output = corelogd(&config).arg("--check-config").output().expect("it runs");
    assert!(output.status.success());
    assert!(!directory.path().join("data").exists());
}

#[test]
fn start_fails_with_more_shards_than_cores() {
    let Some(sentence) = refused("shards = 1000", FatalReason::Cores) else { return };
    assert!(sentence.starts_with("1000 shards need 1000 cores"), "{sentence}");
}

#[test]
fn start_fails_with_too_little_disk_space() {
    let Some(sentence) = refused("free_bytes_min = 9000000000000000000", FatalReason::DiskFull)
    else {
        return;
    };
    assert!(sentence.contains("`free_bytes_min`"), "{sentence}");
}

#[test]
fn start_fails_on_tmpfs() {
    let shm = Path::new("/dev/shm");
    if !shm.is_dir() || corelog_tuning::DirectoryFacts::gather(shm).file_system != "tmpfs" {
        return skip("/dev/shm is no tmpfs here");
    }
    let data = tempfile::tempdir_in(shm).expect("a directory");
    let lines = format!("data = [{:?}]", data.path().display().to_string());
    let Some(sentence) = refused(&lines, FatalReason::DirectIo) else { return };
    assert!(sentence.contains("put the data on ext4 or XFS"), "{sentence}");
}

#[test]
fn start_fails_if_the_port_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let lines = format!("listen = \"{}\"", taken.local_addr().expect("bound"));
    let Some(sentence) = refused(&lines, FatalReason::Listen) else { return };
    assert!(sentence.contains("is in use by another process"), "{sentence}");
}

#[test]
fn start_fails_if_the_named_kafka_port_is_in_use() {
    let Some(directory) = real_directory() else { return };
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("bound").to_string();
    let mut command = corelogd(&write_config(directory.path(), ""));
    let output = command.args(["--kafka-listen", &address]).output().expect("it runs");
    let sentence = refusal(&output, FatalReason::Listen);
    assert!(sentence.contains(&address) && sentence.contains("`kafka.listen`"), "{sentence}");
}

#[test]
fn local_cluster_prints_a_kafka_address_for_each_broker() {
    let Some(directory) = real_directory() else { return };
    let mut command = corelogd(&write_config(directory.path(), "log.segment_bytes = 1048576"));
    let mut child = command.args(["--local-cluster", "3"]).spawn().expect("it runs");
    let line = BufReader::new(child.stdout.take().expect("piped")).lines().nth(3);
    let line = line.and_then(Result::ok).unwrap_or_default();
    let list = line.trim_start_matches("Kafka clients are served on ").trim_end_matches('.');
    let open: BTreeSet<&str> =
        list.split(',').filter(|at| TcpStream::connect(at).is_ok()).collect();
    let output = child.kill().and_then(|()| child.wait_with_output()).expect("ended");
    assert_eq!(open.len(), 3, "{line}\n{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn start_fails_with_unusable_directories_and_signals_stop_gracefully() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), "");
    let (mut child, _line) = started(&config);

    let output = corelogd(&config).output().expect("it runs");
    let sentence = refusal(&output, FatalReason::DirectoryInUse);
    assert!(sentence.contains("is in use by another broker process"), "{sentence}");

    // SAFETY: the child is ours and has not been waited for.
    assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGTERM) }, 0);
    assert!(child.wait().expect("it ends").success());

    let other = "[cluster]\nid = \"0123456789abcdef0123456789abcdef\"";
    let foreign = write_config(directory.path(), other);
    let output = corelogd(&foreign).output().expect("it runs");
    let sentence = refusal(&output, FatalReason::ForeignDirectory);
    assert!(sentence.contains("cluster 0123456789abcdef0123456789abcdef"), "{sentence}");
    let config = write_config(directory.path(), "");

    let meta = directory.path().join("data/corelog.meta");
    let good = std::fs::read(&meta).expect("an identity");
    // Format 3 is the last one with a different batch format.
    for format in [3, good[8] + 1] {
        let mut other = good.clone();
        for block in other.as_chunks_mut::<4096>().0 {
            block[8] = format;
            block[12..16].fill(0);
            let crc = crc32c::crc32c(block);
            block[12..16].copy_from_slice(&crc.to_le_bytes());
        }
        std::fs::write(&meta, &other).expect("written");
        let output = corelogd(&config).output().expect("it runs");
        let sentence = refusal(&output, FatalReason::UnsupportedFormat);
        let advice =
            if format < 6 { "migrate-early-data" } else { "start the version that wrote it" };
        assert!(sentence.contains(advice), "{sentence}");
        assert_eq!(output.status.code(), Some(71));
    }

    std::fs::write(&meta, vec![0; 8192]).expect("written");
    let output = corelogd(&config).output().expect("it runs");
    refusal(&output, FatalReason::IdentityDamaged);

    std::fs::write(&meta, &good).expect("written");
    let (mut child, _line) = started(&config);
    // SAFETY: the child is ours and has not been waited for.
    assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGINT) }, 0);
    assert!(child.wait().expect("it ends").success());
}

/// Simulates `corelogd 2>&1 | tee log` when Ctrl-C terminates both processes.
#[test]
fn closed_log_pipe_does_not_prevent_a_graceful_stop() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), "");
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    command.arg("--config").arg(config).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it runs");
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    output.read_line(&mut String::new()).expect("a line");
    drop((output, child.stderr.take()));
    // SAFETY: a signal to a child that has not been waited for.
    assert_eq!(unsafe { libc::kill(child.id() as i32, libc::SIGTERM) }, 0);
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn single_broker_and_local_cluster_refuse_each_others_directory() {
    let (single, cluster) = (&[][..], &["--local-cluster", "1"][..]);
    for (first, second) in [(single, cluster), (cluster, single)] {
        let Some(directory) = real_directory() else { return };
        let config = write_config(directory.path(), "");
        let mut child = corelogd(&config).args(first).spawn().expect("it runs");
        let line = BufReader::new(child.stdout.take().expect("piped")).lines().next();
        child.kill().and_then(|()| child.wait()).expect("ended");
        assert!(line.is_some_and(|line| line.is_ok_and(|it| it.contains("listens"))));
        let output = corelogd(&config).args(second).output().expect("it runs");
        assert!(refusal(&output, FatalReason::ForeignDirectory).contains("--local-cluster"));
    }
}

#[test]
fn layout_places_the_threads_opens_segments_with_dsync_and_is_logged() {
    let Some(directory) = real_directory() else { return };
    let cores = corelog_tuning::allowed_cores();
    let (first, last) = (cores[0], cores[cores.len() - 1]);
    let layout = directory.path().join("layout.toml");
    let text =
        format!("cores = [{last}]\nlog.flush = 'dsync'\nruntime.housekeeping_cores = [{first}]");
    std::fs::write(&layout, text).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    command.arg("--config").arg(write_config(directory.path(), "")).arg("--layout").arg(layout);
    command.env("CORELOG_ADMIN_LISTEN", "127.0.0.1:0");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("a line");

    let process = Path::new("/proc").join(child.id().to_string());
    let entries =
        |folder: &str| std::fs::read_dir(process.join(folder)).expect("it runs").flatten();
    let field = |file: &Path, name: &str| {
        let text = std::fs::read_to_string(file).ok()?;
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
    };
    let threads: Vec<(String, String)> = entries("task")
        .map(|task| task.path().join("status"))
        .filter_map(|file| field(&file, "Name:").zip(field(&file, "Cpus_allowed_list:")))
        .collect();
    let direct_flags: Vec<i32> = entries("fdinfo")
        .filter_map(|file| i32::from_str_radix(&field(&file.path(), "flags:")?, 8).ok())
        .filter(|flags| flags & libc::O_DIRECT != 0 && flags & libc::O_RDWR != 0)
        .collect();
    child.kill().expect("killed");
    let log = String::from_utf8(child.wait_with_output().expect("it ends").stderr).expect("text");

    assert!(log.contains(&format!("shard_cores=[{last}] housekeeping_cores=[{first}]")), "{log}");
    assert!(threads.contains(&("corelog-0".into(), last.to_string())), "{threads:?}");
    for name in ["pool-0", "reclaim", "corelog-admin"] {
        assert!(threads.contains(&(name.into(), first.to_string())), "{threads:?}");
    }
    assert!(!direct_flags.is_empty());
    assert!(direct_flags.iter().all(|flags| flags & libc::O_DSYNC != 0), "{direct_flags:?}");
}

/// Needs permission to create a cgroup. The parser's tests cover both cgroup versions without one.
#[test]
fn defaults_follow_the_quota_of_a_real_cgroup() {
    let Some(directory) = real_directory() else { return };
    let versions = [("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"), ("/sys/fs/cgroup", "cpu.max")];
    let limited = versions.into_iter().find_map(|(root, file)| {
        let group = Path::new(root).join(format!("corelog-test-{}", std::process::id()));
        std::fs::create_dir(&group).ok()?;
        // One and a half cores. Only the kernel creates this file.
        if group.join(file).exists() && std::fs::write(group.join(file), "150000").is_ok() {
            return Some(group);
        }
        _ = std::fs::remove_dir(&group);
        None
    });
    let Some(group) = limited else { return skip("cannot create a cgroup") };
    let run = |shards: usize, last_option: &str| {
        let config = write_config(
            directory.path(),
            &format!("shards = {shards}\nlog.segment_bytes = 1048576"),
        );
        let mut command = Command::new("sh");
        command.args(["-c", "echo $$ > \"$0/cgroup.procs\" && exec \"$@\""]).arg(&group);
        command.args([env!("CARGO_BIN_EXE_corelogd"), last_option, "--config"]).arg(config);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs")
    };
    let (mut broker, mut line) = (run(0, "--log-level=warn"), String::new());
    BufReader::new(broker.stdout.as_mut().expect("piped")).read_line(&mut line).expect("a line");
    broker.kill().and_then(|()| broker.wait()).expect("it ends");
    let checked = run(2, "--check-config").wait_with_output().expect("it ends");
    _ = std::fs::remove_dir(&group);
    assert!(line.ends_with(" with 1 shard.\n"), "{line}");

    if corelog_tuning::allowed_cores().len() < 2 {
        return skip("a quota of one and a half cores limits nothing on one core");
    }
    let warning = String::from_utf8_lossy(&checked.stderr);
    assert!(warning.contains("quota is 1.50 cores and 2 shards"), "{warning}");
}

#[test]
fn check_config_refuses_more_shards_than_cores() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = write_config(directory.path(), "shards = 1000");
    let output = corelogd(&config).arg("--check-config").output().expect("it runs");
    assert!(refusal(&output, FatalReason::Cores).starts_with("1000 shards need 1000 cores"));
}
