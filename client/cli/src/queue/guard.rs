//! Ends all processes of a job that its worker has lost. The job is delivered again, and must not run twice at a time.
//!
//! A killed worker cannot clean up. So it starts a second process, the *guard*, and tells it through a pipe which jobs
//! run. The pipe closes however the worker ends, and the guard then kills the jobs that are left.
//!
//! A job's processes are those of its process group. Programs such as `timeout` and `setsid` leave that group. On Linux
//! they are found by the job's *mark*, an environment variable that they have inherited.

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

/// This program is the guard if it is started under this name.
const GUARD_NAME: &str = "job-guard";
const MARK_VARIABLE: &str = "CORELOG_JOB_RUN";

/// The worker's handle of its guard.
pub struct Guard {
    process: Child,
    /// The start of each mark. It has the time too, since process ids are used again.
    worker: String,
    run_count: AtomicU64,
}

/// One run of a job's program. The guard knows of it until it is dropped.
pub struct Run<'a> {
    guard: &'a Guard,
    mark: String,
    group: Option<Pid>,
}

impl Guard {
    pub fn start() -> io::Result<Self> {
        // Through this link the guard gets another process name, so `pkill corelog` leaves it to its work.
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

    /// Marks a command, and gives it a process group of its own. Call it before the command is started.
    pub fn watch(&self, command: &mut Command) -> Run<'_> {
        let number = self.run_count.fetch_add(1, Ordering::Relaxed);
        let mark = format!("{}-{number}", self.worker);
        command.env(MARK_VARIABLE, &mark).process_group(0);
        self.tell(&mark, "starts");
        Run { guard: self, mark, group: None }
    }

    /// Sends one line. A pipe keeps so short a write in one piece, so the threads need no lock.
    fn tell(&self, mark: &str, event: &str) {
        if let Some(mut pipe) = self.process.stdin.as_ref() {
            // The worker can go on without its guard.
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

/// If this process was started as a guard, does that work and exits.
pub fn serve_if_asked() {
    if std::env::args_os().next().is_none_or(|name| name != GUARD_NAME) {
        return;
    }
    // A service manager sends its signal to all processes, and the worker then still finishes its jobs.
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

/// `runs` has the process group of each mark, if it is known.
fn kill_runs(runs: &BTreeMap<String, Option<Pid>>) {
    for group in runs.values().flatten() {
        _ = kill_process_group(*group, Signal::KILL);
    }

    // A process may start another one just before it is killed. So the search goes on until it finds no new process.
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

/// Refuses the ids up to 1, with which `kill` would reach other processes.
fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|id| *id > 1)?)
}

fn mark_in(environment: &[u8]) -> Option<&str> {
    let mut variables = environment.split(|byte| *byte == 0);
    variables.find_map(|variable| {
        str::from_utf8(variable).ok()?.strip_prefix(MARK_VARIABLE)?.strip_prefix('=')
    })
}
