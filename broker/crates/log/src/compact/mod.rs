//! Key compaction: a partition keeps the latest record of each key, as in Kafka.
//!
//! 1. The leader begins a *round*: it moves the partition's [`CompactionPoint`] in a lane checkpoint.
//! 2. When that is committed, each replica scans its own copy for superseded records (`scan`).
//! 3. The cleaner counts these as dead, and leaves them out when it rewrites their segment. In a *strict* round it
//!    rewrites every such segment at once. Rounds are strict with a greatest lag (Kafka's `max.compaction.lag.ms`), and
//!    when they prepare the removal of tombstones.
//!
//! A tombstone goes only after all replicas have reported that the values before it have left their disks, and the grace
//! period has passed since. Otherwise a replica that was away could miss the tombstone and bring a value back.
//!
//! The finished jobs of work queues go the same way. There the scan first reads from the state partition which records are
//! *superseded*, and keys play no part.
//!
//! A point never passes the last stable offset, and every scan counts aborted records as superseded. Their ranges leave the lane's
//! state when a strict round has purged them on all replicas. Until then their markers stay, since clients end a range at its
//! marker. A lane that is *crowded* with ranges begins such rounds early, and also in partitions that are not compacted.

mod digest;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use roaring::RoaringTreemap;
use scan::{Findings, Scan, ScanState};

use crate::format::checkpoint::CheckpointImage;
use crate::format::upkeep::{CompactionPoint, Tombstones, UpkeepImage};
use crate::read::{ReadContext, Reads};
use crate::state::partitions::{Partition, Partitions};
use crate::state::transactions::Transactions;
use crate::step::{Compaction, LogConfig, ReadId, Thinning};
use crate::store::segment::SealedSegment;
use crate::tier::BucketNeeds;

/// Ticks between the end of a partition's scan and its next round, at least, unless the greatest lag is shorter.
const COOLDOWN_TICKS: u64 = 10;

#[derive(Debug, Default)]
pub struct Compactor {
    partitions: BTreeMap<PartitionId, Progress>,
    scan: Option<Box<Scan>>,
    /// Sums of all partitions at the last tick, by the first LSN of a segment.
    by_segment: BTreeMap<Lsn, Superseded>,
    /// Strict rewrites wait for the scans of all rounds up to this one, so that one rewrite serves many partitions.
    gathered_round: u64,
    /// Lowest [`Self::purged_round`] of the followers, while this replica leads.
    pub purged_by_followers: u64,
}

/// A compacted partition on this replica. After a restart it is scanned again.
#[derive(Debug)]
struct Progress {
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

/// The superseded records in a range of the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Superseded {
    pub bytes: u64,
    /// Some of them belong to a strict round.
    pub is_strict: bool,
}

/// The moment at which the leader decides about rounds.
#[derive(Clone, Copy)]
pub struct RoundTime<'a> {
    /// The `checkpoint_end` of the lane checkpoint that would begin them.
    pub round: u64,
    /// The lane's time, in ms since the Unix epoch.
    pub time: i64,
    pub now: Monotonic,
    pub transactions: &'a Transactions,
    /// The lane needs to drop aborted ranges.
    pub is_crowded: bool,
    pub bucket: BucketNeeds<'a>,
}

impl RoundTime<'_> {
    /// Moves a point to the partition's last stable offset, for a new round.
    fn begin_round(&self, point: &mut CompactionPoint, partition: &Partition, time_max: i64) {
        let end = self.transactions.stable_end(partition);
        (point.round, point.time_max, point.end) = (self.round, time_max, point.end.max(end.0));
    }

    /// Whether the lane is crowded, and a purge of this partition up to `end` would drop a range.
    fn wants_purge(&self, partition: &Partition, end: u64) -> bool {
        self.is_crowded
            && self.transactions.aborted_in(partition.id).any(|range| range.last.0 < end)
    }

    /// Begins a strict round for the aborted records of a partition without keys, if that is wanted.
    fn purge_aborted(&self, mut point: CompactionPoint, partition: &Partition) -> CompactionPoint {
        let end = self.transactions.stable_end(partition).0;
        if !self.wants_purge(partition, end) {
            return CompactionPoint { strict_round: 0, tombstones: Tombstones::None, ..point };
        }
        self.begin_round(&mut point, partition, self.time);
        CompactionPoint {
            strict_round: self.round,
            tombstones: Tombstones::Purging { end, round: self.round },
            ..point
        }
    }
}

