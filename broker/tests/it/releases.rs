//! Opens what each release has stored, directly with the current code.
//!
//! An archive has the files of three secured brokers that were killed while they ran. It is never changed or removed.
//! It contains no key, so the tests create a new one, as an operator would after losing a key.
//!
//! `broker/testing/releases/write-archive` writes the archive of a release, which [`complete`] opens and [`state`]
//! checks. The archives that [`basic`] opens predate that script, and have fewer kinds of state.

mod basic;
mod complete;
mod state;

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::support::real_directory;

/// An admin in every archive.
const USER: &str = "keeper";
const PASSWORD: &str = "the password of a test";

fn archive_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/it/releases/{name}.zst"))
}

/// Unpacks an archive into a new folder. Returns `None` if the host has no file system for a broker.
///
/// Each file is stored as a line with its size and path, followed by its bytes.
fn unpack(name: &str) -> Option<TempDir> {
    let folder = real_directory()?;
    let unpacked = zstd::decode_all(fs::File::open(archive_path(name)).unwrap()).unwrap();

    let mut archive = &unpacked[..];
    while let Some(end) = archive.iter().position(|byte| *byte == b'\n') {
        let (size, path) = str::from_utf8(&archive[..end]).unwrap().split_once(' ').unwrap();
        let (bytes, rest) = archive[end + 1..].split_at(size.parse().unwrap());
        let path = folder.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
        archive = rest;
    }
    Some(folder)
}
