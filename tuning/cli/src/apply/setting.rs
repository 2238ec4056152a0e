//! A single kernel setting that can be read and written at run time.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Component, Path, PathBuf};

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde::{Deserialize, Serialize};

use crate::files;
use crate::host::active_choice;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    /// A file below `sys` or `proc`.
    File(String),
    /// A process resource limit, with a value of the form `SOFT HARD`. The start time distinguishes the process from a
    /// later one that reuses its id.
    Limit { pid: i32, started: String, limit: Limit },
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    OpenFiles,
    Memlock,
}

impl Limit {
    /// The name in `/proc/PID/limits`, and the resource.
    fn names(self) -> (&'static str, Resource) {
        match self {
            Self::OpenFiles => ("Max open files", Resource::Nofile),
            Self::Memlock => ("Max locked memory", Resource::Memlock),
        }
    }
}

impl Setting {
    /// Fails with `NotFound` if the device or the process is gone.
    pub fn read(&self, root: &Path) -> io::Result<String> {
        match self {
            Self::File(path) => Ok(active_choice(&files::read(&resolve(root, path)?)?).to_owned()),
            Self::Limit { pid, started, .. } if start_time(*pid)? != *started => {
                Err(io::ErrorKind::NotFound.into())
            }
            Self::Limit { pid, limit, .. } => {
                let text = files::read(Path::new(&format!("/proc/{pid}/limits")))?;
                let line = text.lines().find_map(|line| line.strip_prefix(limit.names().0));
                Ok(line
                    .ok_or(io::ErrorKind::NotFound)?
                    .split_whitespace()
                    .take(2)
                    .collect::<Vec<_>>()
                    .join(" "))
            }
        }
    }

    /// Sets the value and reads it back. Never creates a file, and does not write a value that is already set.
    pub fn write(&self, root: &Path, value: &str) -> io::Result<()> {
        if self.read(root)? == value {
            return Ok(());
        }
        match self {
            Self::File(path) => {
                let mut file =
                    File::options().write(true).truncate(true).open(resolve(root, path)?)?;
                file.write_all(format!("{value}\n").as_bytes())?;
            }
            Self::Limit { pid, limit, .. } => {
                let bound = |word: &str| {
                    (word != "unlimited")
                        .then(|| word.parse().map_err(io::Error::other))
                        .transpose()
                };
                let (soft, hard) = value.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
                // The read above showed that the id belongs to a process, so it is positive.
                prlimit(
                    Pid::from_raw(*pid),
                    limit.names().1,
                    Rlimit { current: bound(soft)?, maximum: bound(hard)? },
                )?;
            }
        }
        match self.read(root)? {
            kept if kept == value => Ok(()),
            // Accept the mismatch for an interrupt, because some interrupt controllers move it only when it is next
            // raised.
            _ if self.is_interrupt() => Ok(()),
            kept => Err(io::Error::other(format!("the kernel has kept {kept:?}"))),
        }
    }

    pub fn is_interrupt(&self) -> bool {
        matches!(self, Self::File(path) if path.starts_with("proc/irq/"))
    }
}

impl std::fmt::Display for Setting {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(formatter, "/{path}"),
            Self::Limit { pid, limit, .. } => {
                write!(formatter, "\"{}\" of process {pid}", limit.names().0)
            }
        }
    }
}

/// Follows symlinks, and rejects a path that escapes the root's `sys` and `proc`.
fn resolve(root: &Path, path: &str) -> io::Result<PathBuf> {
    let (root, full) = (root.canonicalize()?, root.join(path).canonicalize()?);
    match full.strip_prefix(root).ok().and_then(|below| below.components().next()) {
        Some(Component::Normal(top)) if top == "sys" || top == "proc" => Ok(full),
        _ => Err(io::Error::other("the path leads out of /sys and /proc")),
    }
}

/// Returns a process's start time in ticks since boot. That time is the 20th field after the process name.
pub fn start_time(pid: i32) -> io::Result<String> {
    let text = files::read(Path::new(&format!("/proc/{pid}/stat")))?;
    let field = text.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(19));
    Ok(field.ok_or(io::ErrorKind::InvalidData)?.to_owned())
}
