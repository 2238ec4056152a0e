//! The disk reserve: free space that new records must leave, so that a full disk stops only producers.
//!
//! ```text
//! free bytes    0 ─── metadata ───┬─── the cleaner ───┬── in flight ──┬─── state ───┬─── new records ───
//! this access stops here:        All             FollowerBatch      State          None
//! ```
//! State batches are those of consumer groups and work queues. A leader stops accepting them when it or its followers
//! reach the `State` level. Followers still accept whatever is in flight at that point, since entries that free space
//! may follow it.
//!
//! State in the reserve is short-lived: most of its bytes are padding, and snapshots replace the rest. So it goes into
//! small segments, lane checkpoints follow it closely, and the cleaner reclaims those segments within moments.

use corelog_base::limits::RECEIVE_BYTES;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::entry_bytes;

use super::segments::Segments;
use super::sizes::SegmentSizes;
use crate::step::{Common, LogConfig};

/// How much of the reserve an entry may use, from nothing to all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum ReserveAccess {
    /// New records.
    #[default]
    None,
    /// The entry may fill up an active segment that was allocated from the reserve, but cannot get a new one.
    ActiveSegmentOnly,
    /// The state of groups and queues, on the leader.
    State,
    /// A leader's batch on a follower.
    FollowerBatch,
    /// Entries that free space, or that must precede such entries.
    All,
}

impl ReserveAccess {
    /// Whether a new segment may be allocated from the reserve.
    pub fn allows_new_segments(self) -> bool {
        self >= Self::State
    }

    /// Free bytes that a new segment must leave on the disk.
    pub fn kept_free(self, config: &LogConfig) -> u64 {
        // `reserve_least_bytes` belongs to the metadata. The rest is shared as in the diagram above: the more access an
        // entry has, the less it must leave free.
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

    /// Like [`Self::kept_free`], but for a segment that is larger than its first entry needs. The difference is left
    /// for minimum-size segments of the other lanes on this disk.
    pub fn kept_free_by_large_segment(self, config: &LogConfig) -> u64 {
        match self {
            Self::State => self.kept_free(config).midpoint(config.reserve_bytes),
            _ => self.min(Self::FollowerBatch).kept_free(config),
        }
    }
}

/// Whether the disk is full and another state batch might eat into the cleaner's part of the reserve.
pub fn is_reserve_spent(common: &Common, segments: &Segments, sizes: &SegmentSizes<'_>) -> bool {
    if !segments.preparer.is_full() {
        return false;
    }
    // Only a log without a reserve never measures the free space.
    let Some(free_bytes) = common.free_bytes else { return true };

    // Space that this log has taken from the reserve, and has not filled yet, counts as free.
    let active = segments.active().filter(|active| active.is_reserved && !segments.needs_roll());
    let unused_bytes = active.map_or(0, |active| active.file_bytes - active.position);
    let needed_bytes = sizes.reserved(entry_bytes(RECEIVE_BYTES));
    free_bytes.saturating_add(unused_bytes + segments.preparer.file_bytes())
        < ReserveAccess::State.kept_free(&common.config) + needed_bytes
}
