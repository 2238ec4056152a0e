//! System calls that the standard library lacks: affinity, priorities and limits, file system and process information,
//! signals, mounts, and epoll with nanosecond timeouts.
//!
//! This file contains all of this crate's `unsafe` code, except for the baseline's io_uring.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::process::{self, Resource, Rlimit, Signal};
use rustix::thread::{CpuSet, set_current_timer_slack};
use rustix::time::{ClockId, Timespec, clock_gettime};

/// Converts the result of a system call that returns 0 on success and -1 on failure.
fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Pins the calling thread to one core.
pub fn pin_to(cpu: usize) -> io::Result<()> {
    pin_to_any(&[cpu])
}

/// Pins the calling thread to these cores. Threads and processes that it starts later inherit the affinity.
pub fn pin_to_any(cpus: &[usize]) -> io::Result<()> {
    if let Some(cpu) = cpus.iter().find(|cpu| **cpu >= CpuSet::MAX_CPU) {
        return Err(io::Error::other(format!("cpu {cpu} does not fit in a cpu set")));
    }
    corelog_tuning::pin_thread(cpus)
}

/// Makes the calling thread's timers precise. By default they may fire 50 µs late.
pub fn precise_timers() {
    _ = set_current_timer_slack(NonZero::new(1));
}

/// Gives the calling thread the lowest priority.
pub fn lowest_priority() -> io::Result<()> {
    // On Linux, niceness is per thread.
    Ok(process::setpriority_process(None, 19)?)
}

/// Makes the calling thread yield its core as soon as an ordinary thread wakes up.
///
/// [`lowest_priority`] is not enough: a lowest-priority thread still finishes its time slice, and 70 of them have the
/// same scheduler weight as one ordinary thread.
pub fn run_only_when_idle() -> io::Result<()> {
    // SAFETY: the struct contains only integers.
    let parameters: libc::sched_param = unsafe { std::mem::zeroed() };
    // SAFETY: the call only reads the parameters. On Linux it affects only this thread.
    check(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &parameters) })
}

/// Gives each thread of this process its own glibc malloc arena. Call this before the threads start.
///
/// By default, threads share eight arenas per core. A thread that has called [`run_only_when_idle`] can be preempted
/// while it holds an arena's lock, and an ordinary thread then blocks in `malloc` for seconds.
pub fn separate_malloc_arenas() {
    // SAFETY: the call only sets an allocator limit, under the allocator's lock.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1_024);
    }
}

/// Raises the open file limit to `wanted`.
///
/// # Errors
/// If the host does not allow that many.
pub fn demand_open_files(wanted: u64) -> Result<()> {
    let Rlimit { current, maximum } = process::getrlimit(Resource::Nofile);
    let raise = |limit: Option<u64>| limit.map(|limit| limit.max(wanted));
    // Only root may raise the hard limit.
    let raised = Rlimit { current: raise(current), maximum: raise(maximum) };
    ensure!(
        process::setrlimit(Resource::Nofile, raised).is_ok(),
        "{wanted} descriptors are needed, and the host allows {}: raise the limit (ulimit -Hn), or ask for \
         fewer connections",
        maximum.unwrap_or(u64::MAX)
    );
    Ok(())
}

/// Major and minor number of a file's device.
pub fn device_of(path: &Path) -> io::Result<(u32, u32)> {
    use std::os::unix::fs::MetadataExt;
    let device = std::fs::metadata(path)?.dev();
    Ok((libc::major(device), libc::minor(device)))
}

/// A socket event, with the token that the socket was registered with.
#[derive(Clone, Copy, Debug)]
pub struct Ready {
    pub token: usize,
    pub readable: bool,
}

/// Level-triggered readiness polling for a set of sockets.
pub struct Epoll {
    descriptor: OwnedFd,
}

impl Epoll {
    pub fn new() -> io::Result<Self> {
        Ok(Self { descriptor: epoll::create(epoll::CreateFlags::CLOEXEC)? })
    }

    pub fn add(&self, socket: &impl AsFd, token: usize) -> io::Result<()> {
        Ok(epoll::add(&self.descriptor, socket, EventData::new_u64(token as u64), EventFlags::IN)?)
    }

