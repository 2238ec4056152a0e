//! `corelog queue work`: runs a program for each job.

use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use corelog::Admin;
use corelog::queue::Job;
use rustix::process::Signal;

use super::arguments::Work;
use super::guard::Guard;
use super::{ensure_queue, of_queue};
use crate::consume::member::catch_interrupt;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result, warn};

/// The exit code with which a program rejects its job: `EX_DATAERR` of `sysexits.h`.
const EXIT_REJECT: i32 = 65;
/// Interval between checks of a running job's lease and age.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// Interval between broker connectivity checks, and the timeout of one check.
const CONTACT_PERIOD: Duration = Duration::from_millis(1_500);

/// How a job's program ended.
enum End {
    Exited(ExitStatus),
    /// The program was killed after `--processing-max`.
    TimedOut,
    /// The program was killed, because its job may now be leased to another worker.
    LeaseEnded,
}

pub fn run(context: &Context, is_json: bool, work: &Work) -> Result<()> {
    let (client, failure) = (
        context.connect_with(|builder| builder.close_timeout(context.close_timeout()))?,
        of_queue(&work.name),
    );
    let config = work.name.config().processing_max(work.processing_max);
    ensure_queue(&context.admin(&client), &config).map_err(&failure)?;
    let shutdown = catch_interrupt()
        .map_err(|error| Failure::new(Exit::Refused, format!("cannot catch signals: {error}")))?;
    let guard = Guard::start().map_err(|error| {
        Failure::new(Exit::Refused, format!("cannot start the guard of the jobs: {error}"))
    })?;

    let (program, start_error) = (work.command[0].display(), OnceLock::new());
    let runner = client.worker(config).concurrency(work.concurrency.into());
    let handler = |job: Job| {
        let (receipt, delivery) = (job.receipt(), job.deliveries());
        let name = format!("job {}:{}, delivery {delivery}", receipt.partition, receipt.offset);
        let fail = |job: Job, reason: String| {
            warn(is_json, &format!("{name}, has failed: {reason}"));
            job.fail(&reason);
        };
        match execute(work, &guard, &job) {
            Ok(End::Exited(status)) if status.success() => {}
            Ok(End::Exited(status)) if status.code() == Some(EXIT_REJECT) => {
                warn(is_json, &format!("{name}, is rejected: {program} ended with {status}"));
                job.reject(&format!("the program ended with {status}"));
            }
            // On shutdown, a service manager may send SIGTERM to the programs as well as to this process. The job is
            // not at fault, so release it without counting the delivery.
            Ok(End::Exited(status))
                if status.signal() == Some(Signal::TERM.as_raw()) && is_set_soon(&shutdown) =>
            {
                _ = job.give_back()
            }
            Ok(End::Exited(status)) => fail(job, format!("{program} ended with {status}")),
            Ok(End::TimedOut) => fail(job, format!("{program} was killed after --processing-max")),
            Ok(End::LeaseEnded) => {
                warn(
                    is_json,
                    &format!(
                        "{name}, was canceled or released, or its lease has expired: {program} was killed"
                    ),
                );
                job.give_back();
            }
            // The program could not be run, perhaps because of a typo in the command. Stop the worker, because
            // otherwise every job would fail until it reached its delivery limit.
            Err(error) => {
                shutdown.store(true, Ordering::Relaxed);
                _ = start_error.set(error);
                job.give_back();
            }
        }
        Ok(())
    };
    let outcome = std::thread::scope(|scope| {
        let (running, has_ended) = channel::<()>();
        let admin = client.admin().timeout(CONTACT_PERIOD);
        scope.spawn(move || report_outages(&admin, &work.name.topic, is_json, &has_ended));
        let outcome = runner.run_on_threads(&shutdown, handler);
        drop(running);
        outcome
    });
    if let Some(error) = start_error.get() {
        return Err(Failure::new(Exit::Input, format!("cannot run {program}: {error}"))
            .fix("check the command after `--`; its jobs are back in the queue"));
    }
    outcome.map_err(|error| failure(error.error))
}