/// Puts new points into a lane checkpoint, and drops the aborted ranges of each purge that has ended with them.
pub fn move_points(
    image: &mut CheckpointImage,
    points: Vec<CompactionPoint>,
    bucket: BucketNeeds<'_>,
) {
    let old = UpkeepImage {
        compactions: std::mem::replace(&mut image.upkeep.compactions, points),
        ..Default::default()
    };
    image.transactions.aborted.retain(|range| {
        let stage =
            |points: &UpkeepImage| points.compaction(range.partition).map(|point| point.tombstones);
        match stage(&old) {
            Some(Tombstones::Purging { end, .. }) if stage(&old) != stage(&image.upkeep) => {
                range.last.0 >= end || bucket.needs_range(range)
            }
            _ => true,
        }
    });
}

impl Superseded {
    fn plus(self, other: &Self) -> Self {
        Self { bytes: self.bytes + other.bytes, is_strict: self.is_strict || other.is_strict }
    }
}

impl Compactor {
    pub fn set_policy(&mut self, partition: PartitionId, policy: Option<Thinning>) {
        // Superseded keys may be unfinished jobs, so no finding may outlive the kind of its policy.
        let kind = |policy: &Thinning| std::mem::discriminant(policy);
        if let Some(progress) = self.partitions.get(&partition)
            && policy.as_ref().map(kind) != Some(kind(&progress.policy))
        {
            self.partitions.remove(&partition);
            if let Some(scan) = self.scan.as_mut().filter(|scan| scan.partition() == partition) {
                scan.is_void = true;
            }
        }
        if let Some(policy) = policy {
            self.partitions.entry(partition).or_insert_with(|| Progress::new(policy)).policy =
                policy;
        }
    }

    pub fn on_jobs_removed(&mut self, partition: PartitionId, records: u64) {
        if let Some(progress) = self.partitions.get_mut(&partition) {
            progress.removed_jobs = progress.removed_jobs.saturating_add(records);
        }
    }

    pub fn has_partitions(&self) -> bool {
        !self.partitions.is_empty()
    }

    pub fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Forgets all findings.
    pub fn start_over(&mut self, reads: &mut Reads) {
        self.partitions
            .values_mut()
            .for_each(|progress| *progress = Progress::new(progress.policy));
        self.cancel_scan(reads);
    }

    pub fn cancel_scan(&mut self, reads: &mut Reads) {
        if let Some(ScanState::Reading(read)) = self.scan.take().map(|scan| scan.state) {
            reads.cancel(read);
        }
    }

    /// Offsets that the cleaner removes from a partition. `None`: there are none.
    pub fn superseded(&self, partition: PartitionId) -> Option<&RoaringTreemap> {
        Some(&self.partitions.get(&partition)?.findings.superseded)
            .filter(|offsets| !offsets.is_empty())
    }

    pub fn superseded_bytes(&self, partition: PartitionId) -> u64 {
        self.partitions.get(&partition).map_or(0, Progress::superseded_bytes)
    }

    pub fn superseded_in(&self, lsns: Range<Lsn>) -> Superseded {
        self.by_segment
            .range(lsns)
            .map(|(_, superseded)| superseded)
            .fold(Superseded::default(), Superseded::plus)
    }

