//! Holds reads back, so that writes and flushes find the disk and the workers free.
//!
//! A device serves its queue roughly in order. Fifty consumers that are behind can order 32 MiB at once, and a flush
//! behind these would wait for tens of milliseconds. Reads of the cleaner and of the scrub count too.

use std::collections::VecDeque;

use corelog_base::io::disk::{DiskOrder, FileId, OpId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_runtime::DISK_CALLS_MAX;

/// Reads in flight at any time. The other workers stay free for commits.
const READS_MAX: usize = DISK_CALLS_MAX * 3 / 4;
/// Bytes in flight while the shard commits. The last read may exceed them.
const BYTES_BESIDE_COMMITS: u64 = 1 << 20;
/// A shorter read occupies a device about as long as one of this size.
const READ_BYTES_MIN: u32 = 32 << 10;
/// After a flush, the next one is expected for this long.
const COMMITS_EXPECTED_FOR: Nanos = Nanos::from_millis(500);

#[derive(Debug, Default)]
pub struct ReadLimit {
    /// Files take turns, so that a reader of recent records does not wait for all readers of old ones.
    held: VecDeque<HeldReads>,
    started: Vec<Read>,
    commits_expected_until: Monotonic,
}

/// The reads of one file, oldest first. Never empty.
#[derive(Debug)]
struct HeldReads {
    file: FileId,
    reads: VecDeque<(Read, DiskOrder)>,
}

#[derive(Clone, Copy, Debug)]
struct Read {
    op: OpId,
    bytes: u64,
}

impl ReadLimit {
    /// Returns any order but a read, which comes out of [`Self::next_read`].
    pub fn pass(
        &mut self,
        now: Monotonic,
        op: OpId,
        order: DiskOrder,
    ) -> Option<(OpId, DiskOrder)> {
        match order {
            DiskOrder::Read { file, len, .. } => {
                let read = (Read { op, bytes: len.max(READ_BYTES_MIN).into() }, order);
                match self.held.iter_mut().find(|held| held.file == file) {
                    Some(held) => held.reads.push_back(read),
                    None => self.held.push_back(HeldReads { file, reads: [read].into() }),
                }
                return None;
            }
            DiskOrder::Flush { .. } => self.commits_expected_until = now + COMMITS_EXPECTED_FOR,
            _ => {}
        }
        Some((op, order))
    }

    /// Takes the next read, if it may start now.
    pub fn next_read(&mut self, now: Monotonic) -> Option<(OpId, DiskOrder)> {
        let bytes: u64 = self.started.iter().map(|read| read.bytes).sum();
        let delays_commits = now < self.commits_expected_until && bytes >= BYTES_BESIDE_COMMITS;
        if delays_commits || self.started.len() >= READS_MAX {
            return None;
        }

        let mut held = self.held.pop_front()?;
        let (read, order) = held.reads.pop_front()?;
        if !held.reads.is_empty() {
            self.held.push_back(held);
        }
        self.started.push(read);
        Some((read.op, order))
    }

    pub fn on_done(&mut self, op: OpId) {
        self.started.retain(|read| read.op != op);
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::memory::Slot;

    use super::*;

    #[test]
    fn flush_passes_the_reads_and_finds_only_a_megabyte_of_them_in_flight() {
        let file = FileId(1);
        let slot = Slot { index: 0, generation: 0 };
        let now = Monotonic(1);
        let start_all =
            |limit: &mut ReadLimit, now| std::iter::from_fn(|| limit.next_read(now)).count();

        let mut limit = ReadLimit::default();
        for op in 0..100 {
            limit.pass(now, OpId(op), DiskOrder::Read { file, position: 0, slot, len: 256 << 10 });
        }
        assert!(limit.pass(now, OpId(100), DiskOrder::Flush { file }).is_some());
        assert_eq!(start_all(&mut limit, now), 4);

        limit.on_done(OpId(2));
        assert_eq!(start_all(&mut limit, now), 1);
        assert_eq!(start_all(&mut limit, now + COMMITS_EXPECTED_FOR), READS_MAX - 4);
    }

    #[test]
    fn reader_of_recent_records_and_a_producer_pass_the_readers_of_old_ones() {
        let (old, recent) = (FileId(1), FileId(2));
        let slot = Slot { index: 0, generation: 0 };
        let read = |file| DiskOrder::Read { file, position: 0, slot, len: 1 << 20 };
        let now = Monotonic(1);

        let mut limit = ReadLimit::default();
        for op in 0..100 {
            limit.pass(now, OpId(op), read(old));
        }
        assert!(limit.pass(now, OpId(100), DiskOrder::Flush { file: recent }).is_some());
        limit.pass(now, OpId(101), read(recent));

        for expected in [0, 101, 1] {
            let (op, _) = limit.next_read(now).unwrap();
            assert_eq!(op, OpId(expected));
            assert!(limit.next_read(now).is_none());
            limit.on_done(op);
        }
    }
}
