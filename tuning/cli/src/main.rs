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
    ///
    /// After `probe`, each property whose effect it could measure has a `measured` line. The effect of the I/O
    /// scheduler and of sysctls shows only in `prove --with-host`. Like every command, this one exits with 2 if it
    /// fails itself.
    Inspect(inspect::Arguments),
    /// Measure disk, cores and network, and write capacity.toml
    ///
    /// Durable writes of 4 KiB to 1 MiB are measured with the broker's I/O backend, with fdatasync and with O_DSYNC,
    /// and with 1 and 4 in flight, on written, preallocated and growing files. The probe reports an fsync that is
    /// faster than the medium allows. It also measures sequential and random I/O, each core's wake-up delay and
    /// checksum rate, memory copies, messages between up to 16 cores, and one TCP connection. Finally, one shard runs
    /// at four rates and with three record sizes.
    Probe(probe::Arguments),
    /// Propose a layout with a reason for every line, and write layout.toml
    ///
    /// Shards prefer isolated cores, then fast cores, then the NUMA node of the network card, and use SMT siblings
    /// last. If the probe has found that the disk throttles small writes, the layout sets `log.disk_iops` to the
    /// measured rate.
    Plan(plan::Arguments),
    /// Run a scenario alternately on two layouts, and report which is better
    ///
    /// Each measurement runs the first --seconds of the scenario, and injects no faults. If only one layout defines the
    /// scenario's pool, the other broker serves those topics on its ordinary shards. --with-host leaves out resource
    /// limits and the cores of other programs.
    Prove(prove::Arguments),
    /// List the host changes that a layout requires; make them with --yes
    ///
    /// The old values are first saved in /run/corelog-tune/journal.toml. If one change fails, all are rolled back,
    /// except that an interrupt that the kernel refuses to move is just skipped.
    Apply(apply::Arguments),
    /// Restore every value that `apply` has changed
    ///
    /// An interrupt gets its original affinity mask back, and the kernel then picks a core within that mask.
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