    /// The segment was dropped, or rewritten without its superseded records.
    pub fn on_cleaned(&mut self, sealed: &SealedSegment) {
        for (partition, Progress { findings, .. }) in &mut self.partitions {
            findings
                .superseded_bytes
                .retain(|lsn, _| !(sealed.first_lsn..sealed.end_lsn).contains(lsn));
            if let Some(part) = sealed.find(*partition) {
                findings.superseded.remove_range(part.first..part.next);
            }
        }
    }

    /// This replica has completed all strict rounds up to the returned one.
    pub fn purged_round(&self, image: &UpkeepImage) -> u64 {
        let unfinished = image.compactions.iter().filter_map(|point| {
            let purged = self
                .partitions
                .get(&PartitionId(point.partition))
                .map_or(0, |progress| progress.purged_round);
            (purged < point.strict_round).then_some(purged)
        });
        unfinished.min().unwrap_or(image.checkpoint_end)
    }

    /// Takes over the findings of a scan, and begins the next one. Not called during a rewrite, which relies on
    /// findings that do not change. `log_first`: first LSN of the log. `may_scan`: the points are committed.
    pub fn on_tick(
        &mut self,
        config: &LogConfig,
        image: &UpkeepImage,
        log_first: Lsn,
        now: Monotonic,
        may_scan: bool,
    ) {
        if let Some(scan) =
            self.scan.take_if(|scan| matches!(scan.state, ScanState::Done | ScanState::Failed))
            && let Some(progress) = self.partitions.get_mut(&scan.partition())
        {
            progress.on_scanned(*scan, log_first, now, config.ticks(COOLDOWN_TICKS));
        }
        self.follow_purges(image);

        self.by_segment.clear();
        let mut next: Option<&CompactionPoint> = None;
        let mut is_gathering = false;
        for point in &image.compactions {
            let Some(progress) = self.partitions.get_mut(&PartitionId(point.partition)) else {
                continue;
            };
            if progress.findings.superseded_bytes.is_empty() {
                progress.purged_round = progress.scanned_round;
            }
            let is_strict = progress.purged_round < point.strict_round;
            for (lsn, bytes) in &progress.findings.superseded_bytes {
                let sum = self.by_segment.entry(*lsn).or_default();
                *sum = sum.plus(&Superseded { bytes: *bytes, is_strict });
            }

            let is_purging = is_strict && progress.purged_round < progress.scanned_round;
            is_gathering |= is_purging && progress.scanned_round <= self.gathered_round;
            if progress.scanned_round < point.round && !is_purging && now >= progress.retry_at {
                // The oldest round is scanned first, so that no partition starves.
                next = next.filter(|older| older.round <= point.round).or(Some(point));
            }
        }

        if !is_gathering {
            self.gathered_round = image.checkpoint_end;
        }
        if next.is_some_and(|point| point.round <= self.gathered_round) {
            self.by_segment.values_mut().for_each(|sum| sum.is_strict = false);
        }

        if self.scan.is_none() && may_scan {
            self.scan = next.and_then(|point| {
                let progress = self.partitions.get_mut(&PartitionId(point.partition))?;
                progress.removed_jobs = 0;
                Some(Box::new(Scan::new(*point, progress.policy, now)))
            });
        }
    }

    /// A partition without a policy takes part for the time of a purge.
    fn follow_purges(&mut self, image: &UpkeepImage) {
        for point in &image.compactions {
            let partition = PartitionId(point.partition);
            let policy = self.partitions.get(&partition).map(|progress| progress.policy);
            match (policy, point.tombstones) {
                (None, Tombstones::Purging { .. }) => {
                    self.set_policy(partition, Some(Thinning::AbortedRecords))
                }
                (Some(Thinning::AbortedRecords), Tombstones::None) => {
                    self.set_policy(partition, None)
                }
                _ => {}
            }
        }
    }

