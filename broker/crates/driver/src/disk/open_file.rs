//! A file that a shard has open, whether or not it has a descriptor at the moment.
//!
//! The logs keep all their segments open, and there can be more of those than the open file limit allows. So the driver
//! closes the descriptors of idle files, and opens them again when they are needed.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;

use corelog_runtime::DirectFile;

use super::pacing::PacedFile;

pub struct OpenFile {
    pub descriptor: RefCell<Option<DirectFile>>,
    pub inode: u64,
    pub path: RefCell<PathBuf>,
    /// Whether an fsync is needed. For a file opened with `O_DSYNC`, this becomes false after the first fsync, because
    /// each later write is durable when it completes. The first fsync is still needed, to persist the file's allocation
    /// and any writes by an earlier process.
    pub needs_flush: Cell<bool>,
    /// Whether the file was written since the last path check.
    pub was_written: Cell<bool>,
    /// The number of completed writes, and the number of those that an fsync has covered.
    pub writes: Cell<u64>,
    pub flushed_writes: Cell<u64>,
    pub paced: PacedFile,
}

impl OpenFile {
    pub fn new(direct: DirectFile, path: PathBuf, paced: PacedFile) -> Self {
        Self {
            inode: direct.inode(),
            descriptor: RefCell::new(Some(direct)),
            path: RefCell::new(path),
            needs_flush: Cell::new(true),
            was_written: Cell::new(false),
            writes: Cell::new(0),
            flushed_writes: Cell::new(0),
            paced,
        }
    }

    /// Whether all writes are durable. Until then the descriptor must stay open, because an fsync of a later descriptor
    /// might not report an error of these writes.
    pub fn is_clean(&self) -> bool {
        self.flushed_writes.get() == self.writes.get()
    }
}
