//! The tail cache keeps the slots of recent commits, so that consumers near the end need no read from the disk. A
//! commit enters when it is written. The oldest one leaves once it is durable and the cache is over its limit. The
//! limit counts the capacity of the slots, not the bytes in them.
//!
//! The shard may lend the cache idle memory. Durable commits beyond the limit then stay as *surplus*, until the shard
//! evicts them. The surplus begins with a commit that has records for consumers.

use std::collections::VecDeque;

use corelog_base::invariant;
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, Offset};

use crate::state::partitions::CachedEntry;

/// Emptied lists that are kept for reuse. The shard seldom evicts more commits at once.
const SPARE_LISTS_MAX: usize = 64;

/// New end of a partition after a batch of the commit.
#[derive(Clone, Copy, Debug)]
pub struct PartitionEnd {
    /// Index of the partition in the log's list.
    pub at: u32,
    pub next: Offset,
    /// The batch is state of groups or queues, which no consumer reads.
    pub is_state: bool,
}

/// A commit in the cache, which holds a reference to its slot.
#[derive(Debug)]
pub struct CachedCommit {
    pub slot: Slot,
    pub capacity: usize,
    /// Bytes of the header and all entries.
    pub len: u32,
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
    /// One per batch.
    pub partition_ends: Vec<PartitionEnd>,
    /// File position behind the commit.
    pub end_position: u64,
    /// The segment that holds the commit.
    pub sequence: u64,
    pub written_at: Monotonic,
    pub durable: bool,
}

impl CachedCommit {
    /// Whether a consumer may want one of its batches.
    pub fn has_records(&self) -> bool {
        self.partition_ends.iter().any(|end| !end.is_state)
    }
}

#[derive(Debug, Default)]
pub struct TailCache {
    commits: VecDeque<CachedCommit>,
    /// Number of the oldest commit.
    first: u64,
    bytes: usize,
    batches: usize,
    /// Emptied lists, for reuse.
    spare_lists: Vec<Vec<PartitionEnd>>,
}

impl TailCache {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Heap bytes of the lists by which readers find the cached batches.
    pub fn list_bytes(&self) -> usize {
        self.batches * (size_of::<CachedEntry>() + size_of::<PartitionEnd>())
    }

    /// The time at which the oldest commit was written, if that commit is surplus under this limit.
    pub fn oldest_surplus(&self, bytes_max: usize) -> Option<Monotonic> {
        let oldest = self.commits.front()?;
        (oldest.durable && self.bytes > bytes_max).then_some(oldest.written_at)
    }

    /// Number of the next commit.
    pub fn next_number(&self) -> u64 {
        self.first + self.commits.len() as u64
    }

    pub fn push(&mut self, commit: CachedCommit) {
        invariant!(
            self.commits.back().is_none_or(|last| last.end_lsn == commit.first_lsn),
            "the cache has no gaps"
        );

        self.bytes += commit.capacity;
        self.batches += commit.partition_ends.len();
        self.commits.push_back(commit);
    }

    pub fn get(&self, number: u64) -> Option<&CachedCommit> {
        self.commits.get(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// All commits from the one that holds this entry. `None` if that one is not in the cache.
    pub fn commits_from(&self, lsn: Lsn) -> Option<impl Iterator<Item = &CachedCommit>> {
        let at = self.commits.partition_point(|commit| commit.end_lsn <= lsn);
        let has_it = self.commits.get(at).is_some_and(|commit| commit.first_lsn <= lsn);
        has_it.then(|| self.commits.range(at..))
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut CachedCommit> {
        self.commits.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Removes the oldest commit if it is durable and `is_due`, which also gets the bytes of the cache.
    pub fn evict_if(
        &mut self,
        is_due: impl Fn(usize, &CachedCommit) -> bool,
    ) -> Option<CachedCommit> {
        let oldest = self.commits.front()?;
        let may_go = oldest.durable && is_due(self.bytes, oldest);
        if !may_go {
            return None;
        }
        let commit = self.commits.pop_front()?;
        self.first += 1;
        self.bytes -= commit.capacity;
        self.batches -= commit.partition_ends.len();
        invariant!(!self.commits.is_empty() || self.bytes == 0);
        Some(commit)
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
        for commit in self.commits.drain(..) {
            self.first += 1;
            memory.release(commit.slot);
        }
        self.bytes = 0;
        self.batches = 0;
    }
}
