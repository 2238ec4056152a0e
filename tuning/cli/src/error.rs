//! The errors that make a command fail.

use std::io;
use std::path::{Path, PathBuf};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("Cannot {action} {path}: {source}.{}", hint(source))]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{path} cannot be used: {reason}")]
    Content { path: PathBuf, reason: String },
    #[error("Cannot measure {subject}: {source}.")]
    Measurement { subject: String, source: io::Error },
    #[error("Cannot read the load of the cluster: {0}.")]
    Cluster(String),
    #[error("Cannot plan: {0}.")]
    Plan(String),
    #[error(
        "corelog-bench is neither beside this program nor in PATH: run `cargo build --release`, or give --bench."
    )]
    BenchMissing,
    #[error("{program} has failed: {reason}")]
    Bench { program: PathBuf, reason: String },
    #[error("{0} All changes of this command were rolled back.")]
    RolledBack(Box<Error>),
    #[error(
        "{count} of the values were not restored. They stay in {journal}: run `corelog-tune revert` again."
    )]
    NotRestored { count: usize, journal: PathBuf },
    #[error(
        "An installed layout hides the shards' cores from this command. Run it with `systemd-run --scope --slice {slice}`."
    )]
    Fenced { slice: &'static str },
    #[error("Interrupted.")]
    Interrupted,
}

impl Error {
    /// Returns a function for `map_err`. `action` completes "Cannot ... PATH".
    pub fn file<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> Self {
        move |source| Self::File { action, path: path.to_owned(), source: source.into() }
    }

    pub fn content(path: &Path, reason: impl ToString) -> Self {
        Self::Content { path: path.to_owned(), reason: reason.to_string() }
    }

    /// Returns a function for `map_err`. `subject` completes "Cannot measure".
    pub fn measuring(subject: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Measurement { subject: subject.into(), source }
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => " This needs more privileges.",
        _ => "",
    }
}
