//! The reserve: free disk space that new records must leave, so that a full disk stops nothing but producers.
//!
//! ```text
//! free bytes    0 ─── metadata ───┬─── the cleaner ───┬── in flight ──┬─── state ───┬─── new records ───
//! this access stops here:        All             FollowerBatch      State          None
//! ```
//! *State* means the batches of consumer groups and work queues. A leader stops them at the level of `State`, and also when
//! its followers have reached that level. Followers take what is in flight by then, since entries that free space may lie
//! behind it.
//!
//! State in the reserve is short-lived: most of its bytes are padding, and snapshots replace the rest. So it goes into small
//! segments, lane checkpoints follow it closely, and the cleaner gives those segments back within moments.

use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::DiskState;
use corelog_base::limits::{RECEIVE_BYTES, SEGMENT_BYTES_FIRST};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::PartitionId;

use crate::Log;
use crate::format::blocks;
use crate::step::LogConfig;

/// How much of the reserve an entry may use, from nothing to all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum ReserveAccess {
    /// New records.
    #[default]
    None,
    /// The entry may fill up an active segment that was made of reserved space, but gets no new one.
    ActiveSegmentOnly,
    /// The state of groups and queues, on the leader.
    State,
    /// A leader's batch on a follower.
    FollowerBatch,
    /// Entries that free space, or that must come before those.
    All,
}

impl ReserveAccess {
    /// Whether a new segment may be made of reserved space.
    pub fn allows_new_segments(self) -> bool {
        self >= Self::State
    }

    /// Free bytes that a new segment must leave on the disk.
    pub fn kept_free(self, config: &LogConfig) -> u64 {
        let shared = config.reserve_bytes - config.reserve_least_bytes;
        let kept = match self {
            Self::None | Self::ActiveSegmentOnly => shared,
            Self::State if is_planted(Bug::StateRefusedOnFullDisk) => shared,
            // The cleaner needs room for the survivors of one segment.
            Self::State => config.segment_bytes.clamp(shared / 2, shared - shared / 4),
            Self::FollowerBatch => shared / 4,
            Self::All => 0,
        };
        config.reserve_least_bytes + kept
    }

    /// As [`Self::kept_free`], for a segment that is larger than its first entry needs. The difference is left for the
    /// smallest segments of the other lanes on this disk.
    pub fn kept_free_by_large_segment(self, config: &LogConfig) -> u64 {
        match self {
            Self::State => self.kept_free(config).midpoint(config.reserve_bytes),
            _ => self.min(Self::FollowerBatch).kept_free(config),
        }
    }
}

impl Log {
    /// Lets the batches of a partition use the reserve, since they are the state of consumer groups. The state partitions
    /// of queues need no such call.
    pub fn set_holds_state(&mut self, partition: PartitionId) {
        self.partitions.ensure(partition).holds_state = true;
    }

    /// An append was refused because the disk is full, and there is still no room for new records. A small entry may yet
    /// fit the rest of the active segment.
    pub fn is_disk_full(&self) -> bool {
        self.refused.is_disk_full()
    }

    /// Which batches the disk has room for. While it is [`DiskState::Full`], state that was refused as
    /// [`crate::AppendError::Full`] only waits for its next segment.
    pub fn disk_state(&self) -> DiskState {
        match self.is_disk_full() {
            false => DiskState::HasRoom,
            true if self.is_reserve_spent() => DiskState::ReserveSpent,
            true => DiskState::Full,
        }
    }

    /// True if the disk is full, and another batch of state might take from the cleaner's part of the reserve.
    pub(crate) fn is_reserve_spent(&self) -> bool {
        let segments = &self.segments;
        if !segments.preparer.is_full() {
            return false;
        }
        // Only a log without a reserve never measures the free space.
        let Some(free_bytes) = self.common.free_bytes else { return true };
        let active =
            segments.active().filter(|active| active.is_reserved && !segments.needs_roll());
        let unused_bytes = active.map_or(0, |active| active.file_bytes - active.position);
        let needed_bytes = self.segment_sizes().reserved(entry_bytes(RECEIVE_BYTES));
        free_bytes.saturating_add(unused_bytes + segments.preparer.file_bytes())
            < ReserveAccess::State.kept_free(&self.common.config) + needed_bytes
    }

    /// The leader has appended a batch of state while its own disk, or those of its followers, are full. Each replica can
    /// clean only below a lane checkpoint, so these come sooner now.
    pub fn on_state_in_reserve(&mut self, body_len: usize) {
        // The batch may have a commit of its own.
        self.upkeep.uncovered_state_bytes += blocks(entry_bytes(body_len) as u64);
        if self.is_state_checkpoint_due() {
            self.upkeep.tick_before(Monotonic(0));
        }
    }

    pub(crate) fn is_state_checkpoint_due(&self) -> bool {
        self.upkeep.uncovered_state_bytes >= self.state_bytes_per_checkpoint()
    }

    /// Bytes of state between two lane checkpoints on a full disk. With two such stretches per segment, a segment takes
    /// about a sixteenth of the state's part of the reserve. Checkpoints at most double the writes.
    fn state_bytes_per_checkpoint(&self) -> u64 {
        let config = &self.common.config;
        let share = config.reserve_bytes - ReserveAccess::State.kept_free(config);
        let bytes = (share / 32).clamp(32 << 10, SEGMENT_BYTES_FIRST as u64 / 2);
        bytes.max(self.segment_sizes().checkpoint_bytes() as u64)
    }

    /// Bytes of entries for which a segment of state should have room, with the lane checkpoints between them.
    pub(crate) fn state_segment_bytes(&self) -> usize {
        2 * (self.state_bytes_per_checkpoint() as usize + self.segment_sizes().checkpoint_bytes())
    }
}
