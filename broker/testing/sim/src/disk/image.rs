//! The content of an idle disk: whole files by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_base::limits::BLOCK_BYTES;

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Image {
    pub folders: BTreeSet<DiskPath>,
    /// Copy-on-write buffers, shared with the disk that they came from or were loaded onto.
    pub files: BTreeMap<DiskPath, Arc<Vec<u8>>>,
    /// Blocks that cannot be read until they are written again.
    pub bad: BTreeMap<DiskPath, BTreeSet<u64>>,
}

/// Content of a block after it was unreadable.
pub const CORRUPT_BYTE: u8 = 0x5a;

impl Image {
    /// Returns the contents of the files, in the order of their names.
    pub fn contents(&self) -> impl Iterator<Item = &[u8]> {
        self.files.values().map(|bytes| bytes.as_slice())
    }

    /// The files, by name.
    pub fn list(&self) -> impl Iterator<Item = (&DiskPath, usize)> {
        self.files.iter().map(|(path, bytes)| (path, bytes.len()))
    }

    pub fn bytes(&self) -> usize {
        self.contents().map(<[u8]>::len).sum()
    }

    /// Flips one bit of a file; `bit` counts from the file's start.
    ///
    /// # Panics
    /// If there is no such file or bit.
    pub fn flip_bit(&mut self, path: &DiskPath, bit: usize) {
        let file = self.files.get_mut(path).expect("a file of this name");
        Arc::make_mut(file)[bit / 8] ^= 1 << (bit % 8);
    }

    /// Makes this block unreadable until it is written again.
    ///
    /// # Panics
    /// If there is no such file or block.
    pub fn corrupt_block(&mut self, path: &DiskPath, position: u64) {
        let file = self.files.get_mut(path).expect("a file of this name");
        Arc::make_mut(file)[position as usize..][..BLOCK_BYTES].fill(CORRUPT_BYTE);
        self.bad.entry(path.clone()).or_default().insert(position);
    }

    /// A hash of all names and bytes, to compare images cheaply.
    pub fn digest(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325u64;
        let mut mix = |bytes: &[u8]| {
            let crc = u64::from(crc32c::crc32c(bytes));
            hash = (hash ^ crc ^ ((bytes.len() as u64) << 32)).wrapping_mul(0x0100_0000_01b3);
        };
        for (path, bytes) in &self.files {
            mix(&path.directory.0.to_le_bytes());
            mix(path.relative.as_bytes());
            mix(bytes);
        }
        hash
    }
}

/// The parent folder of a file or folder, or the data directory itself for a top-level name.
pub fn folder_of(path: &DiskPath) -> DiskPath {
    let folder = path.relative.rsplit_once('/').map_or("", |(folder, _)| folder);
    disk_path(path.directory, folder)
}

/// The name without the folder.
pub fn name_of(path: &DiskPath) -> &str {
    path.relative.rsplit_once('/').map_or(&path.relative, |(_, name)| name)
}

pub fn disk_path(directory: DirectoryId, path: &str) -> DiskPath {
    DiskPath { directory, relative: path.into() }
}
