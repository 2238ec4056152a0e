//! Compaction finds the records in the middle of a partition that are no longer needed, and the cleaner (`clean`) then
//! removes them. This module does not modify any file.
//!
//! A record is superseded if its transaction was aborted, if it is a finished job in a queue, or if a later record has
//! the same key. For a partition with the records `a=1 b=1 a=2`, one compaction cycle works like this:
//!
//! 1. The leader advances the partition's compaction offset, a [`CompactionOffset`], past `a=2` in a lane checkpoint
//!    (`cycles`).
//! 2. Once that checkpoint is committed, each replica reads its own log up to the compaction offset, and finds `a=1`
//!    (`scan`).
//! 3. The cleaner counts `a=1` as dead, and omits it when it rewrites that segment.
//!
//! A cycle's number is the LSN after its lane checkpoint. In a *strict* cycle, the cleaner must rewrite every segment
//! with a superseded record, however little space that frees. A purge is a strict cycle in which the leader also waits
//! for all replicas to finish.
//!
//! This file implements step 2. The [`Compactor`] runs one scan at a time, keeps the results in each partition's
//! `progress`, and aggregates them for the cleaner.

mod bucket;
mod cycles;
mod digest;
mod keys;
mod progress;
mod scan;

use std::collections::BTreeMap;
use std::ops::Range;

pub use bucket::BucketNeeds;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, PartitionId};
pub use cycles::{CyclePlanner, move_compaction_offsets};
use progress::Progress;
use roaring::RoaringTreemap;
use scan::Scan;

use crate::format::housekeeping::{CompactionOffset, HousekeepingImage, Tombstones};
use crate::read::{ReadContext, Reads};
use crate::step::{LogConfig, ReadId, Thinning};
use crate::store::segment::SealedSegment;

#[derive(Debug, Default)]
pub struct Compactor {
    partitions: BTreeMap<PartitionId, Progress>,
    scan: Option<Box<Scan>>,
    /// The superseded records in each segment, summed over all partitions at the last tick. The key is the segment's
    /// first LSN.
    by_segment: BTreeMap<Lsn, Superseded>,
    /// Strict rewrites are held back until all compaction cycles up to this one have been scanned, so that one rewrite
    /// of a segment serves many partitions.
    gathered_cycle: u64,
    /// Lowest [`Self::purged_cycle`] among the followers, while this replica is the leader.
    purged_by_followers: u64,
}

/// The superseded records in a range of the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Superseded {
    pub bytes: u64,
    /// Whether any of the superseded records belong to a strict compaction cycle.
    pub is_strict: bool,
}

impl Superseded {
    fn plus(self, other: &Self) -> Self {
        Self { bytes: self.bytes + other.bytes, is_strict: self.is_strict || other.is_strict }
    }
}

impl Compactor {
    pub fn set_policy(&mut self, partition: PartitionId, policy: Option<Thinning>) {
        // Discard the scan results when the kind of policy changes. For example, a record that is superseded under
        // compaction by key may be an unfinished job under the queue policy.
        let kind = |policy: &Thinning| std::mem::discriminant(policy);
        if let Some(progress) = self.partitions.get(&partition)
            && policy.as_ref().map(kind) != Some(kind(&progress.policy()))
        {
            self.partitions.remove(&partition);
            if let Some(scan) = self.scan.as_mut().filter(|scan| scan.partition() == partition) {
                scan.make_void();
            }
        }
        if let Some(policy) = policy {
            let progress =
                self.partitions.entry(partition).or_insert_with(|| Progress::new(policy));
            progress.set_policy(policy);
        }
    }

    pub fn on_jobs_removed(&mut self, partition: PartitionId, records: u64) {
        if let Some(progress) = self.partitions.get_mut(&partition) {
            progress.on_jobs_removed(records);
        }
    }

    pub fn has_partitions(&self) -> bool {
        !self.partitions.is_empty()
    }

    pub fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Discards all scan results.
    pub fn start_over(&mut self, reads: &mut Reads) {
        for progress in self.partitions.values_mut() {
            *progress = Progress::new(progress.policy());
        }
        self.cancel_scan(reads);
    }

    pub fn cancel_scan(&mut self, reads: &mut Reads) {
        if let Some(read) = self.scan.take().and_then(|scan| scan.read()) {
            reads.cancel(read);
        }
    }

