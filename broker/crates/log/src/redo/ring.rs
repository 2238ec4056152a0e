//! Decides where in the journal's file the next write goes, and how large it is.
//!
//! ```text
//! │ needed by a replay │ next write │ margin │ free │ needed by a replay │
//!                      head                         oldest
//! ```
//! Positions only grow, and a write's offset in the file is its position modulo the file's size. Writes are contiguous
//! and never wrap around the end of the file.

use corelog_base::invariant;
use corelog_base::limits::BLOCK_BYTES;

/// Limit on the tables and fragments of one write. The driver submits writes up to this size without a system call of
/// their own.
const CONTENT_BYTES_MAX: u64 = 128 << 10;

/// The size of the largest write in a ring of this size. The last write before the end of the file is padded to up to twice
/// the limit on its content.
pub fn write_bytes_max(ring_bytes: u64) -> u64 {
    2 * content_bytes_max(ring_bytes)
}

/// A small ring has smaller writes.
fn content_bytes_max(ring_bytes: u64) -> u64 {
    CONTENT_BYTES_MAX.min(ring_bytes / 16) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64
}

#[derive(Debug)]
pub struct Ring {
    bytes: u64,
    /// Position of the next write.
    head: u64,
    /// Position of the oldest write with a fragment that may not be stored in its segment yet. At most `head`.
    oldest: u64,
}

impl Ring {
    pub fn new(bytes: u64) -> Self {
        assert!(bytes >= 16 * BLOCK_BYTES as u64 && bytes.is_multiple_of(BLOCK_BYTES as u64));
        Self { bytes, head: 0, oldest: 0 }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn head(&self) -> u64 {
        self.head
    }

    pub fn oldest(&self) -> u64 {
        self.oldest
    }

    /// The most that one write may contain, in bytes.
    pub fn content_bytes_max(&self) -> usize {
        content_bytes_max(self.bytes) as usize
    }

    /// Called with the position of the oldest fragment that is not stored, if there is one.
    pub fn set_oldest(&mut self, oldest_fragment: Option<u64>) {
        let oldest = oldest_fragment.unwrap_or(self.head);
        assert!(oldest <= self.head, "a fragment is in an earlier write, or in the next one");
        invariant!(oldest >= self.oldest, "a position that was given up may have been overwritten");
        self.oldest = oldest;
    }

    /// Whether another write may begin.
    ///
    /// If a crash tears a write, the replay goes by the previous write's table, whose `oldest` may be further back. So
    /// each write leaves enough space for its successor, and a torn write never damages what the replay then needs.
    pub fn has_room(&self) -> bool {
        self.head + 2 * write_bytes_max(self.bytes) <= self.oldest + self.bytes
    }

    /// Whether a fragment at this position has fallen so far behind that its write group should be written back.
    pub fn is_far_behind(&self, position: u64) -> bool {
        self.head - position >= self.bytes / 2
    }

    /// Advances the head over a write with this much content. Returns the size of the write, which is padded to the end
    /// of the file if the rest would be too small for the next write.
    pub fn advance(&mut self, content_bytes: usize) -> usize {
        assert!(self.has_room() && content_bytes <= self.content_bytes_max());
        assert!(
            content_bytes > 0 && content_bytes.is_multiple_of(BLOCK_BYTES),
            "direct I/O takes whole blocks"
        );

        let left = (self.bytes - self.head % self.bytes) as usize;
        let is_last = left - content_bytes < self.content_bytes_max();
        let write_bytes = if is_last { left } else { content_bytes };
        assert!(
            write_bytes as u64 <= write_bytes_max(self.bytes),
            "`has_room` and a replay rely on this bound"
        );
        self.head += write_bytes as u64;
        write_bytes
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::random::Random;

    use super::*;

    #[test]
    fn write_never_wraps_and_never_reaches_what_the_previous_table_needs() {
        let mut random = Random::new(1);
        for blocks in [16, 17, 100, 4096] {
            let mut ring = Ring::new(blocks * BLOCK_BYTES as u64);
            let mut published_oldest = 0;
            for _ in 0..20_000 {
                if !ring.has_room() {
                    ring.set_oldest(Some(ring.head.min(ring.oldest + 8192)));
                    continue;
                }
                let offset = ring.head % ring.bytes;
                let blocks = 1 + random.below((ring.content_bytes_max() / BLOCK_BYTES) as u64);
                let bytes = ring.advance(blocks as usize * BLOCK_BYTES) as u64;
                assert!(offset + bytes <= ring.bytes);
                assert!(ring.head <= published_oldest + ring.bytes);
                published_oldest = ring.oldest;
            }
            assert!(ring.head > 2 * ring.bytes);
        }
    }
}
