//! The file system operations that a trace records.

use std::sync::Arc;

use corelog_base::io::disk::DiskPath;

/// Identifies a file regardless of its name. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct InodeId(pub u32);

/// One step. Writes, file fsyncs and folder fsyncs take time, so they have a start and an end, which share an `id`.
/// Everything else happens instantly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    MakeFolder {
        path: DiskPath,
    },
    Create {
        inode: InodeId,
        path: DiskPath,
        bytes: u64,
    },
    WriteStart {
        id: u64,
        inode: InodeId,
        position: u64,
        content: Arc<[u8]>,
    },
    /// If not `ok`, the device refused the write, and any part of it may or may not be on disk.
    WriteEnd {
        id: u64,
        ok: bool,
    },
    /// The device reports success but has done nothing. This fault invalidates every guarantee.
    WriteLost {
        id: u64,
    },
    FlushStart {
        id: u64,
        inode: InodeId,
    },
    /// If not `ok`, the writes that the fsync would have covered stay in doubt forever, even if a later fsync succeeds.
    FlushEnd {
        id: u64,
        ok: bool,
    },
    SyncStart {
        id: u64,
        path: DiskPath,
    },
    SyncEnd {
        id: u64,
        ok: bool,
    },
    Rename {
        inode: InodeId,
        from: DiskPath,
        to: DiskPath,
    },
    Remove {
        path: DiskPath,
    },
    Open {
        inode: InodeId,
    },
    Close {
        inode: InodeId,
    },
}
