//! The tail cache keeps the slots of recent write groups, so that consumers near the end of the log need no disk reads.
//! A write group is added when it is written. The oldest one is evicted once it is stored and the cache is over its
//! limit. The limit counts the capacity of the slots, not the bytes in them.
//!
//! The shard may lend idle memory to the cache. Durable write groups beyond the limit then stay as surplus until the
//! shard evicts them. However, a write group that has no records for consumers is evicted as soon as it becomes the
//! oldest.

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, Offset};

use crate::state::cached_batches::CachedEntry;

/// Maximum number of emptied lists kept for reuse. The shard rarely evicts more than this many write groups at a time.
const SPARE_LISTS_MAX: usize = 64;

/// A partition's new end after one of the write group's batches.
#[derive(Clone, Copy, Debug)]
pub struct PartitionEnd {
    /// Index of the partition in the log's list.
    pub at: u32,
    pub next: Offset,
    /// Whether the batch holds group or queue state, which no consumer reads.
    pub is_state: bool,
}

/// A write group in the cache. Holds a reference to its slot.
#[derive(Debug)]
pub struct CachedWriteGroup {
    pub slot: Slot,
    pub capacity: usize,
    /// Bytes of the header and all entries.
    pub len: u32,
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
    /// For each batch in the write group, the new end of that batch's partition.
    pub partition_ends: Vec<PartitionEnd>,
    /// File position just after the write group.
    pub end_position: u64,
    /// The segment that holds the write group.
    pub sequence: u64,
    pub written_at: Monotonic,
    pub is_stored: bool,
}

impl CachedWriteGroup {
    /// Whether the write group has a batch that a consumer may want to read.
    pub fn has_records(&self) -> bool {
        self.partition_ends.iter().any(|end| !end.is_state)
    }
}

#[derive(Debug, Default)]
pub struct TailCache {
    write_groups: VecDeque<CachedWriteGroup>,
    /// Number of the oldest write group.
    first: u64,
    bytes: usize,
    batches: usize,
    /// When the latest evicted write group with records was written.
    evicted_until: Option<Monotonic>,
    /// Emptied lists, for reuse.
    spare_lists: Vec<Vec<PartitionEnd>>,
}

impl TailCache {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Heap bytes of the lists that readers use to find cached batches.
    pub fn list_bytes(&self) -> usize {
        self.batches * (size_of::<CachedEntry>() + size_of::<PartitionEnd>())
    }

    /// If the cache exceeds `bytes_max` and its oldest write group is stored, returns when that write group was
    /// written.
    pub fn oldest_surplus(&self, bytes_max: usize) -> Option<Monotonic> {
        let oldest = self.write_groups.front()?;
        (oldest.is_stored && self.bytes > bytes_max).then_some(oldest.written_at)
    }

    pub fn oldest(&self) -> Option<&CachedWriteGroup> {
        self.write_groups.front()
    }

    pub fn evicted_until(&self) -> Option<Monotonic> {
        self.evicted_until
    }

    /// Number of the next write group.
    pub fn next_number(&self) -> u64 {
        self.first + self.write_groups.len() as u64
    }

    pub fn push(&mut self, write_group: CachedWriteGroup) {
        invariant!(
            self.write_groups.back().is_none_or(|last| last.end_lsn == write_group.first_lsn),
            "the cache has no gaps"
        );

        self.bytes += write_group.capacity;
        self.batches += write_group.partition_ends.len();
        self.write_groups.push_back(write_group);
    }

    pub fn get(&self, number: u64) -> Option<&CachedWriteGroup> {
        self.write_groups.get(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// All write groups, starting with the one that holds this entry. Returns `None` if that write group is not in the
    /// cache.
    pub fn write_groups_from(&self, lsn: Lsn) -> Option<impl Iterator<Item = &CachedWriteGroup>> {
        let at = self.write_groups.partition_point(|write_group| write_group.end_lsn <= lsn);
        let has_it =
            self.write_groups.get(at).is_some_and(|write_group| write_group.first_lsn <= lsn);
        has_it.then(|| self.write_groups.range(at..))
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut CachedWriteGroup> {
        self.write_groups.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Removes the oldest write group if it is stored and `is_due` returns true. `is_due` is also passed the cache's
    /// size in bytes.
    pub fn evict_if(
        &mut self,
        is_due: impl Fn(usize, &CachedWriteGroup) -> bool,
    ) -> Option<CachedWriteGroup> {
        let oldest = self.write_groups.front()?;
        let may_go = oldest.is_stored && is_due(self.bytes, oldest);
        if !may_go {
            return None;
        }
        let write_group = self.write_groups.pop_front()?;
        if write_group.has_records() {
            self.evicted_until = Some(write_group.written_at);
        }
        self.first += 1;
        self.bytes -= write_group.capacity;
        self.batches -= write_group.partition_ends.len();
        invariant!(!self.write_groups.is_empty() || self.bytes == 0);
        Some(write_group)
    }

    pub fn spare_list(&mut self) -> Vec<PartitionEnd> {
        self.spare_lists.pop().unwrap_or_default()
    }

    pub fn take_back(&mut self, mut partition_ends: Vec<PartitionEnd>) {
        if self.spare_lists.len() < SPARE_LISTS_MAX {
            partition_ends.clear();
            self.spare_lists.push(partition_ends);
        }
    }

    /// Releases all slots.
    pub fn clear(&mut self, memory: &mut dyn Memory) {
        for write_group in self.write_groups.drain(..) {
            self.first += 1;
            memory.release(write_group.slot);
        }
        self.bytes = 0;
        self.batches = 0;
    }
}
