//! Reads and writes the tool's own files. Errors include the file name.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use corelog_protocol::text_file;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// Maximum file size. It exceeds the largest real input, which is `/proc/interrupts` with 1,000 cores and 5,000
/// interrupts.
pub const FILE_BYTES_MAX: usize = 64 << 20;

/// Reads a file smaller than [`FILE_BYTES_MAX`]. Invalid UTF-8 is replaced.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX as u64).read_to_end(&mut bytes)? == FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let text = text_file::read(path).map_err(Error::file("read", path))?;
    toml::from_str(&text).map_err(|error| Error::content(path, error))
}

pub fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::file("write", path))
}

/// Writes `value` below a one-line comment.
pub fn write_toml(path: &Path, comment: &str, value: &impl Serialize) -> Result<()> {
    let text = toml::to_string(value).map_err(|error| Error::content(path, error))?;
    write(path, &format!("# {comment}\n\n{text}"))
}

pub fn create_folder(path: &Path) -> Result<()> {
    fs::create_dir_all(path).map_err(Error::file("create", path))
}

/// Creates a folder in `parent` that is removed on drop.
pub fn temporary_folder(parent: &Path) -> Result<tempfile::TempDir> {
    let folder = tempfile::Builder::new().prefix("corelog-tune-").tempdir_in(parent);
    folder.map_err(Error::file("create a folder in", parent))
}

/// Looks for a program next to this one, and then in `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|folder| folder.join(name));
    beside.into_iter().chain(in_path).find(|program| program.is_file())
}
