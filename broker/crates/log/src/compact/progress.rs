//! Tracks this replica's progress through one partition's compaction cycles, and decides whether another cycle would be
//! worth the cost of a scan.
//!
//! A cycle begins with a scan, which identifies the superseded records. The cycle counts as purged once the cleaner has
//! removed all of them from this replica's disk.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{Lsn, PartitionId};

use super::scan::{Scan, ScanResult, Scanned};
use crate::format::housekeeping::CompactionOffset;
use crate::state::partitions::Partition;
use crate::step::{Compaction, LogConfig, Thinning};
use crate::store::segment::SealedSegment;

/// Minimum ticks between the end of a partition's scan and its next compaction cycle, unless `max.compaction.lag.ms` is
/// shorter.
const COOLDOWN_TICKS: u64 = 10;

/// This replica's compaction state for one partition. It is not persisted, so the partition is scanned again after a
/// restart.
#[derive(Debug)]
pub struct Progress {
    policy: Thinning,
    /// Number of jobs that the leader has listed as removed since it started the last compaction cycle.
    removed_jobs: u64,
    scanned_cycle: u64,
    /// The latest compaction cycle whose superseded records have all been removed from this disk.
    purged_cycle: u64,
    /// The result of the last scan, minus the records that the cleaner has removed since then.
    scan_result: ScanResult,
    /// Earliest time for the next cycle, unless `max.compaction.lag.ms` forces one.
    cooldown_end: Monotonic,
    /// Earliest time to retry after a failed scan.
    retry_at: Monotonic,
}

impl Progress {
    pub fn new(policy: Thinning) -> Self {
        Self {
            policy,
            removed_jobs: 0,
            scanned_cycle: 0,
            purged_cycle: 0,
            scan_result: ScanResult::default(),
            cooldown_end: Monotonic(0),
            retry_at: Monotonic(0),
        }
    }

    pub fn policy(&self) -> Thinning {
        self.policy
    }

    pub fn set_policy(&mut self, policy: Thinning) {
        self.policy = policy;
    }

    pub fn scanned_cycle(&self) -> u64 {
        self.scanned_cycle
    }

    pub fn purged_cycle(&self) -> u64 {
        self.purged_cycle
    }

    pub fn scan_result(&self) -> &ScanResult {
        &self.scan_result
    }

    pub fn superseded_bytes(&self) -> u64 {
        self.scan_result.superseded_bytes.values().sum()
    }

    pub fn on_jobs_removed(&mut self, records: u64) {
        self.removed_jobs = self.removed_jobs.saturating_add(records);
    }

    /// Whether this replica has yet to find or remove some of a strict compaction cycle's superseded records.
    pub fn is_strict(&self, compaction_offset: &CompactionOffset) -> bool {
        self.purged_cycle < compaction_offset.strict_cycle
    }

    /// Whether a strict cycle has been scanned, but the cleaner has yet to remove the records that the scan found.
    pub fn is_purging(&self, compaction_offset: &CompactionOffset) -> bool {
        self.is_strict(compaction_offset) && self.purged_cycle < self.scanned_cycle
    }

    pub fn is_scan_due(&self, compaction_offset: &CompactionOffset, now: Monotonic) -> bool {
        // Do not scan while a purge is waiting for its rewrites. Each scan would find more records for the purge to
        // remove, so the purge might never finish.
        self.scanned_cycle < compaction_offset.cycle
            && !self.is_purging(compaction_offset)
            && now >= self.retry_at
    }

    pub fn begin_scan(&mut self, compaction_offset: CompactionOffset, now: Monotonic) -> Scan {
        self.removed_jobs = 0;
        Scan::new(compaction_offset, self.policy, now)
    }

    /// Stores the results of a finished scan. `log_first` is the log's first LSN.
    pub fn on_scanned(&mut self, scan: Scan, config: &LogConfig, log_first: Lsn, now: Monotonic) {
        let cooldown = config.ticks(COOLDOWN_TICKS);
        let Some(Scanned { cycle, began_at, mut scan_result }) = scan.finish() else {
            self.retry_at = now + cooldown;
            return;
        };

        // The cleaner may have dropped segments during the scan.
        scan_result.superseded_bytes.retain(|lsn, _| *lsn >= log_first);
        self.scan_result = scan_result;
        self.scanned_cycle = cycle;

        // Wait at least as long as the scan took, so that even a large partition is scanned at most half of the time.
        let duration_ns = now.0.saturating_sub(began_at.0);
        self.cooldown_end = now + Nanos(cooldown.0.max(duration_ns));
    }

