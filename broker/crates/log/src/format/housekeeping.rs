//! The part of a checkpoint that holds the leader's decisions about time, compaction and tiered storage. Only a lane
//! checkpoint changes this part.
//!
//! Each replica cleans its own files, and these decisions ensure that all replicas remove the same records.

use std::sync::Arc;

use corelog_protocol::ids::{Lsn, PartitionId};
use rkyv::{Archive, Deserialize, Serialize};

use super::POSITION_MAX;
use super::jumps::JumpsImage;
use super::tier::TierImage;

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct HousekeepingImage {
    /// The LSN after the latest lane checkpoint, or 0 if there is none.
    pub checkpoint_end: u64,
    /// The recorded clock jumps, oldest first.
    pub clock_steps: Vec<ClockStep>,
    /// The compaction offsets, sorted by partition.
    pub compactions: Vec<CompactionOffset>,
    /// The lane's tiered storage state, or `None` if the lane has never had a bucket.
    #[rkyv(with = rkyv::with::Skip)]
    pub tier: Option<Arc<TierImage>>,
    #[rkyv(with = rkyv::with::Skip)]
    pub jumps: JumpsImage,
}

/// A jump in the append times, caused by a change to the leader's clock.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockStep {
    /// LSN of the first entry that has the new time.
    pub lsn: u64,
    /// The new time, in ms since the Unix epoch.
    pub time: i64,
    /// The new time minus the old one, in ms.
    pub jump_ms: i64,
}

/// A compaction offset: how far every replica may compact a partition. A compaction cycle's number is the
/// `checkpoint_end` of the lane checkpoint that started it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CompactionOffset {
    pub partition: u32,
    pub cycle: u64,
    /// The latest compaction cycle whose superseded records must be removed from disk even if that frees little space,
    /// or 0 if there is none.
    pub strict_cycle: u64,
    /// Only records below this offset are compacted.
    pub end: u64,
    /// Only records up to this append time are compacted. In ms since the Unix epoch, or `i64::MIN` as long as the
    /// cleaner may remove nothing but aborted records.
    pub time_max: i64,
    /// Tombstones below this offset may be removed.
    pub tombstone_end: u64,
    pub tombstones: Tombstones,
}

/// How far the removal of the next set of tombstones has progressed. The set consists of the tombstones below the
/// offset `end`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Tombstones {
    #[default]
    None,
    /// In the given compaction cycle and later ones, the replicas are removing the values that the tombstones delete.
    Purging { end: u64, cycle: u64 },
    /// The deleted values have been gone from all replicas since the time `since`. The tombstones stay for a grace
    /// period, so that a consumer that read a value earlier can still read its tombstone.
    InGrace { end: u64, since: i64 },
}

impl CompactionOffset {
    /// True if the partition has never been compacted by key or as a queue, so that no transaction marker is missing.
    pub fn has_all_markers(&self) -> bool {
        self.time_max == i64::MIN
    }
}

impl HousekeepingImage {
    /// LSN of the latest lane checkpoint. The checkpoint captures the effects of all earlier entries, so only those
    /// entries may be replaced by gaps.
    pub fn cleanable_end(&self) -> Lsn {
        Lsn(self.checkpoint_end.saturating_sub(1))
    }

    pub fn compaction(&self, partition: PartitionId) -> Option<&CompactionOffset> {
        let at = self
            .compactions
            .binary_search_by_key(&partition.0, |compaction_offset| compaction_offset.partition);
        self.compactions.get(at.ok()?)
    }

    /// Offset below which compaction may have removed batches of the partition.
    pub fn compacted_end(&self, partition: PartitionId) -> u64 {
        self.compaction(partition).map_or(0, |compaction_offset| compaction_offset.end)
    }

    /// Size of the lists in a checkpoint, in bytes.
    pub fn list_bytes(&self) -> usize {
        self.clock_steps.len() * size_of::<ArchivedClockStep>()
            + self.compactions.len() * size_of::<ArchivedCompactionOffset>()
            + self.tier.as_deref().map_or(0, TierImage::bytes_bound)
            + self.jumps.bytes_bound()
    }

    pub fn is_possible(&self) -> bool {
        self.checkpoint_end <= POSITION_MAX
            && self.clock_steps.is_sorted_by_key(|step| step.lsn)
            && self.compactions.is_sorted_by(|a, b| a.partition < b.partition)
    }
}
