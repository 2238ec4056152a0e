//! The lane's side of the bucket. The leader uploads committed batches, and every replica then *evicts* old ones from its
//! disk. The log start keeps its meaning: a reader below the *local start* is served from the bucket.
//!
//! ```text
//! scan the log ─ packs ─ catalogs ─ root ─ lane checkpoint names the root ─ a later one moves local starts ─ cleaner
//! ```
//! No append, election or local read waits for the bucket (I29). A deposed leader can leave only unused objects.
//!
//! | file | subject |
//! | --- | --- |
//! | `uploader` | which upload is due, and its way to the lane checkpoint; the cut of a restore point |
//! | `scan` | reads the log into packs |
//! | `eviction` | the local starts, and what the cleaner must keep for the bucket |
//! | `expiry` | retention below the local start |
//! | `rewind` | uploads the local records again after a loss of objects |
//! | `restore` | makes segments from a restore point |
//!
//! The crate `history` has the objects and their words. `broker/docs/internals/decisions/0038` has the reasons.

mod eviction;
mod expiry;
mod restore;
mod rewind;
mod scan;

mod uploader;

use std::fmt;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_history::Bucket;
use corelog_protocol::ids::{ClusterId, Lsn, PartitionId};
pub use eviction::BucketNeeds;
use expiry::Expiry;
pub use restore::{LaneRestore, RestoreTarget, RestoredFile};
pub use uploader::CutProgress;
use uploader::Uploader;

use crate::Log;
use crate::read::ReadFailure;
use crate::step::Io;

/// The bucket, as the metadata allows a log to use it.
#[derive(Clone, Debug)]
pub struct BucketAccess {
    pub bucket: Bucket,
    /// The generation of the cluster's claim. `None`: the log may only read.
    pub generation: Option<u64>,
    /// Changes when an empty bucket replaces a lost one.
    pub founder: ClusterId,
    pub may_evict: bool,
    /// Local retention of the partitions without their own, in ms.
    pub local_age_ms: u64,
    /// Size at which a pack is stored. An upload holds up to twice as much memory.
    pub pack_bytes: usize,
    /// Speed at which old records are uploaded. New ones are not limited.
    pub bytes_per_second: u64,
    /// Interval at which the leader looks for expired records and dead objects in the bucket.
    pub upkeep_every: Nanos,
}

/// Where the records of a partition are kept, if the cluster has a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Tiering {
    /// On the disks, and in the backup. For partitions that the cleaner thins, and for those with state.
    #[default]
    Backup,
    /// On the disks, and in the history.
    Copied,
    /// In the history, and on the disks for a time in ms, or up to a size. A time of `None` is the bucket's default.
    Evicted { age_ms: Option<u64>, bytes: Option<u64> },
}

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

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UploadFailure {
    Bucket(BucketError),
    /// The log cannot read the entry with this LSN.
    Unreadable(Lsn),
}

impl fmt::Display for UploadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(error) => write!(f, "{error}"),
            Self::Unreadable(lsn) => {
                write!(f, "entry {} is unreadable on the broker's own disk: check that disk", lsn.0)
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct Tier {
    uploader: Uploader,
    expiry: Expiry,

    /// LSN of a lane checkpoint whose local starts wait for its commit.
    uncommitted_eviction: Option<Lsn>,
    /// A follower's disk is full, so the leader evicts early.
    is_follower_full: bool,
}

impl Tier {
    /// When [`Log::on_bucket`] has something to do, if only time passes. All else can wait for a tick.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.uploader.deadline()
    }
}

impl Log {
    /// Sets or changes the bucket. May be called at any time.
    pub fn set_bucket(&mut self, access: BucketAccess) {
        self.common.config.bucket = Some(access);
    }

    pub fn set_tiering(&mut self, partition: PartitionId, tiering: Tiering) {
        if let Some(at) = self.partitions.find(partition) {
            self.partitions.list[at as usize].tiering = tiering;
        }
    }

    /// Tells a leader whether the disk of one of its followers is full.
    pub fn set_follower_full(&mut self, is_full: bool) {
        self.tier.is_follower_full = is_full;
    }

    /// The bucket has answered an order, or has a free turn or memory. Continues all work that waits for it.
    pub fn on_bucket(&mut self, io: &mut Io<'_>) {
        if self.common.config.bucket.is_none() || !self.lifecycle.is_recovered() {
            return;
        }
        self.advance_bucket_reads(io.now.monotonic);
        self.advance_bucket_expiry(io);
        self.advance_uploader(io);
    }

    /// Runs after every event of the log, so it looks at the reads only when their deadline has come.
    pub(crate) fn advance_tier(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        if self.bucket_reads.deadline().is_some_and(|deadline| deadline <= now) {
            self.advance_bucket_reads(now);
        }

        self.follow_upload_term();
        if self.lifecycle.is_closing() {
            self.on_bucket(io);
        } else if self.tier.uploader.may_advance(now) {
            self.advance_uploader(io);
        }
    }

    /// `None` if the lane has never had a bucket.
    pub fn tier_status(&self) -> Option<TierStatus> {
        let image = self.tail.upkeep.tier.as_ref()?;
        let evicted = self.partitions.list.iter().filter(|partition| partition.has_evicted());

        Some(TierStatus {
            backlog_bytes: self.upload_backlog_bytes(image.uploaded_end),
            history_bytes: image.history_bytes,
            backup_bytes: image.backup.bytes,
            evicted_partitions: evicted.count() as u32,
            upload_failure: self.tier.uploader.failure().cloned(),
            read_failure: self.bucket_reads.failure().cloned(),
        })
    }

    /// Estimates the bytes of the entries from an LSN on, as if those of a segment were equally large.
    fn upload_backlog_bytes(&self, from: Lsn) -> u64 {
        let share = |first: Lsn, end: Lsn, bytes: u64| {
            let left = end.0.saturating_sub(first.max(from).0);
            let all = end.0.saturating_sub(first.0).max(1);
            (u128::from(bytes) * u128::from(left) / u128::from(all)) as u64
        };

        let sealed = self.segments.sealed().iter().rev();
        let sealed = sealed.take_while(|sealed| sealed.end_lsn > from || sealed.is_empty());
        let active = self.segments.active().filter(|active| active.has_batches());
        sealed
            .map(|sealed| share(sealed.first_lsn, sealed.end_lsn, sealed.batch_bytes))
            .sum::<u64>()
            + active
                .map_or(0, |active| share(active.first_lsn, self.tail.next_lsn, active.position))
    }
}
