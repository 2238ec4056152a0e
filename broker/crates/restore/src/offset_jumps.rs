//! Keeps new records from reusing the offsets of lost ones.
//!
//! Suppose that a consumer has read up to offset 150, but the restored partition ends at 100. If new records began at
//! 100, the consumer would silently skip fifty of them. So each partition gets an offset jump: a batch without records
//! that covers a billion offsets. A fetch at 150 returns that batch and then the first new record, as it would after
//! compaction.

use corelog_base::limits::CLUSTER_VERSION_0_5;
use corelog_controller::State;
use corelog_controller::topic::Topic;
use corelog_protocol::batch::{EMPTY_BATCH_OFFSETS_MAX, RECORDS_PER_BATCH_MAX, empty_batch};
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{CleanupPolicy, is_state_topic};

/// Offsets covered by one batch of an offset jump. A round number keeps the old end offset recognizable in the new
/// offsets.
const BATCH_OFFSETS: u32 = 1_000_000_000;
/// Offsets covered by one batch of an offset jump before cluster version 4. Release 0.4.0 cannot read a batch with a
/// billion offsets.
const OLD_BATCH_OFFSETS: u32 = 1_000_000;
const BATCHES_MAX: u64 = 16;

const _: () = assert!(BATCH_OFFSETS <= EMPTY_BATCH_OFFSETS_MAX);
const _: () = assert!(OLD_BATCH_OFFSETS <= RECORDS_PER_BATCH_MAX);

/// A batch that a restore or a recovery appends to a lane.
#[derive(Debug)]
pub struct NewBatch {
    pub partition: PartitionId,
    pub offsets: u32,
    pub body: Vec<u8>,
}

/// The size of the offset jumps in a new cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OffsetJumps {
    batch_offsets: u32,
    batch_count: u64,
}

impl OffsetJumps {
    /// Computes the size of the offset jumps. `clusters_before` is the number of clusters that may have continued from
    /// the same state, and 0 means no offset jump.
    pub fn new(metadata: &State, clusters_before: u64) -> Self {
        let is_upgraded = metadata.settings().version >= CLUSTER_VERSION_0_5;
        let batch_offsets = if is_upgraded { BATCH_OFFSETS } else { OLD_BATCH_OFFSETS };
        Self { batch_offsets, batch_count: clusters_before.min(BATCHES_MAX) }
    }

    /// Returns the longest possible offset jumps. These are used when a lane's end offsets are unknown, so that all
    /// lost offsets are still covered.
    pub fn longest(self) -> Self {
        Self { batch_count: self.batch_count.min(1) * BATCHES_MAX, ..self }
    }

    /// The number of offsets that an offset jump skips in each affected partition.
    pub fn offsets(self) -> u64 {
        self.batch_count * u64::from(self.batch_offsets)
    }

    pub fn offsets_in(self, topic: &Topic) -> u64 {
        // Journals and job queues need no offset jump, because their read positions are restored together with their
        // lane.
        let has_consumers =
            !is_state_topic(&topic.name) && topic.settings.cleanup.policy != CleanupPolicy::Queue;
        if has_consumers { self.offsets() } else { 0 }
    }

    /// The offset jump batches for all partitions in a lane.
    pub fn batches(self, metadata: &State, lane: LaneId) -> Vec<NewBatch> {
        let offsets = self.batch_offsets;
        let mut batches = Vec::new();
        for topic in metadata.topics().values().filter(|topic| self.offsets_in(topic) > 0) {
            for (partition, _) in topic.partitions().filter(|(_, place)| place.lane == lane) {
                let offset_jump = |_| NewBatch { partition, offsets, body: empty_batch(offsets) };
                batches.extend((0..self.batch_count).map(offset_jump));
            }
        }
        batches
    }
}
