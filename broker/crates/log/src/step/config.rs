//! The settings of one log. [`LogConfig::check`] verifies them once, so that the rest of the log can rely on them.
//!
//! The bucket has two sets of batches. The *history* has those that may leave the disks, and the
//! *backup* serves only a restore. A *pack* is an object with batches, and a lane's *root* leads to
//! all its packs. The *tail cache* keeps the latest commits in memory, in *slots* of the shard's
//! memory pool.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{
    BLOCK_BYTES, COMMIT_LINGER_BYTES, COMMIT_LINGER_NS, COMMITS_IN_FLIGHT_MAX, FRAME_BYTES_HARD,
    GATHER_BYTES_DEFAULT, LANE_TRANSACTION_ITEMS_MAX, PRODUCER_IDLE_MS_MAX, PRODUCERS_MAX,
    RETENTION_EVERY_MS, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, UNCOMMITTED_MAX,
};
use corelog_history::Bucket;
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId};

use super::settings::LogSettings;

/// How long, and how much of, a partition is kept. By size, up to a segment more may stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// Age since the append, in ms, at which an entry expires. `None`: never.
    pub age_ms: Option<u64>,
    /// Stored bytes of the partition that are kept. `None`: no limit.
    pub bytes: Option<u64>,
}

/// How a partition is compacted by key. All times are in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Compaction {
    /// A record takes no part in compaction until it is this old.
    pub lag_ms_min: u64,
    /// A superseded record leaves the disk within about this time. `None`: when that frees enough space.
    pub lag_ms_max: Option<u64>,
    /// A tombstone stays this long after the values before it have left all replicas.
    pub tombstone_ms: u64,
    /// Without a greatest lag, a round waits until this part of the partition is new, in thousandths.
    pub dirty_permille_min: u16,
    /// Interval of forced rewrites, in whole steps of 30 s. One runs if the superseded share reaches the dirty ratio.
    pub rewrite_every_ms: Option<u64>,
}

/// Which records the cleaner removes from the middle of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Thinning {
    /// Records that a later one with the same key supersedes.
    ByKey(Compaction),
    /// Records that the state partition lists as [removed jobs](corelog_base::removed_jobs).
    FinishedJobs,
    /// Only the records of aborted transactions, which the other two policies remove as well. The log chooses this by itself.
    AbortedRecords,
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

/// The bucket, as the metadata allows a log to use it.
#[derive(Clone, Debug)]
pub struct BucketAccess {
    pub bucket: Bucket,
    /// The generation of the cluster's claim. `None`: the log may only read.
    pub generation: Option<u64>,
    /// Names the bucket, and its copies.
    pub founder: ClusterId,
    pub may_evict: bool,
    /// All brokers can read the times of evicted batches in a lane checkpoint.
    pub may_list_times: bool,
    /// All brokers can read the roots and lane checkpoints that a repair relies on.
    pub may_repair: bool,
    pub repair: Option<Arc<RepairOrder>>,
    /// Local retention of the partitions without their own, in ms.
    pub local_age_ms: u64,
    /// Size at which a pack is stored. An upload holds up to twice as much memory.
    pub pack_bytes: usize,
    /// Speed at which old records are uploaded. New ones are not limited.
    pub bytes_per_second: u64,
    /// Interval at which the leader looks for expired records and dead objects in the bucket.
    pub upkeep_every: Nanos,
}

/// The controller's order to some lanes to repair their roots.
#[derive(Debug)]
pub struct RepairOrder {
    /// Each leader does one repair in a round. 0: the next round has not begun.
    pub round: u64,
    pub lanes: Vec<LaneId>,
    /// The nonces of the objects that were found missing or damaged.
    pub suspects: Vec<u64>,
}

impl BucketAccess {
    /// `None` unless this lane has a known defect.
    pub(crate) fn repair_of(&self, lane: LaneId) -> Option<&RepairOrder> {
        self.repair.as_deref().filter(|order| order.lanes.contains(&lane))
    }
}

