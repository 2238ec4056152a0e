//! Keeps new records from reusing the offsets of lost ones.
//!
//! Suppose that a consumer has read up to offset 150, but the restored partition ends at 100. If new records began at
//! 100, the consumer would silently skip fifty of them. So each partition gets an offset jump: batches without records
//! that cover at least a billion offsets. A fetch at 150 returns such a batch and then the first new record, as it would
//! after compaction.
//!
//! Two recoveries from copies of the same disks know nothing of each other. So the jump also grows with the time since
//! the surviving state was written, and the later recovery starts beyond the offsets that the earlier one has handed out.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_controller::topic::Topic;
use corelog_protocol::batch::{EMPTY_BATCH_OFFSETS_MAX, empty_batch};
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::is_state_topic;

/// Offsets covered by one batch of an offset jump.
const BATCH_OFFSETS: u64 = 1_000_000_000;
/// Maximum number of batches for the clusters that may have continued from the same state.
const CLUSTERS_MAX: u64 = 16;
/// How fast the jump grows with the age of the state. A partition rarely averages 250,000 records a second.
const OFFSETS_PER_MS: u64 = 250;
/// Beyond this age, the jump grows more slowly, so that it takes five more months to reach its limit.
const FAST_GROWTH_MS: u64 = 4 * 24 * 3_600_000;
const LATE_OFFSETS_PER_MS: u64 = 10;
/// Maximum number of batches for the age, which bounds the disk space of a jump.
const AGE_BATCHES_MAX: u64 = 216;

const _: () = assert!(BATCH_OFFSETS <= EMPTY_BATCH_OFFSETS_MAX as u64);

/// A batch that a restore or a recovery appends to a lane.
#[derive(Debug)]
pub struct NewBatch {
    pub partition: PartitionId,
    pub offsets: u32,
    pub body: Vec<u8>,
}

/// The size of the offset jumps in a new cluster, or in one of its lanes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OffsetJumps {
    offsets: u64,
}

impl OffsetJumps {
    /// Computes the size of the offset jumps. `clusters_before` is the number of clusters that may have continued from
    /// the same state, and 0 means no offset jump.
    pub fn new(clusters_before: u64) -> Self {
        Self { offsets: clusters_before.min(CLUSTERS_MAX) * BATCH_OFFSETS }
    }

    /// Lengthens the jumps for a state that was written at `written_at`.
    pub fn aged(self, written_at: Wall, now: Wall) -> Self {
        let age_ms = now.0.saturating_sub(written_at.0).max(0).cast_unsigned();
        let early = age_ms.min(FAST_GROWTH_MS) * OFFSETS_PER_MS;
        let late = age_ms.saturating_sub(FAST_GROWTH_MS).saturating_mul(LATE_OFFSETS_PER_MS);
        self.lengthened(early.saturating_add(late).min(AGE_BATCHES_MAX * BATCH_OFFSETS))
    }

    /// Lengthens the jumps for a lane whose end offsets are unknown, so that they also cover all its lost offsets.
    pub fn for_lost_lane(self) -> Self {
        self.lengthened(CLUSTERS_MAX * BATCH_OFFSETS)
    }

    fn lengthened(self, more: u64) -> Self {
        if self.offsets == 0 { self } else { Self { offsets: self.offsets + more } }
    }

    /// The number of offsets that an offset jump skips in each affected partition.
    pub fn offsets(self) -> u64 {
        self.offsets
    }

    /// The offset jump in a partition of `topic` that ends at `end`. It may be empty.
    pub fn range(self, topic: &Topic, end: Offset) -> Range<Offset> {
        // A journal needs no offset jump, because only the broker reads it.
        end..end.advance(if is_state_topic(&topic.name) { 0 } else { self.offsets })
    }

    /// The offset jumps of all partitions in a lane, given their end offsets.
    pub fn in_lane(
        self,
        metadata: &State,
        lane: LaneId,
        end_of: impl Fn(PartitionId) -> Option<Offset>,
    ) -> LaneJumps {
        let mut ranges = Vec::new();
        for topic in metadata.stored_topics() {
            for (partition, _) in topic.partitions().filter(|(_, place)| place.lane == lane) {
                let range = end_of(partition).map(|end| self.range(topic, end));
                ranges.extend(
                    range.filter(|range| !range.is_empty()).map(|range| (partition, range)),
                );
            }
        }
        LaneJumps { ranges }
    }
}

/// The offset jumps of one lane.
#[derive(Debug)]
pub struct LaneJumps {
    pub ranges: Vec<(PartitionId, Range<Offset>)>,
}

impl LaneJumps {
    /// The empty batches that make up the jumps.
    pub fn batches(&self) -> impl Iterator<Item = NewBatch> {
        self.ranges.iter().flat_map(move |&(partition, Range { start, end })| {
            (start.0..end.0).step_by(BATCH_OFFSETS as usize).map(move |first| {
                let offsets = (end.0 - first).min(BATCH_OFFSETS) as u32;
                NewBatch { partition, offsets, body: empty_batch(offsets) }
            })
        })
    }
}
