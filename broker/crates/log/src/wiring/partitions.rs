//! Opens and deletes partitions, and reports their bounds and sizes.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::entry::LOCAL_PARTITION;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::jumps::Jumps;

use crate::Log;
use crate::clean::space::live_bytes;
use crate::step::{Io, PartitionBounds, PartitionBytes, Retention};

impl Log {
    /// Adds a partition, or changes its retention. May be called at any time, even during recovery.
    pub fn open_partition(&mut self, partition: PartitionId, retention: Retention) {
        assert_ne!(partition, LOCAL_PARTITION);
        let has_changed = self.partitions.open(partition, retention);
        if has_changed {
            self.retention.forget_aged(partition);
            self.bucket_expiry.on_retention_changed();
        }
    }

    /// Makes a partition begin with an offset jump up to `first`. May be called at any time, even during recovery.
    pub fn set_first_offset(&mut self, partition: PartitionId, first: Offset) {
        self.partitions.ensure(partition).start_at(first);
    }

    /// Makes retention by age wait for the topic's queues, even in a partition that has no queue state yet.
    pub fn set_has_queues(&mut self, partition: PartitionId, has_queues: bool) {
        self.partitions.ensure(partition).has_queues = has_queues;
    }

    /// Lets a partition's batches use the disk reserve, because they hold consumer group state. This call is not needed
    /// for a queue's state partition.
    pub fn set_holds_state(&mut self, partition: PartitionId) {
        self.partitions.ensure(partition).holds_state = true;
    }

    /// Deletes a partition permanently. The cleaner frees its space.
    pub fn delete_partition(&mut self, partition: PartitionId) {
        self.partitions.delete(partition);
        self.retention.forget_aged(partition);
        self.set_thinning(partition, None);
    }

    /// Deletes a partition of a purged topic, and the state of its queues.
    pub fn purge_partition(&mut self, partition: PartitionId) {
        self.partitions.end_retirement(partition);
        self.delete_partition(partition);
        self.delete_partition(partition.queue_state());
    }

    /// A partition's bounds. Returns `None` if the partition is unknown or deleted, or the log failed before it was
    /// recovered.
    pub fn partition(&self, partition: PartitionId) -> Option<PartitionBounds> {
        self.partition_at(partition, 0).map(|(_, bounds)| bounds)
    }

    /// Like [`Self::partition`], but also returns the partition's index in the list. `at` is the index from an earlier
    /// call, which saves the search if it is still correct.
    pub fn partition_at(&self, partition: PartitionId, at: u32) -> Option<(u32, PartitionBounds)> {
        // A failed recovery has read only some of the entries, so its offsets may be too low.
        if !self.lifecycle.is_recovered() && self.common.failure.is_some() {
            return None;
        }
        let at = self.partitions.find_at(partition, at)?;
        let partition = &self.partitions.list[at as usize];
        (!partition.deleted).then(|| (at, partition.bounds()))
    }

    /// The offsets that a partition has skipped at its creation, and in restores and recoveries.
    pub fn jumps(&self, partition: PartitionId) -> Jumps {
        let first =
            self.partitions.get(partition).map(|partition| Offset(0)..partition.first_offset);
        first.into_iter().chain(self.tail.housekeeping.jumps.of(partition).iter()).collect()
    }

    /// Lists offset jumps whose empty batches the caller has appended. Returns false if the log has no space yet.
    pub fn list_jumps(&mut self, io: &mut Io<'_>, jumps: &[(PartitionId, Range<Offset>)]) -> bool {
        jumps.is_empty() || self.checkpoints().append_jumps(io, jumps).is_some()
    }

    /// The append time of the last entry that recovery found, or 0 in an empty log.
    pub fn recovered_append_time(&self) -> Wall {
        Wall(self.tail.recovered_append_time)
    }

    /// All partitions that are not deleted, in no particular order.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, PartitionBounds)> {
        self.partitions.existing().map(|partition| (partition.id, partition.bounds()))
    }

    /// A partition's stored bytes on this replica. Returns `None` if the partition is unknown or deleted.
    pub fn partition_bytes(&self, partition: PartitionId) -> Option<PartitionBytes> {
        let partition = self.partitions.get(partition).filter(|partition| !partition.deleted)?;
        let live = live_bytes(partition, &self.segments, &self.compactor);
        Some(PartitionBytes { live, dead: partition.bytes - live })
    }

    /// Returns the live bytes of each partition, starting at `position` in the partition list. A partition keeps its
    /// position until it is deleted.
    pub fn live_partitions(&self, position: usize) -> impl Iterator<Item = (PartitionId, u64)> {
        let partitions = self.partitions.list.iter().skip(position);
        partitions
            .map(|partition| (partition.id, live_bytes(partition, &self.segments, &self.compactor)))
    }
}