/// One flat list, since these are independent settings, and most places need only one or two of them.
#[derive(Clone, Debug)]
pub struct LogConfig {
    pub lane: LaneId,
    pub directory: DirectoryId,
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// The lane has several replicas, and this is the log of one of them: see `wiring/replica.rs`.
    /// False for a lane with one copy.
    pub replicated: bool,
    /// Go on without the entries of files that are missing or outdated. A lane with one copy otherwise refuses to start.
    pub accepts_lost_files: bool,
    /// The log has run here before. Without a manifest and without segments it has lost both, and is not new.
    pub must_exist: bool,
    /// False while the wall clock may be ahead of the other brokers'. Retention by age and
    /// compaction by key then wait.
    pub is_clock_confirmed: bool,
    /// `None` if the cluster has no bucket.
    pub bucket: Option<BucketAccess>,
    /// Owner in the numbers of this log's disk orders ([`crate::OpIds`]). Unique among the logs of
    /// a shard.
    pub owner: u16,
    /// Size of a segment file once the sizes have grown, in bytes.
    pub segment_bytes: u64,
    /// Size of the first segment after a start, in bytes. Each next one is twice as large, up to `segment_bytes`.
    pub segment_bytes_first: u64,
    /// Largest body for which segments are prepared, in bytes. Only a batch may be larger. A body that does not fit the
    /// next segment gets a larger one.
    pub body_bytes_max: u32,
    /// Largest `record_count` that `append` takes.
    pub records_per_entry_max: u32,
    /// Commits that are being written or flushed: 1 to `COMMITS_IN_FLIGHT_MAX`.
    pub commits_in_flight_max: usize,
    /// While n commits are in flight, the open commit is written only when it has gathered n times this many bytes.
    pub gather_bytes: usize,
    /// A commit whose entries may linger is written when it has gathered this many bytes, or after `linger`.
    pub linger_bytes: usize,
    pub linger: Nanos,
    /// Pairs of producer and partition that all replicas remember in the epochs that this log begins.
    pub producers_max: usize,
    /// How long a producer is remembered after its last batch, in ms.
    pub producer_idle_ms_max: i64,
    /// Uncommitted entries at which a leader stops taking appends.
    pub uncommitted_max: usize,
    /// Items about transactions at which a leader lets no further one begin. From half of that on, aborted records are purged.
    pub transaction_items_max: usize,
    /// After this time without an append, a padding commit records that the last entry is durable.
    pub idle_padding_after: Nanos,
    /// Bytes of pool slots that the tail cache may hold.
    pub tail_cache_bytes: usize,
    /// Commits beyond `tail_cache_bytes` stay cached until the log's owner evicts them.
    pub keeps_cache_surplus: bool,
    /// Bytes of pool slots that all reads from the disk may fill at once. A single read is always allowed.
    /// Cached index pages may take as much again.
    pub read_bytes_max: usize,
    /// Free bytes that a segment for batches must leave on the disk. 0 for the metadata lane.
    pub reserve_bytes: u64,
    /// Free bytes that a segment must leave if it is needed to free disk space, for example for the entry that moves
    /// log starts. At most `reserve_bytes`. Segments for a leader's entries leave a quarter of the difference as well.
    pub reserve_least_bytes: u64,
    /// Highest rate at which the scrubs of all logs on this disk together read. 0: no scrub.
    pub scrub_bytes_per_second: u64,
    /// Shortest duration of a pass of the scrub.
    pub scrub_interval: Nanos,
    /// Size of the file system with the log's directory, if it is known.
    pub disk_bytes: Option<u64>,
    /// One *tick*: the interval at which retention, compaction and the cleaner look for work.
    pub retention_every: Nanos,
    /// Memory for the keys of a partition that is being compacted, in bytes.
    pub key_table_bytes: usize,
    /// The active segment is filled with zeros only while the average commit is smaller than this. Above
    /// it, the zeros would double the bytes that each flush brings to the medium. Converting a reserved extent costs
    /// less than that.
    pub fill_commit_bytes_max: usize,
}

