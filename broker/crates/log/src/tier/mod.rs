//! The lane's side of the bucket. The leader uploads committed batches, and every replica then *evicts* old ones from its
//! disk. The log start keeps its meaning: a reader below the *local start* is served from the bucket.
//!
//! ```text
//! scan the log ─ packs ─ catalogs ─ root ─ lane checkpoint names the root ─ a later one moves local starts ─ cleaner
//! ```
//! No append, election or local read waits for the bucket (I29). A deposed leader can leave only unused objects.
//!
//! | word | meaning |
//! | --- | --- |
//! | pack, catalog, root | An object with batches; an index of some packs; and the list of a lane's catalogs. |
//! | image | A [`TierImage`](crate::format::tier::TierImage): the part of a lane checkpoint that names the root, and says how far it reaches. |
//! | history | The uploaded records of the partitions that only expire. They may be evicted, and consumers read them there. |
//! | backup | The uploaded records of all other partitions, such as compacted ones. Only a restore reads them. |
//! | renewal | An upload of the whole backup from the disk again. That drops the records which the cleaner has removed. |
//! | repack | A rewrite of packs in the history, without their dead records. |
//! | cut | The LSN at which a *restore point*, a consistent copy of the whole cluster, has this lane. |
//! | chain | The lane's series of roots in one bucket. Its random number names their folder. |
//! | generation | The number of the cluster's *claim*, its right to write to the bucket. |
//! | repair | Makes a new root after a loss of objects, from the other objects and from the disk. |
//!
//! Read `uploader` first, then `scan` and `eviction`. `restore` makes segments from a restore
//! point. Evicted records are served by `read/bucket`, and expire in `retention/bucket.rs`.
//!
//! The crate `history` has the objects. `broker/docs/internals/decisions/0038` has the reasons.

mod backup;
mod evicted_times;
mod eviction;
mod repair;
mod restore;
mod scan;
mod uploader;
mod usage;
mod view;

pub use eviction::{NextImage, next_tier_image};
pub use restore::{LaneRestore, RestoreTarget, RestoredFile};
pub use uploader::{CutProgress, UploadFailure, UploadHandler, Uploader};
pub use usage::UsageCount;
pub use view::LogView;

use crate::read::ReadFailure;

/// A lane's use of the bucket, as one replica knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TierStatus {
    /// Estimate of the bytes in the log that are not uploaded yet.
    pub backlog_bytes: u64,
    pub history_bytes: u64,
    pub backup_bytes: u64,
    /// The partitions that have live records only in the bucket.
    pub evicted_partitions: u32,
    /// Why the leader's last upload has failed. `None` after one has succeeded.
    pub upload_failure: Option<UploadFailure>,
    /// A read that has failed within the last minute.
    pub read_failure: Option<ReadFailure>,
}