    /// When [`Self::advance`] has something to do, if only time passes.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.scan
            .as_ref()
            .filter(|scan| scan.state == ScanState::Ready)
            .map(|scan| scan.pace.resume_at)
    }

    /// Continues the scan. True if it has just ended.
    pub fn advance(&mut self, reads: &mut Reads, cx: &mut ReadContext<'_, '_>) -> bool {
        let Some(scan) = self.scan.as_mut().filter(|scan| scan.state == ScanState::Ready) else {
            return false;
        };
        scan.advance(reads, cx);
        scan.state == ScanState::Done
    }

    /// The scan that waits for this read.
    pub fn reader(&mut self, read: ReadId) -> Option<&mut Scan> {
        self.scan.as_deref_mut().filter(|scan| scan.state == ScanState::Reading(read))
    }

    /// The compaction points for the leader's next lane checkpoint.
    pub fn next_points(
        &self,
        config: &LogConfig,
        image: &UpkeepImage,
        partitions: &Partitions,
        at: RoundTime<'_>,
    ) -> Vec<CompactionPoint> {
        let by_followers = match (at.bucket.is_uploading(), config.replicated) {
            (true, _) => 0,
            (false, true) => self.purged_by_followers,
            (false, false) => u64::MAX,
        };

        let existing = |id: PartitionId| partitions.get(id).filter(|partition| !partition.deleted);
        let mut ids: BTreeSet<_> = self.partitions.keys().copied().collect();
        // A partition that is no longer compacted keeps its point. Without it, reads would take jumps in its offsets for corruption.
        ids.extend(image.compactions.iter().map(|point| PartitionId(point.partition)));
        if at.is_crowded {
            ids.extend(at.transactions.partitions_with_aborted());
        }

        let points = ids.into_iter().filter_map(existing).map(|partition| {
            let first = CompactionPoint {
                partition: partition.id.0,
                time_max: i64::MIN,
                ..Default::default()
            };
            let point = *image.compaction(partition.id).unwrap_or(&first);
            match self.partitions.get(&partition.id) {
                Some(progress) => progress.next_point(point, partition, by_followers, at),
                None if matches!(point.tombstones, Tombstones::Purging { .. }) => point,
                None => at.purge_aborted(point, partition),
            }
        });
        points.filter(|point| point.round > 0).collect()
    }
}

impl Progress {
    fn new(policy: Thinning) -> Self {
        let (findings, cooldown_end, retry_at) = Default::default();
        Self {
            policy,
            removed_jobs: 0,
            scanned_round: 0,
            purged_round: 0,
            findings,
            cooldown_end,
            retry_at,
        }
    }

    fn superseded_bytes(&self) -> u64 {
        self.findings.superseded_bytes.values().sum()
    }

    fn on_scanned(&mut self, mut scan: Scan, log_first: Lsn, now: Monotonic, rest: Nanos) {
        if scan.state == ScanState::Failed || scan.is_void {
            return self.retry_at = now + rest;
        }
        scan.findings.superseded_bytes.retain(|lsn, _| *lsn >= log_first);
        self.cooldown_end = now + Nanos(rest.0.max(now.0.saturating_sub(scan.began_at.0)));
        (self.scanned_round, self.findings) = (scan.point.round, scan.findings);
    }