    /// Returns the offsets that the cleaner should remove from a partition, or `None` if there are none.
    pub fn superseded(&self, partition: PartitionId) -> Option<&RoaringTreemap> {
        let offsets = &self.partitions.get(&partition)?.scan_result().superseded;
        (!offsets.is_empty()).then_some(offsets)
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

    /// Called when the segment has been dropped, or rewritten without its superseded records.
    pub fn on_cleaned(&mut self, sealed: &SealedSegment) {
        for (partition, progress) in &mut self.partitions {
            progress.on_cleaned(*partition, sealed);
        }
    }

    pub fn set_purged_by_followers(&mut self, cycle: Lsn) {
        self.purged_by_followers = cycle.0;
    }

    /// Returns the cycle number up to which this replica has completed all strict compaction cycles, or `None` if no
    /// purge is in progress.
    pub fn purged_cycle(&self, image: &HousekeepingImage) -> Option<Lsn> {
        let is_purge = |compaction: &CompactionOffset| {
            matches!(compaction.tombstones, Tombstones::Purging { .. })
        };
        if !image.compactions.iter().any(is_purge) {
            return None;
        }

        // A follower reports one number for the whole lane, so the slowest partition decides. If no partition has a
        // strict cycle left, the result is `checkpoint_end`, the highest number that any cycle can have so far.
        let unfinished = image.compactions.iter().filter_map(|compaction| {
            let progress = self.partitions.get(&PartitionId(compaction.partition));
            let purged = progress.map_or(0, Progress::purged_cycle);
            (purged < compaction.strict_cycle).then_some(purged)
        });
        Some(Lsn(unfinished.min().unwrap_or(image.checkpoint_end)))
    }

    /// Collects the results of a finished scan and starts the next scan. Not called during a rewrite, because a rewrite
    /// relies on the scan results staying the same. `log_first` is the log's first LSN, and `may_scan` means that the
    /// compaction offsets are committed.
    pub fn on_tick(
        &mut self,
        config: &LogConfig,
        image: &HousekeepingImage,
        log_first: Lsn,
        now: Monotonic,
        may_scan: bool,
    ) {
        if let Some(scan) = self.scan.take_if(|scan| scan.has_ended())
            && let Some(progress) = self.partitions.get_mut(&scan.partition())
        {
            progress.on_scanned(*scan, config, log_first, now);
        }
        self.follow_purges(image);
        self.sum_by_segment(image);

        // The oldest compaction cycle is scanned first, so that no partition starves.
        let due = self
            .compaction_offsets(image)
            .filter(|(compaction, progress)| progress.is_scan_due(compaction, now));
        let next = due.map(|(compaction, _)| *compaction).min_by_key(|compaction| compaction.cycle);
        self.gather_strict_rewrites(image, next.map(|compaction| compaction.cycle));

        if self.scan.is_none()
            && may_scan
            && let Some(compaction) = next
            && let Some(progress) = self.partitions.get_mut(&PartitionId(compaction.partition))
        {
            self.scan = Some(Box::new(progress.begin_scan(compaction, now)));
        }
    }

    /// The leader's compaction offsets, each with this replica's progress.
    fn compaction_offsets<'a>(
        &'a self,
        image: &'a HousekeepingImage,
    ) -> impl Iterator<Item = (&'a CompactionOffset, &'a Progress)> {
        let compaction_offsets = image.compactions.iter();
        compaction_offsets.filter_map(|compaction| {
            Some((compaction, self.partitions.get(&PartitionId(compaction.partition))?))
        })
    }

    /// Sums the superseded bytes per segment. Scans produce their results per partition, but the cleaner needs them per
    /// segment.
    fn sum_by_segment(&mut self, image: &HousekeepingImage) {
        self.by_segment.clear();
        for compaction in &image.compactions {
            let Some(progress) = self.partitions.get_mut(&PartitionId(compaction.partition)) else {
                continue;
            };
            progress.advance_purged_cycle();

            let is_strict = progress.is_strict(compaction);
            for (lsn, bytes) in &progress.scan_result().superseded_bytes {
                let sum = self.by_segment.entry(*lsn).or_default();
                *sum = sum.plus(&Superseded { bytes: *bytes, is_strict });
            }
        }
    }

    /// Holds back strict rewrites while more scans are due, because a segment with 100 partitions would otherwise be
    /// rewritten 100 times. `due_cycle` is the oldest compaction cycle that has not been scanned yet.
    fn gather_strict_rewrites(&mut self, image: &HousekeepingImage, due_cycle: Option<u64>) {
        // Do not advance `gathered_cycle` while scan results are waiting for their rewrite. Otherwise the rewrite would
        // have to wait for each new cycle's scan as well, and might never start.
        let is_result_waiting = self.compaction_offsets(image).any(|(compaction, progress)| {
            progress.is_purging(compaction) && progress.scanned_cycle() <= self.gathered_cycle
        });
        if !is_result_waiting {
            self.gathered_cycle = image.checkpoint_end;
        }

        // A cycle that should share the rewrite has not been scanned yet. Hide the strict flags from the cleaner for
        // this tick: `sum_by_segment` sets the flags again at the next tick.
        if due_cycle.is_some_and(|cycle| cycle <= self.gathered_cycle) {
            for sum in self.by_segment.values_mut() {
                sum.is_strict = false;
            }
        }
    }

    /// If a partition has no compaction policy, tracks it only while its aborted records are being purged.
    fn follow_purges(&mut self, image: &HousekeepingImage) {
        for compaction in &image.compactions {
            let partition = PartitionId(compaction.partition);
            let policy = self.partitions.get(&partition).map(|progress| progress.policy());
            match (policy, compaction.tombstones) {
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

    /// The next time at which [`Self::advance`] has work to do, if no other event occurs.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.scan.as_ref()?.deadline()
    }

    /// Continues the scan. Returns true if it has just finished.
    pub fn advance(&mut self, reads: &mut Reads, cx: &mut ReadContext<'_, '_>) -> bool {
        let Some(scan) = self.scan.as_mut().filter(|scan| scan.deadline().is_some()) else {
            return false;
        };
        scan.advance(reads, cx);
        scan.is_done()
    }

    /// Returns the scan that is waiting for this read.
    pub fn reader(&mut self, read: ReadId) -> Option<&mut Scan> {
        self.scan.as_deref_mut().filter(|scan| scan.read() == Some(read))
    }
}
