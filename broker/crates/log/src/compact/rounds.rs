//! The leader's side of compaction: decides when a partition begins its next round. The result is a
//! list of points for the next lane checkpoint. No state changes here.
//!
//! A round begins because enough records are new, because `segment.ms` has passed while many are
//! superseded (`plan_by_key`), or as a purge. A purge has one of two reasons.
//!
//! **Tombstones.** If a tombstone left before the value that it deletes, a replica that was away
//! could bring that value back. So tombstones pass three states:
//!
//! ```text
//! None ─ a scan finds some ─► Purging ─ all replicas have purged ─► InGrace ─ time ─► None
//! ```
//! The grace period lets a consumer that has read the value read its tombstone too. One more round
//! then removes the tombstones.
//!
//! **Aborted transactions.** The lane remembers the range of each, until no replica has its
//! records. Their markers stay until then, since clients end a range at its marker. A lane that is
//! crowded with ranges purges early, even in partitions that are not compacted. Such a purge uses
//! the state `Purging` as well.
//!
//! A partition's *point* is the offset up to which replicas may compact it. In a *round*, the
//! leader moves the point, and each replica scans and cleans up to it. A *strict* round forces the
//! rewrites, however little they free. A *purge* is a strict round whose end on all replicas the
//! leader awaits. The *least* and *greatest lag* are Kafka's `min.compaction.lag.ms` and
//! `max.compaction.lag.ms`.

use std::collections::BTreeSet;

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Offset, PartitionId};

use super::Compactor;
use super::bucket::BucketNeeds;
use super::progress::Progress;
use crate::format::checkpoint::CheckpointImage;
use crate::format::upkeep::{CompactionPoint, Tombstones, UpkeepImage};
use crate::state::partitions::{Partition, Partitions};
use crate::state::tail::Tail;
use crate::step::{Compaction, LogConfig, Thinning};

/// The facts from which the leader decides about rounds.
pub struct RoundPlanner<'a> {
    pub config: &'a LogConfig,
    pub compactor: &'a Compactor,
    pub tail: &'a Tail,
    pub bucket: &'a BucketNeeds,
    /// The lane's time, in ms since the Unix epoch.
    pub time: i64,
    pub now: Monotonic,
}