    /// Called when the segment has been dropped, or rewritten without its superseded records.
    pub fn on_cleaned(&mut self, partition: PartitionId, sealed: &SealedSegment) {
        let lsns = sealed.first_lsn..sealed.end_lsn;
        self.scan_result.superseded_bytes.retain(|lsn, _| !lsns.contains(lsn));
        if let Some(part) = sealed.find(partition) {
            self.scan_result.superseded.remove_range(part.first..part.next);
        }
    }

    /// Marks the scanned cycle as purged if none of its superseded records remain.
    pub fn advance_purged_cycle(&mut self) {
        if self.scan_result.superseded_bytes.is_empty() {
            self.purged_cycle = self.scanned_cycle;
        }
    }

    /// Whether enough jobs have been removed to justify another cycle. The removed jobs must make up at least half of
    /// the scanned bytes that are still on disk. Their size is estimated from the average record size in the last scan.
    pub fn are_removed_jobs_worth_a_cycle(&self, now: Monotonic) -> bool {
        let ScanResult { clean_bytes, record_count, record_bytes, .. } = self.scan_result;
        let removed_bytes =
            self.removed_jobs.saturating_mul(record_bytes.div_ceil(record_count.max(1)));
        self.removed_jobs > 0
            && now >= self.cooldown_end
            && removed_bytes >= (clean_bytes + self.superseded_bytes()) / 2
    }

    /// Whether enough data is superseded, and a `rewrite_every_ms` period has ended since the last compaction cycle.
    pub fn is_rewrite_due(&self, policy: Compaction, since_cycle_ms: std::ops::Range<i64>) -> bool {
        /// Periods are rounded to multiples of this step, so that the periods of different partitions end together and
        /// one rewrite serves them all. This matters because a rewrite may roll the lane's active segment.
        const STEP_MS: u64 = 30_000;

        // `rewrite_every_ms` is the topic's `segment.ms`. Periods count from the Unix epoch, and `since_cycle_ms` spans
        // from the time of the last cycle to the time of a new one.
        let Some(every_ms) = policy.rewrite_every_ms else { return false };
        let period_ms = ((every_ms / STEP_MS).max(1) * STEP_MS).cast_signed();
        let is_new_period =
            since_cycle_ms.end.div_euclid(period_ms) > since_cycle_ms.start.div_euclid(period_ms);

        let superseded = self.superseded_bytes();
        let scanned = self.scan_result.clean_bytes + superseded;
        is_new_period
            && superseded > 0
            && 1_000 * superseded >= u64::from(policy.dirty_permille_min) * scanned
    }

    /// Whether a new compaction cycle should start. A cycle reads the whole partition, so it starts only once enough of
    /// the data is new, as with Kafka's dirty ratio, or once half of `max.compaction.lag.ms` has elapsed.
    pub fn is_cycle_due(
        &self,
        policy: Compaction,
        partition: &Partition,
        since_last_ms: i64,
        stable_end: u64,
        now: Monotonic,
    ) -> bool {
        let since_last_ms = u64::try_from(since_last_ms).unwrap_or(0);
        let Compaction { lag_ms_min, lag_ms_max, dirty_permille_min, .. } = policy;
        let has_new = stable_end > self.scan_result.end;

        // A cycle starts after half of `max.compaction.lag.ms`, which leaves the other half for the scan and the
        // rewrites.
        let is_overdue =
            lag_ms_max.is_some_and(|max| since_last_ms >= max.saturating_sub(lag_ms_min) / 2);
        if is_overdue && (has_new || self.superseded_bytes() > 0) {
            return true;
        }

        // If retention has removed everything that was scanned, the whole partition is new.
        let scanned_bytes = self.scan_result.clean_bytes + self.superseded_bytes();
        let new_bytes = partition.bytes.saturating_sub(scanned_bytes);
        let is_dirty = 1_000 * new_bytes >= u64::from(dirty_permille_min) * partition.bytes
            || partition.log_start.0 >= self.scan_result.end;
        // Cycles are also at least a quarter of `min.compaction.lag.ms` apart, so that more records have become old
        // enough to compact.
        let has_cooled_down = now >= self.cooldown_end && since_last_ms >= lag_ms_min / 4;
        has_new && is_dirty && has_cooled_down
    }
}
