//! One partition's batches in the tail cache, oldest first.
//!
//! A large cache holds millions of small batches. A single ring buffer would stall the shard whenever it had to grow or
//! shrink, so the list is a sequence of short ones.

use std::collections::VecDeque;

use corelog_protocol::ids::Offset;

/// Maximum number of batches in one chunk.
const CHUNK_LEN: usize = 1_024;

#[derive(Debug, Default)]
pub struct CachedBatches {
    /// No chunk is empty, unless it is the only one.
    chunks: VecDeque<VecDeque<CachedEntry>>,
}

/// A batch in the tail cache: its offsets from `base` up to `next`, and its location in a write group.
#[derive(Clone, Copy, Debug)]
pub struct CachedEntry {
    pub base: Offset,
    pub next: Offset,
    /// Number of the write group.
    pub write_group: u64,
    /// Where the entry starts in the write group's slot.
    pub start: u32,
    pub len: u32,
    pub time: i64,
    /// Whether the body is lost on all replicas, so that only a placeholder remains.
    pub is_lost: bool,
}

impl CachedBatches {
    #[inline]
    pub fn push_back(&mut self, entry: CachedEntry) {
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK_LEN => last.push_back(entry),
            last => {
                // Most partitions have few batches, so only the first chunk starts small.
                let mut chunk = VecDeque::with_capacity(last.map_or(1, |_| CHUNK_LEN));
                chunk.push_back(entry);
                self.chunks.push_back(chunk);
            }
        }
    }

    #[inline]
    pub fn pop_front(&mut self) {
        let is_only_chunk = self.chunks.len() == 1;
        let Some(first) = self.chunks.front_mut() else { return };
        first.pop_front();

        if is_only_chunk {
            // Otherwise each partition would permanently keep the capacity that its largest burst needed.
            if first.capacity() > 16 + 4 * first.len() {
                first.shrink_to(2 * first.len());
                self.chunks.shrink_to_fit();
            }
        } else if first.is_empty() {
            self.chunks.pop_front();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.front().is_none()
    }

    #[inline]
    pub fn front(&self) -> Option<&CachedEntry> {
        self.chunks.front()?.front()
    }

    pub fn back_mut(&mut self) -> Option<&mut CachedEntry> {
        self.chunks.back_mut()?.back_mut()
    }

    /// The batches after those for which `is_before` holds, which must be the oldest ones. Uses a binary search.
    #[inline]
    pub fn after<F: Fn(&CachedEntry) -> bool>(
        &self,
        is_before: F,
    ) -> impl Iterator<Item = &CachedEntry> + use<'_, F> {
        let first = self.chunks.partition_point(|chunk| chunk.back().is_some_and(&is_before));
        let mut chunks = self.chunks.range(first..);
        let rest_of_first =
            chunks.next().map(|chunk| chunk.range(chunk.partition_point(is_before)..));
        rest_of_first.into_iter().chain(chunks.map(VecDeque::iter)).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_batch_is_found_while_the_list_grows_and_shrinks() {
        let mut list = CachedBatches::default();
        let (mut first, mut end) = (0, 0);
        for (pushed, popped) in [(3, 3), (5_000, 1_500), (10, 3_509), (2_048, 2_049), (1, 0)] {
            for base in end..end + pushed {
                let (base, next) = (Offset(base), Offset(base + 1));
                let (write_group, start, len, time, is_lost) = Default::default();
                list.push_back(CachedEntry { base, next, write_group, start, len, time, is_lost });
            }
            (0..popped).for_each(|_| list.pop_front());
            (first, end) = (first + popped, end + pushed);

            assert_eq!(list.is_empty(), first == end);
            for from in (0..=end).step_by(97).chain([end]) {
                let found = list.after(|entry| entry.base.0 < from).map(|entry| entry.base.0);
                assert!(found.eq(from.max(first)..end), "from {from} in {first}..{end}");
            }
        }
    }
}