impl RoundPlanner<'_> {
    /// The compaction points for a lane checkpoint that is appended now.
    pub fn next_points(&self, partitions: &Partitions) -> Vec<CompactionPoint> {
        let Tail { upkeep, transactions, .. } = self.tail;
        let mut ids: BTreeSet<_> = self.compactor.partitions.keys().copied().collect();
        // A partition that is no longer compacted keeps its point. Without it, reads would take jumps in its offsets for corruption.
        ids.extend(upkeep.compactions.iter().map(|point| PartitionId(point.partition)));
        if transactions.is_crowded(self.config) {
            ids.extend(transactions.partitions_with_aborted());
        }

        ids.into_iter()
            .filter_map(|id| partitions.get(id))
            .filter(|partition| !partition.deleted)
            .map(|partition| self.next_point(partition))
            .filter(|point| point.round > 0)
            .collect()
    }

    fn next_point(&self, partition: &Partition) -> CompactionPoint {
        let first =
            CompactionPoint { partition: partition.id.0, time_max: i64::MIN, ..Default::default() };
        let mut point = *self.tail.upkeep.compaction(partition.id).unwrap_or(&first);

        match self.compactor.partitions.get(&partition.id) {
            // The next round depends on the findings of this one.
            Some(progress) if progress.scanned_round() < point.round => {}
            Some(progress) => match progress.policy() {
                // The least lag and the grace period of tombstones rely on the clock.
                Thinning::ByKey(_) if !self.config.is_clock_confirmed => {}
                Thinning::ByKey(policy) => {
                    self.plan_by_key(&mut point, partition, progress, policy)
                }
                Thinning::FinishedJobs | Thinning::AbortedRecords => {
                    self.plan_without_keys(&mut point, partition, progress)
                }
            },
            // The compactor takes this purge up at one of its next ticks.
            None if matches!(point.tombstones, Tombstones::Purging { .. }) => {}
            None => self.plan_aborted(&mut point, partition),
        }
        point
    }

    fn plan_by_key(
        &self,
        point: &mut CompactionPoint,
        partition: &Partition,
        progress: &Progress,
        policy: Compaction,
    ) {
        // Records that are younger than the least lag take no part.
        let time_max = self.time.saturating_sub_unsigned(policy.lag_ms_min);
        let since_last_ms = time_max.saturating_sub(point.time_max);
        let stable_end = self.stable_end(partition);
        let mut begins_round =
            progress.is_round_due(policy, partition, since_last_ms, stable_end, self.now);

        // Partitions begin to purge at common times, and so share the rewrites.
        let period_ms = (policy.tombstone_ms / 4).clamp(1, i64::MAX as u64) as i64;
        let is_new_period = time_max.div_euclid(period_ms) > point.time_max.div_euclid(period_ms);

        // A purge ignores the least lag, so it may reach only as far as the last scan did.
        let findings = progress.findings();
        let purge_end = if policy.lag_ms_min == 0 { stable_end } else { findings.end };

        match point.tombstones {
            Tombstones::None if findings.has_tombstones && is_new_period => {
                self.begin_purge(point, findings.end);
                begins_round = true;
            }
            Tombstones::Purging { end, round } if self.purged_everywhere(progress) >= round => {
                point.tombstones = Tombstones::InGrace { end, since: self.time };
                // A later round may be strict for a reason of its own.
                if point.strict_round == round {
                    point.strict_round = 0;
                }
            }
            Tombstones::InGrace { end, since }
                if self.time >= since.saturating_add_unsigned(policy.tombstone_ms)
                    && !self.bucket.needs_tombstones(partition, Offset(end)) =>
            {
                // From this round on, scans count these tombstones as superseded.
                point.tombstone_end = point.tombstone_end.max(end);
                point.tombstones = Tombstones::None;
                begins_round = true;
            }
            // The lane's table of transactions is half full, so its aborted ranges cannot wait. A
            // point has only one state: tombstones in their grace period join this purge, and get a
            // new grace period after it.
            Tombstones::None | Tombstones::InGrace { .. }
                if self.wants_purge(partition, purge_end) =>
            {
                self.begin_purge(point, purge_end);
                begins_round = true;
            }
            _ => {}
        }

        // Kafka can compact superseded records once `segment.ms` has rolled their segment. A lane's
        // segment is shared by its partitions, and may stay open much longer. So once in each
        // `segment.ms`, a strict round is forced if the superseded share reaches the dirty ratio.
        let is_rewrite_due = progress.is_rewrite_due(policy, point.time_max..time_max);
        if begins_round || is_rewrite_due {
            self.begin_round(point, partition, time_max);
            // A greatest lag promises that old values leave the disk, whether or not that frees
            // much space.
            if policy.lag_ms_max.is_some() || is_rewrite_due {
                point.strict_round = self.new_round();
            }
        }
    }

    /// Without keys there are no tombstones, so a purge needs no grace period.
    fn plan_without_keys(
        &self,
        point: &mut CompactionPoint,
        partition: &Partition,
        progress: &Progress,
    ) {
        if let Tombstones::Purging { round, .. } = point.tombstones {
            if self.purged_everywhere(progress) >= round {
                end_purge(point);
            }
            // The ranges of this purge are still listed, and must not begin another one.
            return;
        }

        if progress.are_removed_jobs_worth_a_round(self.now) {
            self.begin_round(point, partition, self.time);
        }
        self.plan_aborted(point, partition);
    }

    /// Begins a purge of the aborted records in a partition without keys, if the lane needs that.
    fn plan_aborted(&self, point: &mut CompactionPoint, partition: &Partition) {
        let end = self.stable_end(partition);
        if self.wants_purge(partition, end) {
            self.begin_round(point, partition, self.time);
            self.begin_purge(point, end);
        } else {
            // A former policy may have left its state behind.
            end_purge(point);
        }
    }

    fn begin_round(&self, point: &mut CompactionPoint, partition: &Partition, time_max: i64) {
        point.round = self.new_round();
        point.time_max = time_max;
        // A record of an open transaction may yet be aborted, so it must supersede nothing. A point
        // never goes back.
        point.end = point.end.max(self.stable_end(partition));
    }

    fn begin_purge(&self, point: &mut CompactionPoint, end: u64) {
        point.strict_round = self.new_round();
        point.tombstones = Tombstones::Purging { end, round: self.new_round() };
    }

    /// The number of a round that begins now: the LSN behind its lane checkpoint.
    fn new_round(&self) -> u64 {
        self.tail.next_lsn.0 + 1
    }

    fn stable_end(&self, partition: &Partition) -> u64 {
        self.tail.transactions.stable_end(partition).0
    }

    /// Whether the lane is crowded, and a purge of this partition up to `end` would drop a range.
    fn wants_purge(&self, partition: &Partition, end: u64) -> bool {
        let transactions = &self.tail.transactions;
        transactions.is_crowded(self.config)
            && transactions.aborted_in(partition.id).any(|range| range.last.0 < end)
    }

    /// The latest round whose superseded records no replica has any more.
    fn purged_everywhere(&self, progress: &Progress) -> u64 {
        if self.bucket.is_uploading {
            // Round 0 lets no purge end. The upload may have read aborted records, and looks up
            // their ranges only at its end.
            0
        } else if self.config.replicated {
            progress.purged_round().min(self.compactor.purged_by_followers)
        } else {
            progress.purged_round()
        }
    }
}

fn end_purge(point: &mut CompactionPoint) {
    point.strict_round = 0;
    point.tombstones = Tombstones::None;
}

/// Puts new points into a lane checkpoint, and drops the aborted ranges of each purge that has ended with them.
pub fn move_points(
    image: &mut CheckpointImage,
    points: Vec<CompactionPoint>,
    bucket: &BucketNeeds,
) {
    let old = UpkeepImage {
        compactions: std::mem::replace(&mut image.upkeep.compactions, points),
        ..Default::default()
    };
    image.transactions.aborted.retain(|range| {
        let stage =
            |points: &UpkeepImage| points.compaction(range.partition).map(|point| point.tombstones);
        match stage(&old) {
            // The purge has ended, so no replica has aborted records below `end`. A range stays
            // only if it reaches `end`, or if the bucket has its records and not yet its marker.
            Some(Tombstones::Purging { end, .. }) if stage(&old) != stage(&image.upkeep) => {
                range.last.0 >= end || bucket.needs_range(range)
            }
            _ => true,
        }
    });
}
