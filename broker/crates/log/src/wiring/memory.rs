//! The log's share of its shard's memory, and the idle memory that the shard lends to the tail cache.
//!
//! The tail cache's surplus is the write groups that it holds beyond its own limit, `tail_cache_bytes`.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Monotonic;

use crate::Log;
use crate::step::LogConfig;
use crate::write::cache::PartitionEnd;

impl Log {
    /// Bytes of pool slots that the tail cache holds.
    pub fn cached_bytes(&self) -> usize {
        self.writer.cache().bytes()
    }

    /// Heap bytes of the lists that readers use to find cached batches.
    pub fn cache_list_bytes(&self) -> usize {
        self.writer.cache().list_bytes()
    }

    /// When the oldest write group in the tail cache was written.
    pub fn oldest_cached(&self) -> Option<Monotonic> {
        self.writer.cache().oldest().map(|oldest| oldest.written_at)
    }

    /// Whether the oldest write group in the tail cache is worth keeping. It is not if no consumer can read its records, or
    /// if a running rewrite would evict it, together with all others in its range.
    pub fn is_oldest_cached_useful(&self) -> bool {
        let Some(oldest) = self.writer.cache().oldest() else { return false };
        let is_readable = |end: &PartitionEnd| {
            let partition = &self.partitions.list[end.at as usize];
            !end.is_state && !partition.deleted && partition.log_start < end.next
        };
        self.cleaner.rewrite().is_none_or(|rewrite| rewrite.end_lsn() <= oldest.first_lsn)
            && oldest.partition_ends.iter().any(is_readable)
    }

    /// When the latest records that have left the tail cache were written.
    pub fn cache_evicted_until(&self) -> Option<Monotonic> {
        self.writer.cache().evicted_until()
    }

    /// When the oldest write group in the tail cache was written, if that write group is surplus.
    pub fn oldest_cache_surplus(&self) -> Option<Monotonic> {
        self.writer.cache().oldest_surplus(self.common.config.tail_cache_bytes)
    }

    /// Evicts the surplus write groups that were written up to this time.
    pub fn evict_cache_surplus(&mut self, memory: &mut dyn Memory, written_until: Monotonic) {
        let limit = self.common.config.tail_cache_bytes;
        self.writer.evict(memory, &mut self.partitions, |bytes, oldest| {
            bytes > limit && oldest.written_at <= written_until
        });
    }

    /// Copies the limits that are shares of a shard's memory and disk.
    ///
    /// If a share shrinks, the log keeps the memory that exceeds the new share, but does not reuse that memory once it
    /// is freed. The producer table's limit applies from the next epoch on.
    pub fn take_shares_of(&mut self, other: &LogConfig) {
        self.common.config.take_shares_of(other);
    }
}
