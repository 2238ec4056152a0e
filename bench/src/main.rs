//! Measures Corelog and proves that it works. `corelog-bench help` lists the commands.

mod brokers;
mod bucket;
mod conditions;
mod demo;
mod faults;
mod floor;
mod groups;
mod harness;
mod history;
mod hostile;
mod interrupt;
mod latency;
mod load;
mod neighbours;
mod os;
mod place;
mod queues;
mod report;
mod rounds;
mod schedule;
mod space;
mod storm;

use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};

use crate::interrupt::{EXIT_INTERRUPTED, Interrupted};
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
    /// Measure a durable record beside the floor, kill brokers under load, and prove that nothing is lost
    Demo(OnDisk<demo::Arguments>),
    /// Measure the least that such a broker could cost on this machine
    Floor(OnDisk<floor::Arguments>),
    /// Run a test with faults or overload on real brokers. Exits with 0 only if all its bounds are met
    #[command(subcommand, subcommand_value_name = "NAME", subcommand_help_heading = "Checks")]
    Check(Check),
    /// Run one member for `check groups`
    #[command(hide = true)]
    GroupMember { brokers: Vec<SocketAddr> },
    /// Run one worker for `check queues`
    #[command(hide = true)]
    QueueWorker { brokers: Vec<SocketAddr> },
}

#[derive(Subcommand)]
enum Check {
    /// Kill a broker under load, again and again, and check everything that it had acknowledged
    KillCycles(OnDisk<faults::kill::Arguments>),
    /// Kill, freeze and cut off the brokers of a cluster under load, one after another, and check the whole history
    ClusterFaults(faults::cluster::Arguments),
    /// Measure a healthy client beside malformed frames, then beside idle and very slow connections
    Hostile(OnDisk<hostile::Arguments>),
    /// Measure a producer beside a storm of TLS handshakes and wrong passwords, and the memory that TLS takes
    Storm(OnDisk<storm::Arguments>),
    /// Measure one application alone, and beside each of eleven careless ones; also on Kafka
    Neighbours(OnDisk<neighbours::Arguments>),
    /// Serve 10,000 topics to 5,000 groups from one broker, before and after a kill
    FullSize(OnDisk<neighbours::full_size::Arguments>),
    /// Measure what cleaning costs producers, and fill and free a small disk again and again
    Space(OnDisk<space::Arguments>),
    /// Measure readers of a bucket, producers beside its uploads, and a broker whose history grows
    Bucket(OnDisk<bucket::Arguments>),
    /// Disturb the members of a consumer group, then measure 10,000 idle groups and their failover
    Groups(OnDisk<groups::Arguments>),
    /// Kill the workers and leaders of a queue, then measure its rate and a million delayed records
    Queues(OnDisk<queues::Arguments>),
    /// Measure the harness itself, against a server that only echoes
    Harness {
        /// Length of each measurement
        #[arg(long, default_value_t = 2.0)]
        seconds: f64,
    },
}

fn main() -> ExitCode {
    corelog_manual::write_if_asked(Arguments::command);
    let level = std::env::var("CORELOG_LOG").ok().and_then(|level| level.parse().ok());
    tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::ERROR))
        .with_writer(io::stderr)
        .init();
    match run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("corelog-bench: {error:#}");
            if error.is::<Interrupted>() { EXIT_INTERRUPTED.into() } else { ExitCode::FAILURE }
        }
    }
}

/// Returns whether everything was as it should be.
fn run(command: Command) -> Result<bool> {
    // Rejects a wrong `CORELOG_RUNTIME_IO` before any command relies on it.
    brokers::io::choose()?;
    match command {
        Command::Harness(command) => harness::run(command),
        Command::Demo(command) => command.run(demo::run),
        Command::Floor(command) => command.run(floor::report).map(|()| true),
        Command::Check(check) => run_check(check),
        Command::GroupMember { brokers } => groups::member::run(&brokers),
        Command::QueueWorker { brokers } => queues::faults::work(&brokers),
    }
}

/// Returns whether all bounds of the check are met.
fn run_check(check: Check) -> Result<bool> {
    match check {
        Check::KillCycles(command) => command.run(faults::kill::run),
        Check::ClusterFaults(arguments) => faults::cluster::run(&arguments),
        Check::Hostile(command) => command.run(hostile::run),
        Check::Storm(command) => command.run(storm::run),
        Check::Neighbours(command) => command.run(neighbours::run),
        Check::FullSize(command) => command.run(neighbours::full_size::run),
        Check::Space(command) => command.run(space::run),
        Check::Bucket(command) => command.run(bucket::run),
        Check::Groups(command) => command.run(groups::run),
        Check::Queues(command) => command.run(queues::run),
        Check::Harness { seconds } => harness::null::run(seconds),
    }
}

fn seed_from_clock() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(1, |time| time.as_nanos() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_of_commands_is_current() {
        corelog_manual::reference::assert_commands(Arguments::command());
    }
}
