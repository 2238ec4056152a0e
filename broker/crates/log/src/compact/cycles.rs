//! The leader's side of compaction: decides when a partition starts its next compaction cycle. The result is a list of
//! compaction offsets for the next lane checkpoint. This module changes no state.
//!
//! A cycle starts in three cases: there are enough new records, `segment.ms` has elapsed and many records are
//! superseded (`plan_by_key`), or a purge is needed. In a purge, every segment with superseded records is rewritten,
//! however little space that frees, and the leader waits until all replicas have finished. There are two reasons for a
//! purge.
//!
//! **Tombstones.** If a tombstone were removed before the value that it deletes, a replica that had been offline could
//! bring that value back. So tombstones go through three states:
//!
//! ```text
//! None ─ a scan finds some ─► Purging ─ all replicas have purged ─► InGrace ─ time ─► None
//! ```
//! The grace period lets a consumer that has read the value also read its tombstone. One more cycle then removes the
//! tombstones.
//!
//! **Aborted transactions.** The lane remembers each aborted range until all replicas have removed the range's records.
//! The abort markers are kept until then, because clients rely on the marker to find the end of an aborted range. A
//! lane that accumulates too many ranges purges early, even in partitions that are not compacted. Such a purge also
//! uses the `Purging` state.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Offset, PartitionId};

use super::Compactor;
use super::bucket::BucketNeeds;
use super::progress::Progress;
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::{CompactionOffset, HousekeepingImage, Tombstones};
use crate::format::transactions::StoredRange;
use crate::state::partitions::{Partition, Partitions};
use crate::state::tail::Tail;
use crate::step::{Compaction, LogConfig, Startup, Thinning};

/// The inputs from which the leader plans compaction cycles.
pub struct CyclePlanner<'a> {
    pub config: &'a LogConfig,
    pub compactor: &'a Compactor,
    pub tail: &'a Tail,
    pub bucket: &'a BucketNeeds,
    /// The lane's time, in ms since the Unix epoch.
    pub time: i64,
    pub now: Monotonic,
}