    /// Sets whether epoll reports that the socket is writable.
    pub fn want_write(&self, socket: &impl AsFd, token: usize, want: bool) -> io::Result<()> {
        let interest = if want { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
        Ok(epoll::modify(&self.descriptor, socket, EventData::new_u64(token as u64), interest)?)
    }

    /// Waits until events are ready, the timeout expires or a signal arrives. Calls `on_ready` for each event.
    pub fn wait(&self, timeout: Duration, mut on_ready: impl FnMut(Ready)) -> io::Result<()> {
        let timeout = Timespec::try_from(timeout).ok();
        let mut room = [MaybeUninit::<epoll::Event>::uninit(); 64];
        let (events, _) = match epoll::wait(&self.descriptor, &mut room, timeout.as_ref()) {
            Err(rustix::io::Errno::INTR) => return Ok(()),
            events => events?,
        };
        for &mut epoll::Event { flags, data, .. } in events {
            let readable = flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR);
            on_ready(Ready { token: data.u64() as usize, readable });
        }
        Ok(())
    }
}

/// Performs a socket read or write. Returns `None` if the call would block or the socket's timeout expired.
pub fn unless_blocked<T>(call: impl FnMut() -> io::Result<T>) -> io::Result<Option<T>> {
    match uninterrupted(call) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        done => done.map(Some),
    }
}

/// Retries a call that was interrupted by a signal. Even SIGSTOP and SIGCONT interrupt a read that has a timeout.
pub(crate) fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// User and system time of this process so far.
pub fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Ensures that the command's process receives SIGKILL when the thread that spawned it exits for any reason.
pub fn end_with_parent(command: &mut Command) {
    // SAFETY: the closure makes one system call with integer arguments, which is allowed between fork and exec.
    unsafe {
        command.pre_exec(|| Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?))
    };
}

/// Moves the calling thread into a new mount namespace, which the processes that it starts will share. The mounts are
/// removed once the thread and all those processes have exited.
///
/// # Errors
/// If the process is not running as root.
pub fn keep_mounts() -> io::Result<()> {
    // SAFETY: the call takes an integer and no pointers.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    let (null, all) = (std::ptr::null(), c"/".as_ptr());
    // SAFETY: the path is NUL-terminated, and the other pointers may be null when changing mount propagation.
    check(unsafe { libc::mount(null, all, null, libc::MS_REC | libc::MS_PRIVATE, null.cast()) })
}

/// Runs a program to completion. The error includes the command line and the program's error message.
pub fn run(command: &mut Command) -> Result<()> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", message.trim());
    Ok(())
}

/// Waits for the result of a thread. A panic becomes an error.
pub fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|_| bail!("a thread of the bench panicked"))
}

/// Reads a file in `/proc` or `/sys` and trims whitespace. Returns an empty string if the file cannot be read.
pub fn fact(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// The value from the first matching `name: value` line of a `/proc` or `/sys` file.
pub fn field(path: &str, name: &str) -> Option<String> {
    let text = fact(path);
    let (_, value) = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'))?;
    Some(value.trim().to_owned())
}

/// Reads a [`field`] that holds a size in kB, and returns the size in bytes. Returns 0 if the field is missing.
pub fn field_bytes(path: &str, name: &str) -> u64 {
    let kib = field(path, name).and_then(|value| value.strip_suffix(" kB")?.parse().ok());
    kib.unwrap_or(0_u64) * 1024
}

/// Number of CPUs in the machine, including those that this thread may not use.
pub fn processors() -> usize {
    // SAFETY: the call takes and returns only integers.
    let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    count.max(1) as usize
}

/// The user and system time that another process has used so far, in seconds. Returns 0 if the process has exited.
pub fn cpu_seconds_of(process: u32) -> f64 {
    cpu_seconds_in(&format!("/proc/{process}/stat"))
}

/// The user and system time of each thread in this process, in seconds, keyed by thread id.
pub fn cpu_seconds_by_thread() -> BTreeMap<String, f64> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let ids = threads.filter_map(|thread| thread.file_name().into_string().ok());
    ids.map(|id| (id.clone(), cpu_seconds_in(&format!("/proc/self/task/{id}/stat")))).collect()
}

fn cpu_seconds_in(stat_file: &str) -> f64 {
    let text = fact(stat_file);
    // The name, in parentheses, may contain anything. The times are the 12th and 13th field after it.
    let rest = text.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks =
        rest.split_whitespace().skip(11).take(2).filter_map(|word| word.parse::<f64>().ok());
    ticks.sum::<f64>() / rustix::param::clock_ticks_per_second() as f64
}
