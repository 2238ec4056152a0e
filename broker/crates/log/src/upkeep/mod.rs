//! Lane checkpoints: the entries in which a leader tells all replicas what they may clean.
//!
//! A lane checkpoint has the whole state of the lane, so it *covers* all entries below it: the
//! cleaner may replace them with gaps. A follower that gets such gaps takes its state from the
//! checkpoint. The entry also carries the leader's *decisions*: compaction points, the root in the
//! bucket, local starts, and jumps of the clock.
//!
//! This file says when the next one may come. `proposal` gathers the decisions, and says whether
//! they are worth an entry. `handler` appends it, or applies it on a follower.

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

/// Ticks between two lane checkpoints, at least, unless the clock jumps.
const CHECKPOINT_TICKS: u64 = 3;

#[derive(Debug, Default)]
pub struct CheckpointSchedule {
    /// Earliest time of the next lane checkpoint that is not urgent.
    allowed_at: Monotonic,
    /// Bytes of reserved disk space that the batches of groups and queues have taken since the last lane checkpoint.
    uncovered_state_bytes: u64,
    /// Size of the last lane checkpoint, if the log had no room for it.
    refused_bytes: Option<usize>,
    /// LSN of a lane checkpoint on a full disk. The cleaner starts as soon as that entry is committed.
    awaited: Option<Lsn>,
}

impl CheckpointSchedule {
    /// Begins the pause behind a lane checkpoint of this size.
    pub fn pause(&mut self, config: &LogConfig, now: Monotonic, bytes: usize) {
        // Large checkpoints are rarer: 64 KiB per tick, but at least one in 60 ticks.
        let ticks = (bytes as u64 >> 16).clamp(CHECKPOINT_TICKS, 60);
        self.allowed_at = now + config.ticks(ticks);
    }

    pub fn is_paused(&self, now: Monotonic) -> bool {
        now < self.allowed_at
    }

    /// A batch of a group or queue has gone into the reserve of a full disk.
    pub fn on_state_in_reserve(&mut self, body_len: usize) {
        // The batch may have a commit of its own.
        self.uncovered_state_bytes += blocks(entry_bytes(body_len) as u64);
    }

    /// Whether such batches take so much of the reserve that the cleaner must get at them now.
    pub fn is_due_for_state(&self, sizes: &SegmentSizes<'_>) -> bool {
        self.uncovered_state_bytes >= sizes.state_bytes_per_checkpoint()
    }

    fn on_checkpoint(&mut self, lsn: Lsn, is_disk_full: bool) {
        self.uncovered_state_bytes = 0;
        self.awaited = is_disk_full.then_some(lsn);
    }

    /// All entries below `end` are committed. Returns whether the cleaner has waited for one of
    /// them.
    pub fn on_committed(&mut self, end: Lsn) -> bool {
        self.awaited.take_if(|lsn| *lsn < end).is_some()
    }
}