impl CyclePlanner<'_> {
    /// The compaction offsets for a lane checkpoint appended now.
    pub fn next_compaction_offsets(&self, partitions: &Partitions) -> Vec<CompactionOffset> {
        let Tail { housekeeping, transactions, .. } = self.tail;
        let mut ids: BTreeSet<_> = self.compactor.partitions.keys().copied().collect();
        // A partition that is no longer compacted keeps its compaction offset. Otherwise reads would mistake the holes
        // in the partition's offsets for corruption.
        ids.extend(
            housekeeping
                .compactions
                .iter()
                .map(|compaction_offset| PartitionId(compaction_offset.partition)),
        );
        if transactions.is_crowded(self.config) {
            ids.extend(transactions.partitions_with_aborted());
        }

        ids.into_iter()
            .filter_map(|id| partitions.get(id))
            .filter(|partition| !partition.deleted)
            .map(|partition| self.next_compaction_offset(partition))
            .filter(|compaction_offset| compaction_offset.cycle > 0)
            .collect()
    }

    fn next_compaction_offset(&self, partition: &Partition) -> CompactionOffset {
        let first = CompactionOffset {
            partition: partition.id.0,
            time_max: i64::MIN,
            ..Default::default()
        };
        let mut compaction_offset =
            *self.tail.housekeeping.compaction(partition.id).unwrap_or(&first);

        match self.compactor.partitions.get(&partition.id) {
            // Wait until the current cycle has been scanned, because planning the next one needs the scan's results.
            Some(progress) if progress.scanned_cycle() < compaction_offset.cycle => {}
            Some(progress) => match progress.policy() {
                // Do not plan a cycle until the clock is confirmed, because `min.compaction.lag.ms` and the tombstone
                // grace period depend on it.
                Thinning::ByKey(_) if !self.config.is_clock_confirmed => {}
                Thinning::ByKey(policy) => {
                    self.plan_by_key(&mut compaction_offset, partition, progress, policy)
                }
                Thinning::FinishedJobs | Thinning::AbortedRecords => {
                    self.plan_without_keys(&mut compaction_offset, partition, progress)
                }
            },
            // A purge is running, but the compactor does not track this partition yet. Wait, because the compactor will
            // start tracking the partition in one of the next ticks.
            None if matches!(compaction_offset.tombstones, Tombstones::Purging { .. }) => {}
            None => self.plan_aborted(&mut compaction_offset, partition),
        }
        compaction_offset
    }

    fn plan_by_key(
        &self,
        compaction_offset: &mut CompactionOffset,
        partition: &Partition,
        progress: &Progress,
        policy: Compaction,
    ) {
        // Records younger than `min.compaction.lag.ms` are excluded.
        let time_max = self.time.saturating_sub_unsigned(policy.lag_ms_min);
        let since_last_ms = time_max.saturating_sub(compaction_offset.time_max);
        let stable_end = self.stable_end(partition);
        let mut begins_cycle =
            progress.is_cycle_due(policy, partition, since_last_ms, stable_end, self.now);

        // Purges start only at period boundaries, which coincide for all partitions with the same grace period. One
        // rewrite of a segment then serves all of those partitions.
        let period_ms = (policy.tombstone_ms / 4).clamp(1, i64::MAX as u64) as i64;
        let is_new_period =
            time_max.div_euclid(period_ms) > compaction_offset.time_max.div_euclid(period_ms);

        // A purge does not check `min.compaction.lag.ms`. If that lag is set, limit the purge to the records that the
        // last scan covered, which are known to be old enough.
        let scan_result = progress.scan_result();
        let purge_end = if policy.lag_ms_min == 0 { stable_end } else { scan_result.end };

        let grace_ms = Startup::safe_age_ms(self.config.startup, policy.tombstone_ms, self.now);
        match compaction_offset.tombstones {
            Tombstones::None if scan_result.has_tombstones && is_new_period => {
                self.begin_purge(compaction_offset, scan_result.end);
                begins_cycle = true;
            }
            Tombstones::Purging { end, cycle } if self.purged_everywhere(progress) >= cycle => {
                compaction_offset.tombstones = Tombstones::InGrace { end, since: self.time };
                // Clear `strict_cycle` only if this purge set it. A later cycle may have overwritten the field for a
                // different reason.
                if compaction_offset.strict_cycle == cycle {
                    compaction_offset.strict_cycle = 0;
                }
            }
            Tombstones::InGrace { end, since }
                if self.time >= since.saturating_add_unsigned(grace_ms)
                    && !self.bucket.needs_tombstones(partition, Offset(end)) =>
            {
                // From this cycle on, scans count these tombstones as superseded.
                compaction_offset.tombstone_end = compaction_offset.tombstone_end.max(end);
                compaction_offset.tombstones = Tombstones::None;
                begins_cycle = true;
            }
            // The lane's transaction table is half full, so purge now to drop aborted ranges. Each partition has only
            // one tombstone state, so this purge also takes over any tombstones that are in their grace period. Their
            // grace period starts again when the purge ends.
            Tombstones::None | Tombstones::InGrace { .. }
                if self.wants_purge(partition, purge_end) =>
            {
                self.begin_purge(compaction_offset, purge_end);
                begins_cycle = true;
            }
            _ => {}
        }

        // In Kafka, superseded records can be compacted once `segment.ms` has rolled their segment. Here a segment is
        // shared by all partitions of the lane, and may stay open much longer. To match Kafka, force a strict cycle
        // once per `segment.ms` if the fraction of superseded data has reached the dirty ratio.
        let is_rewrite_due = progress.is_rewrite_due(policy, compaction_offset.time_max..time_max);
        if begins_cycle || is_rewrite_due {
            self.begin_cycle(compaction_offset, partition, time_max);
            // `max.compaction.lag.ms` promises that old values are removed from disk, whether or not that frees much
            // space.
            if policy.lag_ms_max.is_some() || is_rewrite_due {
                compaction_offset.strict_cycle = self.new_cycle();
            }
        }
    }

    /// Plans the next cycle for a partition that is not compacted by key. Such a partition has no tombstones, so a
    /// purge needs no grace period.
    fn plan_without_keys(
        &self,
        compaction_offset: &mut CompactionOffset,
        partition: &Partition,
        progress: &Progress,
    ) {
        if let Tombstones::Purging { cycle, .. } = compaction_offset.tombstones {
            if self.purged_everywhere(progress) >= cycle {
                end_purge(compaction_offset);
            }
            // Do not plan further yet. The aborted ranges of this purge are still in the transaction table, and would
            // trigger another purge.
            return;
        }

        if progress.are_removed_jobs_worth_a_cycle(self.now) {
            self.begin_cycle(compaction_offset, partition, self.time);
        }
        self.plan_aborted(compaction_offset, partition);
    }

    /// For a partition without keys, starts a purge of the aborted records if the lane needs such a purge.
    fn plan_aborted(&self, compaction_offset: &mut CompactionOffset, partition: &Partition) {
        let end = self.stable_end(partition);
        if self.wants_purge(partition, end) {
            // Aborted records are removed whatever their age, so the time stays as it is.
            self.begin_cycle(compaction_offset, partition, compaction_offset.time_max);
            self.begin_purge(compaction_offset, end);
        } else {
            // Clear any purge state left over from the partition's previous cleanup policy.
            end_purge(compaction_offset);
        }
    }

    fn begin_cycle(
        &self,
        compaction_offset: &mut CompactionOffset,
        partition: &Partition,
        time_max: i64,
    ) {
        compaction_offset.cycle = self.new_cycle();
        compaction_offset.time_max = time_max;
        // Stop at the last stable offset, because a record in an open transaction may still be aborted and so must not
        // supersede anything. A compaction offset never decreases.
        compaction_offset.end = compaction_offset.end.max(self.stable_end(partition));
    }

    fn begin_purge(&self, compaction_offset: &mut CompactionOffset, end: u64) {
        compaction_offset.strict_cycle = self.new_cycle();
        compaction_offset.tombstones = Tombstones::Purging { end, cycle: self.new_cycle() };
    }

    /// The number of a compaction cycle that starts now: the LSN after its lane checkpoint.
    fn new_cycle(&self) -> u64 {
        self.tail.next_lsn.0 + 1
    }

    fn stable_end(&self, partition: &Partition) -> u64 {
        self.tail.transactions.stable_end(partition).0
    }

    /// Whether the lane has too many aborted ranges, and purging this partition up to `end` would drop at least one of
    /// them.
    fn wants_purge(&self, partition: &Partition, end: u64) -> bool {
        let transactions = &self.tail.transactions;
        transactions.is_crowded(self.config)
            && transactions.aborted_in(partition.id).any(|range| range.last.0 < end)
    }

    /// The latest compaction cycle whose superseded records are gone from all replicas.
    fn purged_everywhere(&self, progress: &Progress) -> u64 {
        if self.bucket.is_uploading {
            // Returning 0 keeps any purge from completing during an upload. The upload may have read aborted records,
            // and it looks up their aborted ranges only when it finishes. Completing a purge would drop those ranges
            // too early.
            0
        } else if self.config.replicated {
            progress.purged_cycle().min(self.compactor.purged_by_followers)
        } else {
            progress.purged_cycle()
        }
    }
}