    fn next_point(
        &self,
        mut point: CompactionPoint,
        partition: &Partition,
        by_followers: u64,
        at: RoundTime<'_>,
    ) -> CompactionPoint {
        // The next round depends on the findings of this one.
        if self.scanned_round < point.round {
            return point;
        }

        let Thinning::ByKey(policy) = self.policy else {
            match point.tombstones {
                Tombstones::Purging { round, .. }
                    if self.purged_round.min(by_followers) < round =>
                {
                    return point;
                }
                // The ranges of this purge are dropped with the next point, and must not begin another one.
                Tombstones::Purging { .. } => {
                    return CompactionPoint {
                        strict_round: 0,
                        tombstones: Tombstones::None,
                        ..point
                    };
                }
                _ if self.are_removed_jobs_worth_a_round(at.now) => {
                    at.begin_round(&mut point, partition, at.time)
                }
                _ => {}
            }
            return at.purge_aborted(point, partition);
        };

        let time_max = at.time.saturating_sub_unsigned(policy.lag_ms_min);
        let mut begins_round =
            self.is_round_due(policy, partition, time_max.saturating_sub(point.time_max), at);
        // Partitions begin to purge at common times, and so share the rewrites.
        let period_ms = (policy.tombstone_ms / 4).clamp(1, i64::MAX as u64) as i64;
        // A purge ignores the least lag, so it may reach only as far as the last scan did.
        let purge_end = if policy.lag_ms_min == 0 {
            at.transactions.stable_end(partition).0
        } else {
            self.findings.end
        };
        let is_new_period = time_max.div_euclid(period_ms) > point.time_max.div_euclid(period_ms);

        // Tombstones leave in three steps: all replicas purge the values before them, the grace period passes, and a
        // last round drops them.
        match point.tombstones {
            Tombstones::None if self.findings.has_tombstones && is_new_period => {
                point.tombstones = Tombstones::Purging { end: self.findings.end, round: at.round };
                point.strict_round = at.round;
                begins_round = true;
            }
            Tombstones::Purging { end, round } if self.purged_round.min(by_followers) >= round => {
                point.tombstones = Tombstones::InGrace { end, since: at.time };
                if point.strict_round == round {
                    point.strict_round = 0;
                }
            }
            Tombstones::InGrace { end, since }
                if at.time >= since.saturating_add_unsigned(policy.tombstone_ms)
                    && !at.bucket.needs_tombstones(partition, Offset(end)) =>
            {
                point.tombstone_end = point.tombstone_end.max(end);
                point.tombstones = Tombstones::None;
                begins_round = true;
            }
            // Tombstones in their grace begin it again.
            Tombstones::None | Tombstones::InGrace { .. }
                if at.wants_purge(partition, purge_end) =>
            {
                point.tombstones = Tombstones::Purging { end: purge_end, round: at.round };
                point.strict_round = at.round;
                begins_round = true;
            }
            _ => {}
        }

        if begins_round {
            at.begin_round(&mut point, partition, time_max);
            if policy.lag_ms_max.is_some() {
                point.strict_round = at.round;
            }
        }
        point
    }

    /// Whether the newly removed jobs take half as many bytes as the last scan would read today, by its average record.
    fn are_removed_jobs_worth_a_round(&self, now: Monotonic) -> bool {
        let Findings { clean_bytes, record_count, record_bytes, .. } = self.findings;
        let removed_bytes =
            self.removed_jobs.saturating_mul(record_bytes.div_ceil(record_count.max(1)));
        self.removed_jobs > 0
            && now >= self.cooldown_end
            && removed_bytes >= (clean_bytes + self.superseded_bytes()) / 2
    }

    /// A round reads the whole partition. So it waits until enough of that is new, as with Kafka's dirty ratio,
    /// or until half of the time is used that the greatest lag allows.
    fn is_round_due(
        &self,
        policy: Compaction,
        partition: &Partition,
        since_last_ms: i64,
        at: RoundTime<'_>,
    ) -> bool {
        let since_last_ms = u64::try_from(since_last_ms).unwrap_or(0);
        let Compaction { lag_ms_min, lag_ms_max, dirty_permille_min, .. } = policy;
        let has_new = at.transactions.stable_end(partition).0 > self.findings.end;
        let is_overdue =
            lag_ms_max.is_some_and(|max| since_last_ms >= max.saturating_sub(lag_ms_min) / 2);
        let scanned_bytes = self.findings.clean_bytes + self.superseded_bytes();
        let new_bytes = partition.bytes.saturating_sub(scanned_bytes);
        let is_dirty = 1_000 * new_bytes >= u64::from(dirty_permille_min) * partition.bytes
            || partition.log_start.0 >= self.findings.end;
        let has_cooled_down = at.now >= self.cooldown_end && since_last_ms >= lag_ms_min / 4;
        is_overdue && (has_new || self.superseded_bytes() > 0)
            || has_new && is_dirty && has_cooled_down
    }
}
