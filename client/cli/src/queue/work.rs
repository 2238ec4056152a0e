//! `corelog queue work`: runs a program for each job.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, channel};

use corelog::queue::{Job, QueueConfig};
use rustix::process::{Pid, Signal, kill_process_group};

use super::arguments::Work;
use super::{ensure_queue, of_queue};
use crate::consume::member::catch_interrupt;
use crate::context::Context;
use crate::failure::{Exit, Failure, warn};

/// The exit code with which a program rejects its job: `EX_DATAERR` of `sysexits.h`.
const EXIT_REJECT: i32 = 65;

pub fn run(context: &Context, is_json: bool, work: &Work) -> Result<(), Failure> {
    let (client, failure) = (context.connect()?, of_queue(context, &work.name));
    let config = QueueConfig { processing_max: work.processing_max, ..work.name.config() };
    ensure_queue(&context.admin(&client), &config).map_err(&failure)?;
    let shutdown = catch_interrupt()
        .map_err(|error| Failure::new(Exit::Refused, format!("cannot catch signals: {error}")))?;
    let (program, start_error) = (work.command[0].display(), OnceLock::new());
    let runner = client.worker(config).concurrency(work.concurrency.into());
    let outcome = runner.run_on_threads(&shutdown, |job| {
        let (receipt, delivery) = (job.receipt(), job.deliveries());
        let name = format!("job {}:{}, delivery {delivery}", receipt.partition, receipt.offset);
        match execute(work, &job) {
            Ok(status) if status.success() => {}
            Ok(status) if status.code() == Some(EXIT_REJECT) => {
                warn(is_json, &format!("{name}, is rejected: {program} ended with {status}"));
                job.reject(&format!("the program ended with {status}"));
            }
            Ok(status) => {
                warn(is_json, &format!("{name}, has failed: {program} ended with {status}"));
                job.release();
            }
            // A mistake in the command must not use up the deliveries of every job.
            Err(error) => {
                shutdown.store(true, Ordering::Relaxed);
                _ = start_error.set(error);
                job.give_back();
            }
        }
        Ok(())
    });
    if let Some(error) = start_error.get() {
        return Err(Failure::new(Exit::Input, format!("cannot run {program}: {error}"))
            .fix("check the command after `--`; its jobs are back in the queue"));
    }
    outcome.map_err(|error| failure(error.error))
}

/// Runs the program with the job's value on its stdin, and waits for its end.
fn execute(work: &Work, job: &Job) -> io::Result<ExitStatus> {
    let (receipt, mut command) = (job.receipt(), Command::new(&work.command[0]));
    // Ctrl-C goes to the terminal's process group, and must not kill the running jobs.
    command.args(&work.command[1..]).stdin(Stdio::piped()).process_group(0);
    command.env("CORELOG_JOB_TOPIC", &work.name.topic);
    command.env("CORELOG_JOB_PARTITION", receipt.partition.to_string());
    command.env("CORELOG_JOB_OFFSET", receipt.offset.to_string());
    command.env("CORELOG_JOB_DELIVERY", job.deliveries().to_string());
    // A key that no variable can hold would keep the program from starting.
    let key = job.key().and_then(|key| str::from_utf8(key).ok());
    match key.filter(|key| key.len() <= 4_096 && !key.contains('\0')) {
        Some(key) => command.env("CORELOG_JOB_KEY", key),
        None => command.env_remove("CORELOG_JOB_KEY"),
    };
    let mut child = command.spawn()?;
    let (group, (ended, has_ended)) = (Pid::from_child(&child), channel::<()>());
    std::thread::scope(|scope| {
        // A program that hangs would keep its place for ever.
        scope.spawn(move || {
            if has_ended.recv_timeout(work.processing_max) == Err(RecvTimeoutError::Timeout) {
                _ = kill_process_group(group, Signal::KILL);
            }
        });
        if let Some(mut input) = child.stdin.take() {
            // A program need not read its input. Its exit code decides.
            _ = input.write_all(job.value().unwrap_or_default());
        }
        let status = child.wait();
        drop(ended);
        status
    })
}
