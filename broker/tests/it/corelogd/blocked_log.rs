//! A broker whose stderr is a pipe that nobody reads, and the last lines of a broker that aborts.

use std::fs;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use corelog::Client;
use corelog_broker::fatal::FatalReason;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::TopicDelete;
use corelog_testhost::{TestProcess, skip};

use super::write_config;
use crate::support::raw::RawClient;
use crate::support::{PATIENCE, eventually, real_directory};

/// A pipe that cannot accept another byte.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

fn corelogd(directory: &Path, settings: &str, stderr: impl Into<Stdio>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    command.arg("--config").arg(write_config(directory, settings));
    command.env("CORELOG_LOG_SEGMENT_BYTES", "2097152").stdout(Stdio::piped()).stderr(stderr);
    command
}

fn wait_for_end(broker: &mut TestProcess) -> ExitStatus {
    eventually(PATIENCE, || broker.try_wait().unwrap().ok_or("it still runs"))
}

fn terminate(broker: &mut TestProcess) -> ExitStatus {
    // SAFETY: the child is ours and has not been waited for.
    assert_eq!(unsafe { libc::kill(broker.id() as i32, libc::SIGTERM) }, 0);
    wait_for_end(broker)
}

fn dropped_lines_metric(admin_address: &str) -> Option<u64> {
    let mut stream = TcpStream::connect(admin_address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    page.lines()
        .find_map(|line| line.strip_prefix("corelog_stderr_dropped_lines_total ")?.parse().ok())
}

#[test]
fn broker_serves_while_nobody_reads_its_log_and_reports_the_dropped_lines() {
    let Some(directory) = real_directory() else { return };
    let (log, stderr) = full_pipe();
    let mut broker = TestProcess::start(&mut corelogd(directory.path(), "", stderr));
    let stdout = BufReader::new(broker.stdout.take().unwrap());
    let mut status = stdout.lines().map(Result::unwrap);
    let address = status.next().unwrap().split(' ').nth(3).unwrap().to_owned();
    let console = status.find_map(|line| Some(line.split_once("http://")?.1.to_owned())).unwrap();

    // The shard logs each rejected deletion with the topic's name. Together, these lines overflow the queue.
    let mut request = Vec::new();
    TopicDelete { name: "t".repeat(240), timeout_ms: 0, purge: false }.encode(2, &mut request);
    let mut raw = RawClient::connect(&address);
    (0..15_000).for_each(|_| drop(raw.call(&request, FrameKind::Error)));

    let client = Client::builder().address(&address).connect().unwrap();
    eventually(PATIENCE, || {
        let findings = client.admin().health().unwrap().findings;
        let is_reported = findings.iter().any(|finding| finding.condition == "log_lines_dropped");
        is_reported.then_some(()).ok_or(findings)
    });
    let admin_address = console.trim_end_matches('/');
    assert!(eventually(PATIENCE, || dropped_lines_metric(admin_address).ok_or("no page")) > 0);

    let mut lines = BufReader::new(log).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("dropped log lines")));
    let rest = std::thread::spawn(move || lines.last());
    assert!(terminate(&mut broker).success());
    assert!(rest.join().unwrap().unwrap().ends_with("stopped"));
}

#[test]
fn broker_starts_and_stops_while_stdout_and_stderr_are_blocked() {
    let Some(directory) = real_directory() else { return };
    let (_log, output) = full_pipe();
    let socket = directory.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut command = corelogd(directory.path(), "", output.try_clone().unwrap());
    let mut broker = TestProcess::start(command.stdout(output).env("NOTIFY_SOCKET", &socket));

    let mut notification = [0; 7];
    systemd.recv(&mut notification).unwrap();
    assert_eq!(&notification, b"READY=1");

    // Now systemd is blocked too.
    let filler = UnixDatagram::unbound().unwrap();
    filler.set_nonblocking(true).unwrap();
    while filler.send_to(b"x", &socket).is_ok() {}
    assert!(terminate(&mut broker).success());
}

#[test]
fn refused_start_exits_while_stderr_is_blocked() {
    let directory = tempfile::tempdir().unwrap();
    for (setting, reason) in
        [("lisen = 1", FatalReason::Config), ("shards = 1000", FatalReason::Cores)]
    {
        let (_log, stderr) = full_pipe();
        let mut broker = TestProcess::start(&mut corelogd(directory.path(), setting, stderr));
        assert_eq!(wait_for_end(&mut broker).code(), Some(reason.exit_code()));
    }
}

/// Freezes the first shard's thread until the process exits. Returns `None` if the host forbids that.
fn end_after_a_hang(directory: &Path, stderr: impl Into<Stdio>) -> Option<ExitStatus> {
    let mut command = corelogd(directory, "runtime.watchdog_ms = 5000", stderr);
    let no_core_file = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
    let limit =
        move || Ok(rustix::process::setrlimit(rustix::process::Resource::Core, no_core_file)?);
    // SAFETY: between fork and exec, one system call that allocates nothing.
    let mut broker = TestProcess::start(unsafe { command.pre_exec(limit) });
    broker.first_line();

    // The threads that a shard starts inherit its name, so all of them are frozen.
    let tasks = fs::read_dir(format!("/proc/{}/task", broker.id())).unwrap().map(Result::unwrap);
    let is_shard = |task: &fs::DirEntry| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "corelog-0\n")
    };
    let mut threads = Vec::new();
    for task in tasks.filter(is_shard) {
        let thread: libc::pid_t = task.file_name().to_str()?.parse().unwrap();
        // SAFETY: these requests take no pointers, and the thread belongs to our child.
        let is_frozen = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, thread, 0_usize, 0_usize) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, thread, 0_usize, 0_usize) == 0
        };
        threads.extend(is_frozen.then_some(thread));
    }
    if threads.is_empty() {
        return None;
    }

    // A traced thread lingers until its tracer has waited for it.
    Some(eventually(PATIENCE, || {
        for thread in &threads {
            // SAFETY: no status is requested.
            unsafe { libc::waitpid(*thread, std::ptr::null_mut(), libc::__WALL | libc::WNOHANG) };
        }
        broker.try_wait().unwrap().ok_or("it still runs")
    }))
}

#[test]
fn hanging_shard_aborts_the_process_with_its_reason_and_also_while_stderr_is_blocked() {
    let Some(directory) = real_directory() else { return };
    let log = directory.path().join("log");
    let Some(status) = end_after_a_hang(directory.path(), fs::File::create(&log).unwrap()) else {
        return skip("ptrace is not permitted");
    };
    assert_eq!(status.signal(), Some(libc::SIGABRT));
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("no heartbeat from shard"), "{log}");
    assert!(log.contains("Shard 0 sent no heartbeat for 5 s: aborting.\n"), "{log}");

    let (_log, stderr) = full_pipe();
    assert_eq!(end_after_a_hang(directory.path(), stderr).unwrap().signal(), Some(libc::SIGABRT));
}
