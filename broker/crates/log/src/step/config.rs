//! The settings of one log. [`LogConfig::check`] validates them once, so that the rest of the log can rely on them.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{
    BLOCK_BYTES, FRAME_BYTES_HARD, GATHER_BYTES_DEFAULT, LANE_TRANSACTION_ITEMS_MAX,
    PRODUCER_IDLE_MS_MAX, PRODUCERS_MAX, RETENTION_EVERY_MS, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
    UNCOMMITTED_MAX, WRITE_GROUP_LINGER_BYTES, WRITE_GROUP_LINGER_NS, WRITE_GROUPS_IN_FLIGHT_MAX,
};
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId};
use corelog_remote_log::Bucket;

use super::settings::LogSettings;
use super::startup::Startup;

/// A partition's retention limits, by time and by size. The size limit may be exceeded by up to one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// How long after its append an entry expires, in ms. If `None`, entries never expire by age.
    pub age_ms: Option<u64>,
    /// Stored bytes to keep for the partition. `None` means no limit.
    pub bytes: Option<u64>,
}

/// How a partition is compacted by key. All times are in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Compaction {
    /// A record is not eligible for compaction until it is this old.
    pub lag_ms_min: u64,
    /// A superseded record is removed from the disk within about this time. If `None`, superseded records are removed
    /// only when their removal would free enough space.
    pub lag_ms_max: Option<u64>,
    /// How long a tombstone is kept after the values before it have been removed from all replicas.
    pub tombstone_ms: u64,
    /// The minimum dirty ratio, in thousandths. If there is no maximum lag, a compaction cycle starts only once this
    /// fraction of the partition is new.
    pub dirty_permille_min: u16,
    /// The topic's `segment.ms`, which is applied in multiples of 30 s. Once per such period, the partition is
    /// rewritten if the fraction of superseded data has reached the dirty ratio.
    pub rewrite_every_ms: Option<u64>,
}

/// Which records the cleaner removes from the middle of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Thinning {
    /// Removes a record if a later record has the same key.
    ByKey(Compaction),
    /// Removes the records that the state partition lists as [removed jobs](corelog_base::removed_jobs).
    FinishedJobs,
    /// Removes only the records of aborted transactions. (The other two policies remove those records too.) The log
    /// selects this policy automatically.
    AbortedRecords,
}

/// Where the records of a partition are kept, if the cluster has a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Tiering {
    /// The records are kept on the disks and in the backup. Used for partitions that hold state, and for those from
    /// which the cleaner removes records.
    #[default]
    Backup,
    /// The records are kept on the disks and in the remote log.
    Copied,
    /// The records are kept in the remote log. They also stay on the disks until they exceed the age limit (in ms) or
    /// the size limit. If `age_ms` is `None`, the bucket's default applies.
    Evicted { age_ms: Option<u64>, bytes: Option<u64> },
}

/// The log's access to the bucket, as granted by the metadata.
#[derive(Clone, Debug)]
pub struct BucketAccess {
    pub bucket: Bucket,
    /// The generation of the cluster's claim. If `None`, the log has read-only access.
    pub generation: Option<u64>,
    /// Identifies the bucket and any copies of it.
    pub founder: ClusterId,
    pub may_evict: bool,
    /// The attempt that produced the newest restore point, if it is still known.
    pub stored_attempt: Option<u64>,
    pub repair: Option<Arc<RepairRequest>>,
    /// Local retention for partitions that do not set their own, in ms.
    pub local_age_ms: u64,
    /// Size at which a pack is uploaded. An upload uses up to twice this amount of memory.
    pub pack_bytes: usize,
    /// Rate limit for uploading old records. New records are not throttled.
    pub bytes_per_second: u64,
    /// Interval at which the leader looks for expired records and dead objects in the bucket.
    pub housekeeping_every: Nanos,
}

/// The controller's request that some lanes repair their roots.
#[derive(Debug)]
pub struct RepairRequest {
    /// Number of the repair round. Each lane's leader runs one repair per round. The number is 0 until the next round
    /// has begun.
    pub round: u64,
    pub lanes: Vec<LaneId>,
    /// The nonces of the objects that were found missing or damaged.
    pub suspects: Vec<u64>,
}