fn end_purge(compaction_offset: &mut CompactionOffset) {
    compaction_offset.strict_cycle = 0;
    compaction_offset.tombstones = Tombstones::None;
}

/// Stores new compaction offsets in a lane checkpoint. If a new compaction offset marks a purge as complete, also drops
/// the aborted ranges that the purge covered.
pub fn move_compaction_offsets(
    image: &mut CheckpointImage,
    compaction_offsets: Vec<CompactionOffset>,
    bucket: &BucketNeeds,
) {
    let old = HousekeepingImage {
        compactions: std::mem::replace(&mut image.housekeeping.compactions, compaction_offsets),
        ..Default::default()
    };
    // A purge starts at the log start offset, so it leaves the aborted records that are kept for the next restore point.
    let log_starts: BTreeMap<_, _> =
        image.partitions.iter().map(|state| (state.partition, state.log_start)).collect();
    let is_trimmed = |range: &StoredRange| {
        let start = bucket.image.as_ref().and_then(|tier| tier.restorable_start(range.partition));
        let log_start = log_starts.get(&range.partition.0);
        start.zip(log_start).is_some_and(|(start, log_start)| start.max(range.first).0 < *log_start)
    };
    image.transactions.aborted.retain(|range| {
        let stage = |compaction_offsets: &HousekeepingImage| {
            compaction_offsets
                .compaction(range.partition)
                .map(|compaction_offset| compaction_offset.tombstones)
        };
        match stage(&old) {
            // The purge is complete, so no replica has aborted records below `end`. An aborted range is still needed
            // only if it extends to `end` or beyond, or if its records have been uploaded but its marker has not.
            Some(Tombstones::Purging { end, .. }) if stage(&old) != stage(&image.housekeeping) => {
                range.last.0 >= end || bucket.needs_range(range) || is_trimmed(range)
            }
            _ => true,
        }
    });
}
