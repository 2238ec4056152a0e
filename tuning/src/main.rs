//! `corelog-tune`: checks whether a host is suitable for the broker.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use corelog_tuning::{Wanted, inspect};

#[derive(Parser)]
#[command(version, about = "Checks whether a host is suitable for the Corelog broker.")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Prints facts about the host, and unmet requirements. Exits with 1 if the broker cannot run.
    Inspect {
        /// Data directories to check.
        #[arg(value_name = "DIRECTORY", default_value = ".")]
        directories: Vec<PathBuf>,
        /// Number of shards; 0 for one per core.
        #[arg(long, default_value_t = 0)]
        shards: usize,
        /// Registered I/O memory of one shard, bytes.
        #[arg(long, default_value_t = 10 << 20)]
        io_bytes: u64,
        /// Free space that each directory must have, bytes.
        #[arg(long, default_value_t = 1 << 30)]
        free_bytes_min: u64,
        /// Prints one JSON object instead of a table.
        #[arg(long)]
        json: bool,
    },
}

fn main() -> ExitCode {
    let Command::Inspect { directories, shards, io_bytes, free_bytes_min, json } =
        Arguments::parse().command;
    let report =
        inspect(&Wanted { directories, shards, cores: Vec::new(), io_bytes, free_bytes_min });
    let text = if json { format!("{}\n", serde_json::json!(report)) } else { report.to_table() };
    // If stdout is closed, the exit code still shows the result.
    _ = std::io::stdout().write_all(text.as_bytes());
    if report.refusal().is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