impl BucketAccess {
    /// Returns the repair request for this lane, or `None` if the lane has no known defect.
    pub(crate) fn repair_of(&self, lane: LaneId) -> Option<&RepairRequest> {
        self.repair.as_deref().filter(|request| request.lanes.contains(&lane))
    }
}

/// The settings of one log. The struct is flat because the settings are independent, and most code needs only one or
/// two of them.
#[derive(Clone, Debug)]
pub struct LogConfig {
    pub lane: LaneId,
    pub directory: DirectoryId,
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// Whether this log is one of several replicas of its lane (see `wiring/replica.rs`). False for a single-replica
    /// lane.
    pub replicated: bool,
    /// Whether to continue without the entries of files that are missing or outdated. If false, a single-replica lane
    /// with such files refuses to start.
    pub accepts_lost_files: bool,
    /// Whether the log has run here before. If it has, and the manifest and the segments are missing, then they were
    /// lost and the log is not new.
    pub must_exist: bool,
    /// False while the wall clock may be ahead of the other brokers' clocks. Time-based retention and compaction by key
    /// are paused meanwhile.
    pub is_clock_confirmed: bool,
    /// Set by a recovery that finds entries. Delays their expiry, in case the clock is ahead.
    pub startup: Option<Startup>,
    /// The log's access to the bucket, or `None` if the cluster has no bucket.
    pub bucket: Option<BucketAccess>,
    /// The owner that is encoded in this log's disk request ids ([`crate::OpIds`]). Unique among a shard's logs.
    pub owner: u16,
    /// Full size of a segment file, in bytes.
    pub segment_bytes: u64,
    /// Size of the first segment after startup, in bytes. Each subsequent segment is twice as large, up to
    /// `segment_bytes`.
    pub segment_bytes_first: u64,
    /// Largest entry body that segments are sized for, in bytes. Only a batch may exceed this size. If a body does not
    /// fit in the next segment, a larger segment is created for it.
    pub body_bytes_max: u32,
    /// Largest `record_count` that `append` accepts.
    pub records_per_entry_max: u32,
    /// Maximum number of write groups being written or fsynced: 1 to `WRITE_GROUPS_IN_FLIGHT_MAX`.
    pub write_groups_in_flight_max: usize,
    /// Memory for the write groups that are not stored yet, in bytes. A leader whose disk is slower than its followers'
    /// disks keeps accepting appends until this is used up.
    pub write_backlog_bytes: usize,
    /// While n write groups are in flight, the open write group is written only once it has accumulated n times this
    /// many bytes.
    pub gather_bytes: usize,
    /// If no client is waiting for a write group, the group is written once it has accumulated this many bytes, or
    /// after `linger`.
    pub linger_bytes: usize,
    pub linger: Nanos,
    /// Capacity of the producer table, which has one entry per producer and partition. When this replica becomes the
    /// leader, it writes the value into its epoch start, and all replicas use it for that epoch.
    pub producers_max: usize,
    /// How long a producer is remembered after its last batch, in ms.
    pub producer_idle_ms_max: i64,
    /// A leader stops accepting appends when this many entries are uncommitted.
    pub uncommitted_max: usize,
    /// A leader rejects new transactions when the transaction table holds this many items. Once the table is half full,
    /// aborted records are purged.
    pub transaction_items_max: usize,
    /// If there has been no append for this long, the log writes a padding write group, which records that the last
    /// entry is durable.
    pub idle_padding_after: Nanos,
    /// Bytes of pool slots that the tail cache may hold.
    pub tail_cache_bytes: usize,
    /// If set, the log does not trim its tail cache to `tail_cache_bytes`. The excess write groups stay cached until
    /// the log's owner evicts them.
    pub keeps_cache_surplus: bool,
    /// Bytes of pool slots that all concurrent disk reads may fill. A single read is always allowed. Cached index pages
    /// may use the same amount again.
    pub read_bytes_max: usize,
    /// Size of the disk reserve, in bytes. A segment for producers' batches is created only if this much space stays
    /// free. The value is 0 for the metadata lane.
    pub reserve_bytes: u64,
    /// The last part of the disk reserve, in bytes. It must stay free even when a segment is needed in order to free
    /// disk space, for example for a log start entry. The value is at most `reserve_bytes`. When a follower creates a
    /// segment for its leader's batches, the follower also leaves a quarter of the rest of the reserve free.
    pub reserve_least_bytes: u64,
    /// Maximum combined read rate of the scrubs of all logs on this disk. 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    /// Minimum duration of a scrub pass.
    pub scrub_interval: Nanos,
    /// Size of the file system that holds the log's directory, if known.
    pub disk_bytes: Option<u64>,
    /// The tick interval, at which retention, compaction and the cleaner check for work.
    pub retention_every: Nanos,
    /// Memory for the keys of a partition that is being compacted, in bytes.
    pub key_table_bytes: usize,
}

