//! Temporary data folders on a real file system that supports direct I/O.

use std::fs::{self};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use corelog_tuning::DirectoryFacts;
use tempfile::TempDir;

/// The arguments of a command that needs a temporary folder for data.
#[derive(Args)]
pub struct OnDisk<A: Args> {
    /// Data folder, on the disk to test (default: under target/)
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    arguments: A,
}

impl<A: Args> OnDisk<A> {
    /// Runs the command in a new folder, and removes the folder afterwards.
    pub fn run<T>(&self, command: impl FnOnce(&A, &Path) -> Result<T>) -> Result<T> {
        command(&self.arguments, temporary_folder(self.dir.as_deref())?.path())
    }
}

/// Creates a folder in `wanted`. The default is the first of the following locations that is on a real file system:
/// `target/`, the working directory, the system's temporary folder, `/var/tmp`.
pub fn temporary_folder(wanted: Option<&Path>) -> Result<TempDir> {
    if let Some(wanted) = wanted {
        fs::create_dir_all(wanted)?;
        return folder_in(wanted).with_context(|| wanted.display().to_string());
    }
    let mut refusals = String::new();
    for candidate in [PathBuf::from("target"), ".".into(), std::env::temp_dir(), "/var/tmp".into()]
    {
        match folder_in(&candidate) {
            Ok(folder) => return Ok(folder),
            Err(error) => refusals.push_str(&format!(" {}: {error}.", candidate.display())),
        }
    }
    bail!("found no folder on a disk that supports direct I/O; name one with --dir.{refusals}")
}

fn folder_in(parent: &Path) -> Result<TempDir> {
    // Make the path absolute, because it is passed to other processes.
    let parent = parent.canonicalize()?;
    let folder = tempfile::Builder::new().prefix("corelog-bench-").tempdir_in(parent)?;
    let facts = DirectoryFacts::gather(folder.path());
    match facts.error.or(facts.direct_io_error) {
        Some(reason) => bail!("no direct I/O on {}: {reason}", facts.file_system),
        None => Ok(folder),
    }
}
