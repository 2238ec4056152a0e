//! Kills all processes of a job once the worker no longer holds the job, because the job will be redelivered and must
//! not run twice concurrently.
//!
//! A killed worker cannot clean up, so the worker starts a separate guard process and tells it through a pipe which
//! jobs are running. The pipe closes no matter how the worker exits, and the guard then kills the remaining jobs.
//!
//! A job's processes are those in its process group. Programs such as `timeout` and `setsid` leave that group. On
//! Linux, such processes are found by the job's mark, an environment variable that they inherit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// This program runs as the guard if it is started under this name.
const GUARD_NAME: &str = "job-guard";
const MARK_VARIABLE: &str = "CORELOG_JOB_RUN";

/// The worker's handle to its guard process.
pub struct Guard {
    process: Child,
    /// The prefix of each mark. It includes the time, because process ids are reused.
    worker: String,
    run_count: AtomicU64,
}

/// One run of a job's program. The guard tracks the run until this value is dropped.
pub struct Run<'a> {
    guard: &'a Guard,
    mark: String,
    group: Option<Pid>,
}

impl Guard {
    pub fn start() -> io::Result<Self> {
        // Starting the guard through this link gives it a different process name, so `pkill corelog` does not kill the
        // guard.
        let program = if cfg!(target_os = "linux") {
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        let mut command = Command::new(program);
        command.arg0(GUARD_NAME).process_group(0).env_remove(MARK_VARIABLE);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());

        let started_at = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let worker = format!("{}-{started_at:x}", std::process::id());
        Ok(Self { process: command.spawn()?, worker, run_count: AtomicU64::new(0) })
    }

    /// Gives a command the job's mark and its own process group. Call this before the command is started.
    pub fn watch(&self, command: &mut Command) -> Run<'_> {
        let number = self.run_count.fetch_add(1, Ordering::Relaxed);
        let mark = format!("{}-{number}", self.worker);
        command.env(MARK_VARIABLE, &mark).process_group(0);
        self.tell(&mark, "starts");
        Run { guard: self, mark, group: None }
    }

    /// Sends one line. Pipe writes this short are atomic, so the threads need no lock.
    fn tell(&self, mark: &str, event: &str) {
        if let Some(mut pipe) = self.process.stdin.as_ref() {
            // Ignore a write error, because the worker can continue without its guard.
            _ = pipe.write_all(format!("{mark} {event}\n").as_bytes());
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        _ = self.process.wait();
    }
}

impl Run<'_> {
    pub fn on_started(&mut self, program: &Child) {
        self.group = Some(Pid::from_child(program));
        self.guard.tell(&self.mark, &program.id().to_string());
    }

    /// Kills the program, and the processes that it has started.
    pub fn kill(&self) {
        kill_runs(&BTreeMap::from([(self.mark.clone(), self.group)]));
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.guard.tell(&self.mark, "ended");
    }
}

/// If this process was started as a guard, runs the guard and exits.
pub fn serve_if_asked() {
    if std::env::args_os().next().is_none_or(|name| name != GUARD_NAME) {
        return;
    }
    // A service manager signals all processes at once. The worker keeps running until its jobs finish, so the guard
    // must survive the signal too.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        _ = signal_hook::flag::register(signal, Arc::default());
    }

    let mut runs = BTreeMap::new();
    for line in io::stdin().lines().map_while(Result::ok) {
        match line.split_once(' ') {
            Some((mark, "starts")) => runs.insert(mark.to_owned(), None),
            Some((mark, "ended")) => runs.remove(mark),
            Some((mark, group)) => runs.insert(mark.to_owned(), parse_pid(group)),
            None => None,
        };
    }

    if !runs.is_empty() {
        kill_runs(&runs);
    }
    std::process::exit(0);
}

/// `runs` maps each mark to its process group, if known.
fn kill_runs(runs: &BTreeMap<String, Option<Pid>>) {
    for group in runs.values().flatten() {
        _ = kill_process_group(*group, Signal::KILL);
    }

    // A process may spawn another one just before it is killed, so repeat the search until it finds no new process.
    let mut killed = BTreeSet::new();
    loop {
        let count_before = killed.len();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            if let Some(process) = entry.file_name().to_str().and_then(parse_pid)
                && let Ok(environment) = fs::read(entry.path().join("environ"))
                && mark_in(&environment).is_some_and(|mark| runs.contains_key(mark))
            {
                _ = kill_process(process, Signal::KILL);
                killed.insert(process.as_raw_nonzero());
            }
        }
        if killed.len() == count_before {
            return;
        }
    }
}

/// Rejects ids of 1 or less, because `kill` would signal unrelated processes if given such an id.
fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|id| *id > 1)?)
}

fn mark_in(environment: &[u8]) -> Option<&str> {
    let mut variables = environment.split(|byte| *byte == 0);
    variables.find_map(|variable| {
        str::from_utf8(variable).ok()?.strip_prefix(MARK_VARIABLE)?.strip_prefix('=')
    })
}
