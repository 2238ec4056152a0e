//! Lane checkpoints: the entries in which a leader tells all replicas what they may clean.
//!
//! A lane checkpoint holds the lane's whole state, so the earlier entries are no longer needed to rebuild that state,
//! and the cleaner may replace the dead ones with gaps. A follower that receives such gaps takes its state from the
//! checkpoint. The entry also carries the leader's decisions: compaction offsets, the root in the bucket, local start
//! offsets, and clock jumps.
//!
//! This file decides when the next lane checkpoint is allowed. `proposal` collects the decisions and determines whether
//! they are worth an entry. `handler` appends the entry, or applies it on a follower.

mod handler;
mod proposal;

use corelog_base::io::time::Monotonic;
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::Lsn;
pub use handler::CheckpointHandler;
pub use proposal::Proposal;

use crate::format::blocks;
use crate::step::LogConfig;
use crate::store::sizes::SegmentSizes;

/// Minimum number of ticks between two lane checkpoints, unless the clock jumps.
const CHECKPOINT_TICKS: u64 = 3;

#[derive(Debug, Default)]
pub struct CheckpointSchedule {
    /// Earliest time of the next lane checkpoint that is not urgent.
    allowed_at: Monotonic,
    /// How many bytes of the disk reserve have been used for group and queue batches since the last lane checkpoint.
    uncovered_state_bytes: u64,
    /// Size of the last lane checkpoint, if the log had no space for it.
    refused_bytes: Option<usize>,
    /// LSN of a lane checkpoint that was appended while the disk was full. The cleaner starts as soon as that entry is
    /// committed.
    awaited: Option<Lsn>,
    /// Set when a partition has moved away, until this log appends a lane checkpoint as the leader.
    pub has_unlisted_deletion: bool,
}

impl CheckpointSchedule {
    /// Starts the pause that follows a lane checkpoint of this size.
    pub fn pause(&mut self, config: &LogConfig, now: Monotonic, bytes: usize) {
        // Wait one tick per 64 KiB, so that large checkpoints are written less often. The wait is capped at 60 ticks.
        let ticks = (bytes as u64 >> 16).clamp(CHECKPOINT_TICKS, 60);
        self.allowed_at = now + config.ticks(ticks);
    }

    pub fn is_paused(&self, now: Monotonic) -> bool {
        now < self.allowed_at
    }

    /// Called when the disk is full and a batch of group or queue state is written into the disk reserve.
    pub fn on_state_in_reserve(&mut self, body_len: usize) {
        // Round up to whole blocks, because the batch may get a write group of its own.
        self.uncovered_state_bytes += blocks(entry_bytes(body_len) as u64);
    }

    /// Whether group and queue batches have used so much of the disk reserve that a lane checkpoint is due. The cleaner
    /// cannot remove those batches until a lane checkpoint has been appended after them.
    pub fn is_due_for_state(&self, sizes: &SegmentSizes<'_>) -> bool {
        self.uncovered_state_bytes >= sizes.state_bytes_per_checkpoint()
    }

    fn on_checkpoint(&mut self, lsn: Lsn, is_disk_full: bool) {
        self.uncovered_state_bytes = 0;
        self.awaited = is_disk_full.then_some(lsn);
    }

    /// Called when all entries below `end` are committed. Returns whether the cleaner was waiting for one of those
    /// entries to be committed.
    pub fn on_committed(&mut self, end: Lsn) -> bool {
        self.awaited.take_if(|lsn| *lsn < end).is_some()
    }
}
