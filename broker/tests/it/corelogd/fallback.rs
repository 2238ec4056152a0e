//! `corelogd` on a host that denies io_uring or other system calls, or has too little locked memory.

use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::Command;

use corelog::{Client, Record};
use corelog_broker::fatal::FatalReason;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use super::{corelogd, refusal, write_config};
use crate::support::{has_io_uring, real_directory};

const IO_URING_CALLS: [i64; 3] =
    [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];

fn answer_calls(command: &mut Command, calls: &[i64], answer: SeccompAction) {
    let rules = calls.iter().map(|call| (*call, Vec::new())).collect();
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, answer, architecture).unwrap();
    let filter: BpfProgram = filter.try_into().unwrap();
    let confine =
        move || seccompiler::apply_filter(&filter).map_err(|_| io::Error::last_os_error());
    // SAFETY: the closure makes two system calls, and allocates nothing.
    unsafe { command.pre_exec(confine) };
}

fn limit_locked_memory(command: &mut Command, bytes: u64) {
    const CAP_IPC_LOCK: libc::c_ulong = 14;
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: between fork and exec, two system calls that allocate nothing.
    unsafe {
        command.pre_exec(move || {
            // The capability would exempt root from the limit. For other users this call fails, and is not needed.
            libc::prctl(libc::PR_CAPBSET_DROP, CAP_IPC_LOCK);
            match libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

/// Starts the broker, and stores and reads a record. Returns the broker's backend and its warnings.
fn serve_a_record(command: &mut Command) -> (&'static str, String) {
    let mut child = command.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();

    let backend = std::panic::catch_unwind(|| {
        let client = Client::builder().address(line.split(' ').nth(3).unwrap()).connect().unwrap();
        client.admin().create_topic("orders", 1).unwrap();
        client.producer().send(&Record::to("orders").value("pear")).unwrap().wait().unwrap();
        let record = client.read_to_end("orders").unwrap().next().unwrap().unwrap();
        assert_eq!(record.value(), Some(&b"pear"[..]));
        client.admin().status("").unwrap().io_backend().unwrap()
    });
    child.kill().unwrap();
    let log = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    (backend.expect(&log), log)
}

/// By default, the broker falls back to threads and logs the `cure` once. If the settings require io_uring, it does not
/// start.
fn assert_falls_back(confine: impl Fn(&mut Command), reason: FatalReason, cure: &str) {
    let Some(directory) = real_directory() else { return };
    let confined = |settings| {
        let mut command = corelogd(&write_config(directory.path(), settings));
        confine(&mut command);
        command
    };

    let (backend, log) = serve_a_record(&mut confined(""));
    assert_eq!(backend, "threads");
    assert_eq!(log.matches(cure).count(), 1, "{log}");

    for options in [&[][..], &["--check-config"]] {
        let output = confined("runtime.io = 'io_uring'").args(options).output().unwrap();
        assert!(refusal(&output, reason).contains(cure));
    }
}

#[test]
fn broker_falls_back_if_any_call_of_io_uring_is_refused() {
    let single_calls = IO_URING_CALLS.chunks(1).map(|call| (call, libc::EPERM));
    for (calls, error) in single_calls.chain([(&IO_URING_CALLS[..], libc::ENOSYS)]) {
        let confine = |command: &mut Command| {
            answer_calls(command, calls, SeccompAction::Errno(error as u32))
        };
        assert_falls_back(confine, FatalReason::IoUring, "--security-opt seccomp=");
    }
}

#[test]
fn broker_falls_back_with_64_kib_of_locked_memory() {
    if has_io_uring() {
        let confine = |command: &mut Command| limit_locked_memory(command, 64 << 10);
        assert_falls_back(confine, FatalReason::Memlock, "LimitMEMLOCK=infinity");
    }
}

/// Newer kernels count rings as locked memory and older ones do not, so either backend is correct.
#[test]
fn broker_starts_if_locked_memory_suffices_only_for_some_shards() {
    let Some(directory) = real_directory().filter(|_| has_io_uring()) else { return };
    let cores = corelog_testhost::cores(12);
    let settings = format!(
        "shards = 12\ncores = {cores:?}\nruntime.share_cores = true\nlog.segment_bytes = 1048576"
    );
    let mut command = corelogd(&write_config(directory.path(), &settings));
    limit_locked_memory(&mut command, 512 << 10);

    let (backend, log) = serve_a_record(&mut command);
    assert_eq!(log.contains("too little locked memory left"), backend == "threads", "{log}");
}

#[test]
fn broker_that_is_set_to_threads_never_calls_io_uring_and_does_not_warn() {
    let Some(directory) = real_directory() else { return };
    let mut command = corelogd(&write_config(directory.path(), "runtime.io = 'threads'"));
    answer_calls(&mut command, &IO_URING_CALLS, SeccompAction::KillProcess);

    let (backend, log) = serve_a_record(&mut command);
    assert_eq!(backend, "threads");
    assert!(!log.contains("io_uring"), "{log}");
}

#[test]
fn broker_runs_unpinned_if_the_host_forbids_pinning() {
    let Some(directory) = real_directory() else { return };
    let mut command = corelogd(&write_config(directory.path(), ""));
    answer_calls(
        &mut command,
        &[libc::SYS_sched_setaffinity],
        SeccompAction::Errno(libc::EPERM as u32),
    );
    serve_a_record(&mut command);
}

#[test]
fn file_system_that_cannot_reserve_space_is_refused_at_the_start() {
    let Some(directory) = real_directory() else { return };
    let mut command = corelogd(&write_config(directory.path(), ""));
    answer_calls(
        &mut command,
        &[libc::SYS_fallocate],
        SeccompAction::Errno(libc::EOPNOTSUPP as u32),
    );
    assert!(refusal(&command.output().unwrap(), FatalReason::DirectIo).contains("fallocate"));
}
