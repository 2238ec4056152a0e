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
    Demo(OnDisk<demo::Arguments>),
    /// Measure the baseline: the lowest latency and CPU cost that a broker could reach on this machine
    Baseline(OnDisk<baseline::Arguments>),
    /// Measure one application alone, and next to each of eleven noisy neighbours. Also works on Kafka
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