/// Runs the program with the job's value on its stdin, and waits for it to exit.
fn execute(work: &Work, guard: &Guard, job: &Job) -> io::Result<End> {
    let (receipt, mut command) = (job.receipt(), Command::new(&work.command[0]));
    command.args(&work.command[1..]).stdin(Stdio::piped());
    command.env("CORELOG_JOB_TOPIC", &work.name.topic);
    command.env("CORELOG_JOB_PARTITION", receipt.partition.to_string());
    command.env("CORELOG_JOB_OFFSET", receipt.offset.to_string());
    command.env("CORELOG_JOB_DELIVERY", job.deliveries().to_string());
    // If the key cannot be stored in an environment variable, passing it would keep the program from starting.
    let key = job.key().and_then(|key| str::from_utf8(key).ok());
    match key.filter(|key| key.len() <= 4_096 && !key.contains('\0')) {
        Some(key) => command.env("CORELOG_JOB_KEY", key),
        None => command.env_remove("CORELOG_JOB_KEY"),
    };

    // The separate process group also shields the program from the terminal's Ctrl-C.
    let mut run = guard.watch(&mut command);
    let mut child = spawn(&mut command)?;
    run.on_started(&child);

    let run = &run;
    let (running, has_ended) = channel::<()>();
    let begin = Instant::now();
    std::thread::scope(|scope| {
        let killer = scope.spawn(move || {
            while has_ended.recv_timeout(CHECK_PERIOD) == Err(RecvTimeoutError::Timeout) {
                let end = match begin.elapsed() >= work.processing_max {
                    true => End::TimedOut,
                    false if job.has_lease_ended() => End::LeaseEnded,
                    false => continue,
                };
                run.kill();
                return Some(end);
            }
            None
        });
        if let Some(mut input) = child.stdin.take() {
            // A program does not have to read its input. Only its exit code matters.
            _ = input.write_all(job.value().unwrap_or_default());
        }
        let status = child.wait()?;
        drop(running);
        // The children of a failed program would otherwise run alongside the job's next delivery.
        if !status.success() {
            run.kill();
        }

        // The program may have exited on its own just before the signal.
        let killed = killer.join().ok().flatten().filter(|_| status.code().is_none());
        Ok(killed.unwrap_or(End::Exited(status)))
    })
}

/// Starts the program of a job.
fn spawn(command: &mut Command) -> io::Result<Child> {
    // If the guard is killed together with the worker, the parent-death signal still kills the program itself. macOS
    // has no such call.
    #[cfg(target_os = "linux")]
    {
        use std::os::unix::process::CommandExt;

        use rustix::process::set_parent_process_death_signal;
        // SAFETY: the closure makes one system call with plain numbers, which is allowed between fork and exec.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    }

    // macOS creates a pipe and marks it close-on-exec in two calls. A program that starts between the two calls would
    // inherit the stdin of another job, and keep it open.
    static SPAWNING: Mutex<()> = Mutex::new(());
    let _guard = cfg!(target_os = "macos").then(|| SPAWNING.lock());
    command.spawn()
}

/// Waits briefly and then reads the shutdown flag, because this process may receive the signal a moment after the job's
/// program does.
fn is_set_soon(flag: &AtomicBool) -> bool {
    std::thread::sleep(CHECK_PERIOD);
    flag.load(Ordering::Relaxed)
}

/// Reports when the queue's broker stops responding, and when the broker is back. The runner itself waits out outages
/// silently.
fn report_outages(admin: &Admin, topic: &str, is_json: bool, has_ended: &Receiver<()>) {
    let mut was_reachable = true;
    while has_ended.recv_timeout(CONTACT_PERIOD) == Err(RecvTimeoutError::Timeout) {
        let result = admin.list_queues(topic);
        match (&result, was_reachable) {
            (Err(error), true) => warn(
                is_json,
                &format!("the queue is not responding; this worker keeps retrying: {error}"),
            ),
            (Ok(_), false) => warn(is_json, "the queue is responding again"),
            _ => {}
        }
        was_reachable = result.is_ok();
    }
}