impl LogConfig {
    /// Configures a log that has these settings to itself. A shard then lowers the limits that its lanes share.
    pub fn new(
        settings: &LogSettings,
        lane: LaneId,
        directory: DirectoryId,
        cluster: ClusterId,
        incarnation: Incarnation,
        owner: u16,
    ) -> Self {
        Self {
            lane,
            directory,
            cluster,
            incarnation,
            replicated: false,
            accepts_lost_files: false,
            must_exist: false,
            is_clock_confirmed: true,
            bucket: None,
            owner,
            segment_bytes: settings.segment_bytes,
            segment_bytes_first: 4 << 20,
            body_bytes_max: 1 << 20,
            records_per_entry_max: 1 << 20,
            commits_in_flight_max: settings.commits_in_flight as usize,
            gather_bytes: GATHER_BYTES_DEFAULT,
            linger_bytes: COMMIT_LINGER_BYTES,
            linger: Nanos(COMMIT_LINGER_NS),
            producers_max: PRODUCERS_MAX,
            producer_idle_ms_max: PRODUCER_IDLE_MS_MAX,
            uncommitted_max: UNCOMMITTED_MAX,
            transaction_items_max: LANE_TRANSACTION_ITEMS_MAX,
            idle_padding_after: Nanos::from_millis(50),
            tail_cache_bytes: 16 << 20,
            keeps_cache_surplus: false,
            read_bytes_max: 16 << 20,
            reserve_bytes: 0,
            reserve_least_bytes: 0,
            scrub_bytes_per_second: settings.scrub_bytes_per_second,
            scrub_interval: Nanos::from_millis(settings.scrub_interval_ms),
            disk_bytes: None,
            retention_every: Nanos::from_millis(RETENTION_EVERY_MS),
            key_table_bytes: 16 << 20,
            fill_commit_bytes_max: 16 << 10,
        }
    }

    /// Takes over the limits that are shares of a shard's memory and disk.
    pub(crate) fn take_shares_of(&mut self, other: &Self) {
        self.commits_in_flight_max = other.commits_in_flight_max;
        self.producers_max = other.producers_max;
        self.uncommitted_max = other.uncommitted_max;
        self.transaction_items_max = other.transaction_items_max;
        self.tail_cache_bytes = other.tail_cache_bytes;
        self.read_bytes_max = other.read_bytes_max;
        self.key_table_bytes = other.key_table_bytes;
        self.check();
    }

    /// # Panics
    /// If a limit contradicts another one. That is a bug of the caller.
    pub(crate) fn check(&self) {
        assert!(self.segment_bytes >= SEGMENT_BYTES_MIN as u64);
        assert!(self.segment_bytes <= SEGMENT_BYTES_MAX as u64);
        assert!(self.segment_bytes.is_multiple_of(BLOCK_BYTES as u64));
        assert!(self.segment_bytes_first.is_multiple_of(BLOCK_BYTES as u64));
        assert!(self.body_bytes_max as usize <= FRAME_BYTES_HARD);
        assert!((1..=COMMITS_IN_FLIGHT_MAX).contains(&self.commits_in_flight_max));
        assert!(self.reserve_least_bytes <= self.reserve_bytes);
    }

    pub fn ticks(&self, count: u64) -> Nanos {
        Nanos(self.retention_every.0 * count)
    }

    /// True if a loss of files keeps the log from starting. A replica gets the entries from its leader instead.
    pub(crate) fn refuses_lost_files(&self) -> bool {
        !self.replicated && !self.accepts_lost_files
    }

    /// False for the metadata lane, whose owner says when its entries may go.
    pub(crate) fn has_topics(&self) -> bool {
        self.lane != LaneId::METADATA
    }

    /// Largest body for which every regular segment has room, in bytes.
    pub(crate) fn regular_body_bytes(&self) -> usize {
        // Eight blocks of the segment are left for its headers, its checkpoint and its footer.
        (self.body_bytes_max as usize).min(self.segment_bytes as usize - 8 * BLOCK_BYTES)
    }

    /// Size of the next segment, in bytes, if the one before has `previous` bytes.
    pub(crate) fn next_segment_bytes(&self, previous: Option<u64>) -> u64 {
        let least = self.segment_bytes_first.max(
            (u64::from(self.body_bytes_max) + SEGMENT_OVERHEAD_BYTES)
                .next_multiple_of(BLOCK_BYTES as u64),
        );
        let wanted = previous.map_or(least, |bytes| bytes.saturating_mul(2).max(least));
        wanted.min(self.segment_bytes)
    }
}

/// Bytes of a segment besides its largest body: two blocks for the segment header, one for commit and entry headers,
/// one for a checkpoint, two for a footer.
const SEGMENT_OVERHEAD_BYTES: u64 = 6 * BLOCK_BYTES as u64;
