//! Measures Corelog and proves that it works. `corelog-bench help` lists the commands.

// Ctrl-C also kills a `tee` that the bench is piped into. The standard print macros would then panic on the closed
// pipe, before the result is stored and the topics are deleted.
#[macro_use(eprintln, print, println)]
extern crate anstream;

mod baseline;
mod demo;
mod harness;
mod neighbours;
mod place;

use std::io;
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};
use corelog_rig::interrupt::{EXIT_INTERRUPTED, Interrupted};

use crate::harness::{EXIT_ERROR, Status};
use crate::place::OnDisk;

#[derive(Parser)]
#[command(name = "corelog-bench", about, version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Harness(harness::Command),
    /// Compare the latency of durable records with the baseline, kill brokers under load, and prove that nothing is
    /// lost
    ///
    /// The first part sends one record at a time, then 10,000 records per second, and then keeps 4 MiB in flight. Each
    /// figure is the median of three rounds, and `ratio` compares it with the baseline that has as many replicas. A
    /// broker can come out slightly ahead, because the baseline is a simple server and not a physical limit. `the disk
    /// alone` fills a new file with 1 MiB writes and a single fsync, whereas the cluster writes and fsyncs every record
    /// three times on that one disk.
    ///
    /// The second part kills the leader of the busiest lane, then another broker, and finally all of them. The command
    /// exits with 0 only if every record that was acknowledged at `quorum_durable` is still there.
    Demo(OnDisk<demo::Arguments>),
    /// Measure the baseline: the lowest latency and CPU cost that a broker could reach on this machine
    Baseline(OnDisk<baseline::Arguments>),
    /// Measure one application alone, and next to each of eleven noisy neighbours. Also works on Kafka
    ///
    /// This application, the victim, has one operation of each activity in flight. `produce` stores 100 durable records
    /// per second. `group` stores, reads and commits a record, `transaction` commits one, and `job` stores, leases and
    /// accepts one, each 25 times per second. These four are marked SLOW if their p99 is above 10 ms, and more than 3
    /// times as high as alone. Once per second, `start` connects and uses a new transactional id and group, and `admin`
    /// creates and deletes a topic.
    ///
    /// The `native` rows use Corelog's client, and the `kafka` rows use Kafka's protocol without a client library. For
    /// those, a retriable error only adds latency, whereas a closed connection is an error. The neighbours connect from
    /// the victim's address, and run at idle priority.
    ///
    /// Exits with 1 on an error, a duplicate or a lost record, or if the broker's memory exceeds its idle usage plus
    /// 1.25 times the budgets of its shards. Latency does not affect the exit code.
    Neighbours(OnDisk<neighbours::Arguments>),
}

fn main() -> ExitCode {
    corelog_manual::write_if_asked(Arguments::command);
    let level = std::env::var("CORELOG_LOG").ok().and_then(|level| level.parse().ok());
    tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::ERROR))
        .with_writer(io::stderr)
        .init();
    let arguments: Arguments =
        corelog_manual::parse_arguments().unwrap_or_else(|error| error.exit());
    match run(arguments.command) {
        Ok(status) => status.into(),
        Err(error) => {
            eprintln!("corelog-bench: {error:#}");
            if error.is::<Interrupted>() { EXIT_INTERRUPTED.into() } else { EXIT_ERROR.into() }
        }
    }
}

fn run(command: Command) -> Result<Status> {
    // Reject an invalid `CORELOG_RUNTIME_IO` before any command relies on it.
    corelog_rig::brokers::io::choose()?;
    match command {
        Command::Harness(command) => harness::run(command),
        Command::Demo(command) => command.run(demo::run).map(Status::passed_if),
        Command::Baseline(command) => command.run(baseline::report).map(|()| Status::Passed),
        Command::Neighbours(command) => command.run(neighbours::run).map(Status::passed_if),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_of_commands_is_current() {
        corelog_manual::reference::assert_commands(Arguments::command());
    }
}
