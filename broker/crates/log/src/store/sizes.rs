//! Computes how large a segment must be. Pure arithmetic.
//!
//! A regular segment uses none of the disk reserve. State batches, which belong to consumer groups and queues, may use
//! part of it.

use corelog_base::limits::SEGMENT_BYTES_FIRST;
use corelog_protocol::entry::entry_bytes;

use super::reserve::ReserveAccess;
use crate::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use crate::format::{WRITE_GROUPS_START, blocks, checkpoint, footer};
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::tail::Tail;
use crate::step::LogConfig;

/// Bytes for a few epoch starts and log starts, each in its own write group. While the disk is full, each startup uses
/// a segment of this size. That continues until some data expires.
const OWN_BYTES: usize = 16 << 10;

/// Computes segment sizes. Besides the appended entries, every segment needs space for what the log itself writes: a
/// checkpoint (of all partitions, producers and epochs), some log starts, and a footer.
pub struct SegmentSizes<'a> {
    pub config: &'a LogConfig,
    partitions: usize,
    producers: usize,
    epochs: usize,
    housekeeping_bytes: usize,
}

impl<'a> SegmentSizes<'a> {
    pub fn new(
        config: &'a LogConfig,
        partitions: &Partitions,
        producers: &Producers,
        tail: &Tail,
    ) -> Self {
        let owner_bytes = producers.owner_bytes();
        let partitions = partitions.live_count();
        let producers = producers.len();
        Self {
            config,
            partitions,
            producers,
            epochs: tail.epochs.len(),
            housekeeping_bytes: tail.housekeeping.list_bytes()
                + tail.transactions.image_bytes()
                + owner_bytes,
        }
    }

    /// Minimum size of a regular segment: enough for the largest regular body and the log's own entries.
    pub fn min(&self) -> u64 {
        let body = entry_bytes(self.config.regular_body_bytes());
        self.with_entry(body).max(self.config.next_segment_bytes(None))
    }

    /// Size of a segment in the disk reserve, for one entry of `bytes` and the log's own entries.
    pub fn reserved(&self, bytes: usize) -> u64 {
        let own = self.with_entry(OWN_BYTES).min(self.min());
        own.max(self.with_entry(bytes))
    }

    /// Upper bound on the size of a checkpoint's body, with headroom for a few more partitions and epochs.
    pub fn checkpoint_bytes(&self) -> usize {
        checkpoint::bytes_bound(self.partitions + 16, self.producers, self.epochs + 16)
            + self.housekeeping_bytes
    }

    /// Size of a segment for one entry of `bytes` and the log's own entries.
    pub fn with_entry(&self, bytes: usize) -> u64 {
        let epochs = self.epochs + 16;
        let checkpoint = self.checkpoint_bytes();
        // The segment must hold its header, a footer, and six write groups. The first group contains the checkpoint and
        // an epoch start, and one group contains the entry. Each of the other four contains a log start for every
        // partition.
        let first = WRITE_GROUP_HEADER_BYTES + entry_bytes(checkpoint) + entry_bytes(16);
        let log_start = WRITE_GROUP_HEADER_BYTES + entry_bytes(8 + 16 * self.partitions);
        let footer = footer::bytes_bound(3, 6, self.partitions as u64 + 16, epochs as u64);
        WRITE_GROUPS_START
            + blocks(first as u64)
            + blocks((WRITE_GROUP_HEADER_BYTES + bytes) as u64)
            + 4 * blocks(log_start as u64)
            + blocks(footer)
    }

    /// How many bytes of state batches the leader appends between two lane checkpoints while the disk is full.
    ///
    /// Part of the disk reserve is set aside for state batches, and the interval is normally 1/32 of that space. A
    /// segment holds two intervals, so it takes about 1/16. The interval is never smaller than a checkpoint, so that
    /// checkpoints at most double the bytes written.
    pub fn state_bytes_per_checkpoint(&self) -> u64 {
        let config = self.config;
        let share = config.reserve_bytes - ReserveAccess::State.kept_free(config);
        let bytes = (share / 32).clamp(32 << 10, SEGMENT_BYTES_FIRST as u64 / 2);
        bytes.max(self.checkpoint_bytes() as u64)
    }

    /// Bytes of entries that a segment for state batches should hold, including the lane checkpoints between them.
    pub fn state_segment_bytes(&self) -> usize {
        2 * (self.state_bytes_per_checkpoint() as usize + self.checkpoint_bytes())
    }
}
