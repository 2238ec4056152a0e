//! `corelog-tune`: inspects and measures a host, proposes a per-core layout, and proves whether it helps.
//!
//! [`host`] reads a machine or its recording. [`probe`] writes a [`capacity`], and [`plan`] turns both into a
//! [`layout`]. Only [`apply`] changes host settings. Brokers are started only through [`mod@bench`]. [`cluster`] reads
//! the load of brokers that are already running.

mod apply;
mod bench;
mod capacity;
mod cluster;
mod error;
mod files;
mod host;
mod inspect;
mod layout;
mod map;
mod plan;
mod probe;
mod prove;
mod text;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use error::Result;

/// Inspects and measures a host, proposes a per-core layout for Corelog, and proves whether it helps
#[derive(Parser)]
#[command(name = "corelog-tune", version)]
#[command(after_help = "Usual order: inspect, probe, plan, prove default layout.toml, apply.")]
enum Command {
    /// Show this host's problems, worst first. Exits with 1 if the broker cannot run
    Inspect(inspect::Arguments),
    /// Measure disk, cores and network, and write capacity.toml
    Probe(probe::Arguments),
    /// Propose a layout with a reason for every line, and write layout.toml
    Plan(plan::Arguments),
    /// Run a scenario alternately on two layouts, and report which is better
    Prove(prove::Arguments),
    /// List the host changes that a layout requires; make them with --yes
    Apply(apply::Arguments),
    /// Restore every value that `apply` has changed
    Revert(apply::Root),
    /// Draw cores, caches, interrupts and shards, in the terminal or as an HTML page
    Map(map::Arguments),
    /// Print the files that `inspect` reads, for use with --host on another machine
    Record(host::Source),
}

fn main() -> ExitCode {
    corelog_manual::write_if_asked(Command::command);
    let command = corelog_manual::parse_arguments().unwrap_or_else(|error| error.exit());
    run(command).unwrap_or_else(|error| {
        text::warn(&error.to_string());
        ExitCode::from(2)
    })
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Inspect(arguments) => return inspect::run(&arguments),
        Command::Probe(arguments) => probe::run(&arguments)?,
        Command::Plan(arguments) => plan::run(&arguments)?,
        Command::Prove(arguments) => prove::run(&arguments)?,
        Command::Apply(arguments) => apply::run(&arguments)?,
        Command::Revert(root) => apply::revert(&root)?,
        Command::Map(arguments) => map::run(&arguments)?,
        Command::Record(source) => {
            let host = source.read()?;
            // The tree remembers each file that the inspection reads.
            inspect::facts(&host, None);
            text::say(&host.tree.recording());
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_of_commands_is_current() {
        corelog_manual::reference::assert_commands(Command::command());
    }
}
