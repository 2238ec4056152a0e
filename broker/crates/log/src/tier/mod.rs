//! A lane's side of tiered storage. The leader uploads committed batches, and every replica then evicts old ones from
//! its disk. The log start offset keeps its meaning: a read below the local start is served from the bucket.
//!
//! ```text
//! scan the log ─ packs ─ catalogs ─ root ─ lane checkpoint names the root
//!     … later: read the records back ─ lane checkpoint moves local starts ─ cleaner
//! ```
//! No append, election or local read waits for the bucket (I29). The worst that a deposed leader can do is leave unused
//! objects behind.
//!
//! A lane's tiering state is the [`TierImage`](crate::format::tier::TierImage) in its lane checkpoint, which names the
//! root and records how much of the log is uploaded. A lane's successive roots in one bucket form a chain. Each chain
//! has a random id, and the chain's folder is named after that id.
//!
//! A partition is uploaded to the remote log if its records are removed only by expiry. All other partitions, such as
//! compacted ones, are uploaded to the backup. To drop the records that the cleaner has removed, a renewal uploads the
//! whole backup from the disk again. In the remote log, a repack rewrites packs, leaving out their dead records. If
//! objects are lost, a repair builds a new root from the remaining objects and the disk.
//!
//! Read `uploader` first, then `scan`, `eviction` and `trims`. `restore` builds segments from a restore point. Evicted records
//! are served by `read/bucket`, and expire in `retention/bucket.rs`.
//!
//! The `remote_log` crate defines the objects, and `broker/docs/rationale.md` explains the design.

mod backup;
mod evicted_times;
mod eviction;
mod repair;
mod restore;
mod scan;
mod trims;
mod uploader;
mod usage;
mod view;

pub use restore::{LaneRestore, RecordCounts, RestoreTarget, RestoredFile, load_record_counts};
pub use trims::{FreedEarly, NextStarts, next_starts};
pub use uploader::{CutProgress, UploadFailure, UploadHandler, Uploader};
pub use usage::UsageCount;
pub use view::LogView;

use crate::read::ReadFailure;

/// A lane's tiered storage status, as seen by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TierStatus {
    /// Estimate of the bytes in the log that are not uploaded yet.
    pub backlog_bytes: u64,
    pub history_bytes: u64,
    pub backup_bytes: u64,
    /// Number of partitions with live records that exist only in the bucket.
    pub evicted_partitions: u32,
    /// Why the leader's last upload failed. `None` after a successful upload.
    pub upload_failure: Option<UploadFailure>,
    /// A read that failed within the last minute.
    pub read_failure: Option<ReadFailure>,
}
