//! Tiered storage: the objects in the bucket and the operations on them. The bucket holds a copy of every lane, and the
//! only copy of old records.
//!
//! ```text
//! restore point ─▶ for each lane: state ─▶ root ─▶ catalogs ─▶ packs
//! ```
//! Packs are read in extents, which are runs of consecutive batches of one partition. A catalog consists of a table of
//! partitions, plus one page per partition. A page lists the partition's extents and aborted ranges. Partitions with
//! the policy `delete` go to the remote log, and all others go to the backup. A root takes effect once a committed lane
//! checkpoint references it. Claims on the bucket are numbered by generation.
//!
//! Objects are immutable. This crate does no I/O: its operations are futures that issue requests through a [`Bucket`].
//! `FORMAT.md` describes the formats. Read `pack.rs` and `catalog.rs` first, then `upload.rs` and `index.rs`. `repair`
//! recovers from lost objects.

#![forbid(unsafe_code)]

mod bucket;
mod catalog;
pub mod claim;
pub mod cut;
mod damage;
mod expiry;
mod index;
pub mod inspection;
mod job;
mod lineage;
mod names;
mod pack;
pub mod point;
pub mod probe;
mod read_back;
mod repack;
mod repair;
mod root;
mod salvage;
mod semaphore;
mod upload;
pub mod usage;

pub use bucket::{Bucket, PendingRequest};
pub use catalog::{Catalog, CatalogRef, Page, Table};
pub use damage::{IntactEntry, confirmed, intact_entries};
pub use expiry::{AgeTest, Expiring, find_log_starts};
pub use index::{Found, Index};
pub use job::{Job, try_join_all};
pub use lineage::{Lineage, SkippedNumbers, last_writer};
pub use names::{LaneFolder, ObjectId, ObjectKind, ObjectRef};
pub use pack::{Extent, PackBuilder, PackRef, StoredPack, Times, entries};
pub use read_back::OffsetRanges;
pub use repack::{Repacked, repack};
pub use repair::{LostCatalogs, Needed, Repair, Repaired, find_copies, rebuild_backup};
pub use root::Root;
pub use semaphore::Permit;
pub use upload::{AbortedRanges, LogStarts, Upload};
