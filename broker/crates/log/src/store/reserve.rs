//! The disk reserve: space that new records may not use, so that a full disk stops only the producers.
//!
//! ```text
//! free bytes    0 ─── metadata ───┬─── the cleaner ───┬── in flight ──┬─── state ───┬─── new records ───
//! this access stops here:        All             FollowerBatch      State          None
//! ```
//! State batches hold the state of consumer groups and work queues. A leader stops accepting them when the free space
//! on its own disk or on its followers' disks falls to the `State` level. Followers still accept the batches that are
//! in flight at that point, because entries that free space may come after those batches in the log.
//!
//! State batches do not occupy the reserve for long, since most of their bytes are padding and snapshots supersede the
//! rest. The batches are written to small segments, and lane checkpoints are frequent, so that the cleaner can reclaim
//! those segments almost immediately.

use corelog_base::limits::RECEIVE_BYTES;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::entry_bytes;

use super::segments::Segments;
use super::sizes::SegmentSizes;
use crate::step::{Common, LogConfig};

/// How much of the reserve an entry may use, from nothing to all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum ReserveAccess {
    /// The entry may not use the reserve. This applies to new records.
    #[default]
    None,
    /// The entry may use the rest of an active segment that was allocated from the reserve, but no new segment is
    /// allocated for the entry.
    ActiveSegmentOnly,
    /// The access for state batches (of groups and queues) that the leader appends.
    State,
    /// The access for a batch that a follower copies from its leader.
    FollowerBatch,
    /// The access for entries that free space, and for entries that must precede them.
    All,
}

impl ReserveAccess {
    /// Whether a new segment may be allocated from the reserve.
    pub fn allows_new_segments(self) -> bool {
        self >= Self::State
    }

    /// Free bytes that a new segment must leave on the disk.
    pub fn kept_free(self, config: &LogConfig) -> u64 {
        // `reserve_least_bytes` belongs to the metadata. The rest is shared as in the module's diagram: the more access
        // an entry has, the less it must leave free.
        let shared = config.reserve_bytes - config.reserve_least_bytes;
        let kept = match self {
            Self::None | Self::ActiveSegmentOnly => shared,
            Self::State if is_planted(Bug::StateRefusedOnFullDisk) => shared,
            // The cleaner needs space for the surviving entries of one segment.
            Self::State => config.segment_bytes.clamp(shared / 2, shared - shared / 4),
            Self::FollowerBatch => shared / 4,
            Self::All => 0,
        };
        config.reserve_least_bytes + kept
    }

    /// Like [`Self::kept_free`], but for a segment that is larger than its first entry needs. Such a segment must leave
    /// more space free, so that the other lanes on this disk can still create minimum-size segments.
    pub fn kept_free_by_large_segment(self, config: &LogConfig) -> u64 {
        match self {
            Self::State => self.kept_free(config).midpoint(config.reserve_bytes),
            _ => self.min(Self::FollowerBatch).kept_free(config),
        }
    }
}

/// True if the disk is full and another state batch might eat into the cleaner's part of the reserve.
pub fn is_reserve_spent(common: &Common, segments: &Segments, sizes: &SegmentSizes<'_>) -> bool {
    if !segments.preparer.is_full() {
        return false;
    }
    // The free space is unknown only if the log has no reserve, because such a log never measures it.
    let Some(free_bytes) = common.free_bytes else { return true };

    // Space that this log has taken from the reserve but not yet filled counts as free.
    let active = segments.active().filter(|active| active.is_reserved && !segments.needs_roll());
    let unused_bytes = active.map_or(0, |active| active.file_bytes - active.position);
    let needed_bytes = sizes.reserved(entry_bytes(RECEIVE_BYTES));
    free_bytes.saturating_add(unused_bytes + segments.preparer.file_bytes())
        < ReserveAccess::State.kept_free(&common.config) + needed_bytes
}
