//! How far this replica has come with the rounds of one partition, and whether another round would
//! repay its scan.
//!
//! A round is first *scanned*: its superseded records are known. It is *purged* when the cleaner
//! has removed all of them from this disk.
//!
//! A *round* compacts the partition up to an offset that the leader has chosen, its *point*. A
//! *strict* round forces the rewrites, however little they free. A record is *superseded* if it may
//! go: a later one has its key, its transaction is aborted, or it is a queue's finished job. The
//! *least* and *greatest lag* are Kafka's `min.compaction.lag.ms` and `max.compaction.lag.ms`.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{Lsn, PartitionId};

use super::scan::{Findings, Scan, Scanned};
use crate::format::upkeep::CompactionPoint;
use crate::state::partitions::Partition;
use crate::step::{Compaction, LogConfig, Thinning};
use crate::store::segment::SealedSegment;

/// Ticks between the end of a partition's scan and its next round, at least, unless the greatest lag is shorter.
const COOLDOWN_TICKS: u64 = 10;

/// A compacted partition on this replica. After a restart it is scanned again.
#[derive(Debug)]
pub struct Progress {
    policy: Thinning,
    /// Jobs that the leader has listed as removed since its last round.
    removed_jobs: u64,
    scanned_round: u64,
    /// Latest round whose superseded records have all left this disk.
    purged_round: u64,
    /// Result of the last scan, less the records that are gone since.
    findings: Findings,
    /// Earliest time for a round that no greatest lag demands.
    cooldown_end: Monotonic,
    /// Earliest time for the next scan, after one has failed.
    retry_at: Monotonic,
}

impl Progress {
    pub fn new(policy: Thinning) -> Self {
        Self {
            policy,
            removed_jobs: 0,
            scanned_round: 0,
            purged_round: 0,
            findings: Findings::default(),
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

    pub fn scanned_round(&self) -> u64 {
        self.scanned_round
    }

    pub fn purged_round(&self) -> u64 {
        self.purged_round
    }

    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    pub fn superseded_bytes(&self) -> u64 {
        self.findings.superseded_bytes.values().sum()
    }

    pub fn on_jobs_removed(&mut self, records: u64) {
        self.removed_jobs = self.removed_jobs.saturating_add(records);
    }

    /// Whether a strict round is not purged yet.
    pub fn is_strict(&self, point: &CompactionPoint) -> bool {
        self.purged_round < point.strict_round
    }

    /// Whether the present findings wait for strict rewrites.
    pub fn is_purging(&self, point: &CompactionPoint) -> bool {
        self.is_strict(point) && self.purged_round < self.scanned_round
    }

    pub fn is_scan_due(&self, point: &CompactionPoint, now: Monotonic) -> bool {
        // New findings would add to the purge in progress, which might then never end.
        self.scanned_round < point.round && !self.is_purging(point) && now >= self.retry_at
    }

    pub fn begin_scan(&mut self, point: CompactionPoint, now: Monotonic) -> Scan {
        self.removed_jobs = 0;
        Scan::new(point, self.policy, now)
    }

    /// Takes over the findings of a scan that has ended. `log_first`: first LSN of the log.
    pub fn on_scanned(&mut self, scan: Scan, config: &LogConfig, log_first: Lsn, now: Monotonic) {
        let cooldown = config.ticks(COOLDOWN_TICKS);
        let Some(Scanned { round, began_at, mut findings }) = scan.finish() else {
            self.retry_at = now + cooldown;
            return;
        };

        // The cleaner may have dropped segments during the scan.
        findings.superseded_bytes.retain(|lsn, _| *lsn >= log_first);
        self.findings = findings;
        self.scanned_round = round;

        // A large partition rests as long as its scan took, so it is scanned at most half of the
        // time.
        let duration_ns = now.0.saturating_sub(began_at.0);
        self.cooldown_end = now + Nanos(cooldown.0.max(duration_ns));
    }

    /// The segment was dropped, or rewritten without its superseded records.
    pub fn on_cleaned(&mut self, partition: PartitionId, sealed: &SealedSegment) {
        let lsns = sealed.first_lsn..sealed.end_lsn;
        self.findings.superseded_bytes.retain(|lsn, _| !lsns.contains(lsn));
        if let Some(part) = sealed.find(partition) {
            self.findings.superseded.remove_range(part.first..part.next);
        }
    }

    /// Counts the scanned round as purged, if none of its findings is left.
    pub fn advance_purged_round(&mut self) {
        if self.findings.superseded_bytes.is_empty() {
            self.purged_round = self.scanned_round;
        }
    }

    /// Whether the newly removed jobs take half as many bytes as the last scan would read today, by its average record.
    pub fn are_removed_jobs_worth_a_round(&self, now: Monotonic) -> bool {
        let Findings { clean_bytes, record_count, record_bytes, .. } = self.findings;
        let removed_bytes =
            self.removed_jobs.saturating_mul(record_bytes.div_ceil(record_count.max(1)));
        self.removed_jobs > 0
            && now >= self.cooldown_end
            && removed_bytes >= (clean_bytes + self.superseded_bytes()) / 2
    }

    /// Whether enough is superseded, and a period of `rewrite_every_ms` has ended since the last round.
    pub fn is_rewrite_due(&self, policy: Compaction, since_round_ms: std::ops::Range<i64>) -> bool {
        /// A rewrite may end the lane's active segment. All partitions share the ends of these steps, and so the rewrites.
        const STEP_MS: u64 = 30_000;

        // `rewrite_every_ms` is the topic's `segment.ms`. Periods count from the Unix epoch, and
        // `since_round_ms` leads from the time of the last round to that of a new one.
        let Some(every_ms) = policy.rewrite_every_ms else { return false };
        let period_ms = ((every_ms / STEP_MS).max(1) * STEP_MS).cast_signed();
        let is_new_period =
            since_round_ms.end.div_euclid(period_ms) > since_round_ms.start.div_euclid(period_ms);

        let superseded = self.superseded_bytes();
        let scanned = self.findings.clean_bytes + superseded;
        is_new_period
            && superseded > 0
            && 1_000 * superseded >= u64::from(policy.dirty_permille_min) * scanned
    }

    /// A round reads the whole partition. So it waits until enough of that is new, as with Kafka's dirty ratio,
    /// or until half of the time is used that the greatest lag allows.
    pub fn is_round_due(
        &self,
        policy: Compaction,
        partition: &Partition,
        since_last_ms: i64,
        stable_end: u64,
        now: Monotonic,
    ) -> bool {
        let since_last_ms = u64::try_from(since_last_ms).unwrap_or(0);
        let Compaction { lag_ms_min, lag_ms_max, dirty_permille_min, .. } = policy;
        let has_new = stable_end > self.findings.end;

        // The other half of the time is left for the scan and the rewrites.
        let is_overdue =
            lag_ms_max.is_some_and(|max| since_last_ms >= max.saturating_sub(lag_ms_min) / 2);
        if is_overdue && (has_new || self.superseded_bytes() > 0) {
            return true;
        }

        // If retention has removed all that was scanned, the whole partition is new.
        let scanned_bytes = self.findings.clean_bytes + self.superseded_bytes();
        let new_bytes = partition.bytes.saturating_sub(scanned_bytes);
        let is_dirty = 1_000 * new_bytes >= u64::from(dirty_permille_min) * partition.bytes
            || partition.log_start.0 >= self.findings.end;
        // Rounds are also a quarter of the least lag apart, so that more records have become old
        // enough to take part.
        let has_cooled_down = now >= self.cooldown_end && since_last_ms >= lag_ms_min / 4;
        has_new && is_dirty && has_cooled_down
    }
}
