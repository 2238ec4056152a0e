//! I/O requests from a shard to its disks, and their results. This module only defines the types: the log issues the
//! requests, and the driver or the simulator executes them.

use std::collections::VecDeque;

use crate::io::memory::Slot;
use crate::io::task::Task;

/// Identifies a request in flight. Unique within its shard for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpId(pub u64);

/// A file that the shard has open. Chosen by the shard; unique for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FileId(pub u64);

/// A data directory (a disk) of the broker: its index in the configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct DirectoryId(pub u16);

/// Location of a file or folder: a data directory and a path relative to it, such as
/// `lanes/7/00000000000000000017.seg`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DiskPath {
    pub directory: DirectoryId,
    pub relative: Box<str>,
}

impl DiskPath {
    /// The file with this name inside this folder.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        Self { directory: self.directory, relative: format!("{}/{name}", self.relative).into() }
    }
}

/// Collects the I/O requests that a shard issues in one step.
pub trait DiskQueue {
    fn push_disk_request(&mut self, op: OpId, request: DiskRequest);

    /// Runs a long computation outside the shard's steps. If the queue has no driver, the computation runs immediately.
    fn push_task(&mut self, task: Task) {
        task.run();
    }
}

/// Keeps the requests in submission order.
impl DiskQueue for VecDeque<(OpId, DiskRequest)> {
    fn push_disk_request(&mut self, op: OpId, request: DiskRequest) {
        self.push_back((op, request));
    }
}

/// A disk I/O request. Requests in flight may complete in any order, so a request that depends on another is submitted
/// only after the other has completed.
///
/// Positions and lengths of `Read` and `Write` are multiples of `BLOCK_BYTES`. `Write` owns one reference to
/// its slot, and that reference is released on completion. `Read` fills a slot that the shard keeps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskRequest {
    /// Creates a folder and its parent folders, and makes their directory entries durable.
    MakeFolder { path: DiskPath },
    /// Lists the files of a folder, sorted by name. A folder that does not exist is empty.
    List { path: DiskPath },
    /// Opens an existing file for direct reads and writes.
    Open { file: FileId, path: DiskPath },
    /// Creates a file of `bytes` bytes. Its space is reserved as unwritten extents, which read as zeros. Fails with
    /// `Exists` if the file already exists. The file is not durable until `Flush` and `SyncFolder` have completed.
    Create { file: FileId, path: DiskPath, bytes: u64 },
    /// Reads `len` bytes at `position` into the start of the slot, which must not be used until the read completes.
    Read { file: FileId, position: u64, slot: Slot, len: u32 },
    /// Writes the first `len` bytes of the slot at `position`.
    Write { file: FileId, position: u64, slot: Slot, len: u32 },
    /// `fdatasync`. Covers the writes whose completion was reported before this request was submitted.
    Flush { file: FileId },
    /// Makes the creations, renames and removals in a folder durable.
    SyncFolder { path: DiskPath },
    /// Renames an open file within its data directory. If a file with the new name exists, it is replaced.
    Rename { file: FileId, to: DiskPath },
    /// Closes a file, which must have no requests in flight.
    Close { file: FileId },
    /// Removes a file by name. A missing file is not an error.
    Remove { path: DiskPath },
    /// Returns the free space of the data directory.
    Space { directory: DirectoryId },
}

/// Result of a completed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskDone {
    Done,
    /// The result of `Open`, with the file's size.
    Opened {
        bytes: u64,
    },
    Listed {
        files: Vec<ListedFile>,
    },
    Space {
        free_bytes: u64,
    },
    Failed(DiskError),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedFile {
    /// The name without the folder.
    pub name: Box<str>,
    pub bytes: u64,
}

/// Why a request failed. A read beyond the end of the file counts as `Io`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskError {
    /// ENOSPC or EDQUOT.
    Full,
    /// ENOENT.
    Missing,
    /// EEXIST.
    Exists,
    /// EMFILE, ENFILE or ENOMEM: nothing is wrong with the disk itself.
    Resources,
    /// Any other error. After a failed write or fsync, the data directory counts as failed until the process exits.
    Io,
}
