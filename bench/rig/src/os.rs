//! System calls that the standard library does not have: affinity, priorities and limits, facts about file systems and
//! processes, signals, mounts, and epoll with timeouts in nanoseconds.
//!
//! This file has all the `unsafe` of this crate, except for the floor's ring.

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
use rustix::thread::{CpuSet, sched_setaffinity, set_current_timer_slack};
use rustix::time::{ClockId, Timespec, clock_gettime};

/// The result of a system call that returns 0, or -1 and an error.
fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Pins the calling thread to one core.
pub fn pin_to(cpu: usize) -> io::Result<()> {
    pin_to_any(&[cpu])
}

/// Pins the calling thread to these cores, and the threads and processes that it starts from now on.
pub fn pin_to_any(cpus: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for &cpu in cpus {
        if cpu >= CpuSet::MAX_CPU {
            return Err(io::Error::other(format!("cpu {cpu} is beyond what a cpu set can name")));
        }
        set.set(cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Lets the calling thread wake up on time. By default it may be 50 µs late.
pub fn precise_timers() {
    _ = set_current_timer_slack(NonZero::new(1));
}

/// Gives the calling thread the lowest priority.
pub fn lowest_priority() -> io::Result<()> {
    // On Linux, niceness belongs to a thread.
    Ok(process::setpriority_process(None, 19)?)
}

/// Makes the calling thread give up its core as soon as an ordinary thread wakes.
///
/// [`lowest_priority`] does not: such a thread finishes its time slice, and 70 of them weigh as much as an ordinary one.
pub fn run_only_when_idle() -> io::Result<()> {
    // SAFETY: the struct has only integers.
    let parameters: libc::sched_param = unsafe { std::mem::zeroed() };
    // SAFETY: the call only reads the parameters. On Linux it concerns only this thread.
    check(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &parameters) })
}

/// Gives each of this process's threads an arena of glibc's allocator. Call it before they start.
///
/// By default, threads share eight arenas for each core. A thread of [`run_only_when_idle`] can lose
/// its core while it holds the lock of one. An ordinary thread then waits for seconds in `malloc`.
pub fn separate_malloc_arenas() {
    // SAFETY: the call only sets a limit of the allocator, under the allocator's lock.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1_024);
    }
}

/// Raises the limit of open descriptors to `wanted`.
///
/// # Errors
/// The host allows fewer.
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

/// An event of a socket, with the token that it was registered with.
#[derive(Clone, Copy, Debug)]
pub struct Ready {
    pub token: usize,
    pub readable: bool,
}

/// Level-triggered readiness of some sockets.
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

    /// Whether to report when the socket is writable.
    pub fn want_write(&self, socket: &impl AsFd, token: usize, want: bool) -> io::Result<()> {
        let interest = if want { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
        Ok(epoll::modify(&self.descriptor, socket, EventData::new_u64(token as u64), interest)?)
    }

    /// Waits until there are events, the time is over, or a signal comes. `on_ready` gets each event.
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

/// Reads or writes a socket. `None`: the call would block, or the socket's timeout is over.
pub fn unless_blocked<T>(call: impl FnMut() -> io::Result<T>) -> io::Result<Option<T>> {
    match uninterrupted(call) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        done => done.map(Some),
    }
}

/// Repeats a call that a signal has interrupted. SIGSTOP and SIGCONT also interrupt a read with a timeout.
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

/// The command's process gets SIGKILL when the thread that starts it ends, however it ends.
pub fn end_with_parent(command: &mut Command) {
    // SAFETY: the closure makes one system call with plain numbers, which is allowed between fork and exec.
    unsafe {
        command.pre_exec(|| Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?))
    };
}

/// Gives the calling thread, and the processes that it starts, their own mounts. They are unmounted when the last of
/// these ends.
///
/// # Errors
/// Without root.
pub fn keep_mounts() -> io::Result<()> {
    // SAFETY: takes a number; no memory is passed.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    let (null, all) = (std::ptr::null(), c"/".as_ptr());
    // SAFETY: the path ends with a zero, and the others may be null for a change of how mounts are passed on.
    check(unsafe { libc::mount(null, all, null, libc::MS_REC | libc::MS_PRIVATE, null.cast()) })
}

/// Runs a program to its end. An error has the command line and the program's message.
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

/// The text of a file in `/proc` or `/sys`, without surrounding white space; empty if it cannot be read.
pub fn fact(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// The value in the first line `name: value` of such a file.
pub fn field(path: &str, name: &str) -> Option<String> {
    let text = fact(path);
    let (_, value) = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'))?;
    Some(value.trim().to_owned())
}

/// A [`field`] with a size in kB, as bytes; 0 if there is none.
pub fn field_bytes(path: &str, name: &str) -> u64 {
    let kib = field(path, name).and_then(|value| value.strip_suffix(" kB")?.parse().ok());
    kib.unwrap_or(0_u64) * 1024
}

/// Processors of the machine, including those that this thread may not use.
pub fn processors() -> usize {
    // SAFETY: takes a number and gives one.
    let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    count.max(1) as usize
}

/// User and system time of another process so far, seconds; 0 if it has exited.
pub fn cpu_seconds_of(process: u32) -> f64 {
    cpu_seconds_in(&format!("/proc/{process}/stat"))
}

/// The same for each thread of this process, by its id.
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
