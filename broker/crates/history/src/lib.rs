//! The objects in the bucket, and the work on them. The bucket has a copy of every lane, and the only copy of old records.
//!
//! ```text
//! restore point ─▶ for each lane: state ─▶ root ─▶ catalogs ─▶ packs
//! ```
//! | word | meaning |
//! | --- | --- |
//! | pack | An object with batches of one lane, unchanged, sorted by partition. |
//! | extent | Consecutive batches of one partition in a pack. It is the unit of reading. |
//! | catalog | The index of some packs: a *table* of the partitions, and for each a *page* with its extents and aborted ranges. |
//! | history | The catalogs of the partitions with the policy `delete`. Their records may leave the disks. |
//! | backup | The catalogs of all other partitions. These stay on the disks, and only a restore reads them here. |
//! | root | The list of a lane's catalogs. It counts once a committed lane checkpoint names it. |
//! | restore point | The state of every lane at one *cut*, and the metadata. |
//! | claim, generation | The cluster that may write to the bucket, and the number of its claim. |
//!
//! No object is ever changed. This crate does no I/O: its work is written as futures, which give orders through a [`Bucket`].
//! `FORMAT.md` has the bytes. Read `pack.rs` and `catalog.rs` first, then `upload.rs` and `index.rs`. `repair` makes up for lost objects.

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
mod repack;
mod repair;
mod root;
mod salvage;
mod semaphore;
mod upload;
pub mod usage;

pub use bucket::{Bucket, BucketCounts, PendingOrder};
pub use catalog::{Catalog, CatalogRef, Page, Table};
pub use damage::{IntactEntry, confirmed, intact_entries};
pub use expiry::{AgeTest, Expiring, find_log_starts};
pub use index::{Found, Index};
pub use job::{Job, try_join_all};
pub use lineage::{Lineage, SkippedNumbers, last_writer};
pub use names::{LaneFolder, ObjectId, ObjectKind, ObjectRef};
pub use pack::{Extent, PackBuilder, PackRef, StoredPack, Times, entries};
pub use repack::{Repacked, repack};
pub use repair::{LostCatalogs, Needed, Repair, Repaired, find_copies, rebuild_backup};
pub use root::Root;
pub use semaphore::Permit;
pub use upload::{AbortedRanges, LogStarts, Upload};