impl LogConfig {
    /// Configures a log as if it were the only user of these settings. A shard then lowers the limits that its lanes
    /// share.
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
            startup: None,
            bucket: None,
            owner,
            segment_bytes: settings.segment_bytes,
            segment_bytes_first: 4 << 20,
            body_bytes_max: 1 << 20,
            records_per_entry_max: 1 << 20,
            write_groups_in_flight_max: settings.commits_in_flight as usize,
            write_backlog_bytes: 16 << 20,
            gather_bytes: GATHER_BYTES_DEFAULT,
            linger_bytes: WRITE_GROUP_LINGER_BYTES,
            linger: Nanos(WRITE_GROUP_LINGER_NS),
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
        }
    }

    /// Copies from `other` the limits that a shard divides among its lanes.
    pub(crate) fn take_shares_of(&mut self, other: &Self) {
        self.write_groups_in_flight_max = other.write_groups_in_flight_max;
        self.write_backlog_bytes = other.write_backlog_bytes;
        self.producers_max = other.producers_max;
        self.uncommitted_max = other.uncommitted_max;
        self.transaction_items_max = other.transaction_items_max;
        self.tail_cache_bytes = other.tail_cache_bytes;
        self.read_bytes_max = other.read_bytes_max;
        self.key_table_bytes = other.key_table_bytes;
        self.check();
    }

    /// # Panics
    /// If two limits contradict each other, which is a bug in the caller.
    pub(crate) fn check(&self) {
        assert!(self.segment_bytes >= SEGMENT_BYTES_MIN as u64);
        assert!(self.segment_bytes <= SEGMENT_BYTES_MAX as u64);
        assert!(self.segment_bytes.is_multiple_of(BLOCK_BYTES as u64));
        assert!(self.segment_bytes_first.is_multiple_of(BLOCK_BYTES as u64));
        assert!(self.body_bytes_max as usize <= FRAME_BYTES_HARD);
        assert!((1..=WRITE_GROUPS_IN_FLIGHT_MAX).contains(&self.write_groups_in_flight_max));
        assert!(self.reserve_least_bytes <= self.reserve_bytes);
    }

    pub fn ticks(&self, count: u64) -> Nanos {
        Nanos(self.retention_every.0 * count)
    }

    /// Whether lost files prevent the log from starting. A replica of a replicated lane starts anyway, and fetches the
    /// lost entries from its leader.
    pub(crate) fn refuses_lost_files(&self) -> bool {
        !self.replicated && !self.accepts_lost_files
    }

    /// Whether the log stores topic data. Returns false for the metadata lane, where the log's owner decides when
    /// entries may be deleted.
    pub(crate) fn has_topics(&self) -> bool {
        self.lane != LaneId::METADATA
    }

    /// Largest body that fits in every regular segment, in bytes.
    pub(crate) fn regular_body_bytes(&self) -> usize {
        // Eight blocks of the segment are left for its headers, its checkpoint and its footer.
        (self.body_bytes_max as usize).min(self.segment_bytes as usize - 8 * BLOCK_BYTES)
    }

    /// Size of the next segment, in bytes, given that the previous one has `previous` bytes.
    pub(crate) fn next_segment_bytes(&self, previous: Option<u64>) -> u64 {
        let least = self.segment_bytes_first.max(
            (u64::from(self.body_bytes_max) + SEGMENT_OVERHEAD_BYTES)
                .next_multiple_of(BLOCK_BYTES as u64),
        );
        let wanted = previous.map_or(least, |bytes| bytes.saturating_mul(2).max(least));
        wanted.min(self.segment_bytes)
    }
}

/// Bytes that a segment needs in addition to its largest body: two blocks for the segment header, one for the write
/// group header and entry header, one for a checkpoint, and two for a footer.
const SEGMENT_OVERHEAD_BYTES: u64 = 6 * BLOCK_BYTES as u64;
