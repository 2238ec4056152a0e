//! The lane's in-memory state. Most of it is derived by applying the lane's entries in order, so a leader, a follower
//! and recovery all arrive at the same state. Nothing here issues disk requests.
//!
//! ```text
//! a partition    log start ─ local start ─ last stable offset ─ high watermark ─ next offset
//! the lane       first LSN ─ cleanable end ─ commit index ─ durable end ─ next LSN
//! ```
//! All end positions are exclusive. In a replicated lane, the commit index may also be ahead of the durable end. A
//! partition's local start is its first offset that is still on the disks; older records are in the bucket.
//!
//! Each replica begins each segment with its own checkpoint of this state. A lane checkpoint, which the leader
//! replicates, also holds the leader's decisions about compaction, the clock and tiered storage.
//!
//! Read `tail` and `partitions` first. Throughout, `at` is a partition's index in [`partitions::Partitions`].

pub mod cached_batches;
pub mod clock;
pub mod epochs;
pub mod owners;
pub mod partitions;
pub mod producers;
pub mod replica;
pub mod snapshot;
pub mod starts;
pub mod tail;
pub mod transactions;

use corelog_protocol::entry::{EntryHeader, EntryKind};

/// Whether only the shard can interpret this entry. Recovery replays such entries to the shard.
pub fn is_replayed_to_shard(header: &EntryHeader) -> bool {
    !header.is_local()
        && !matches!(
            header.kind,
            EntryKind::Batch
                | EntryKind::EpochStart
                | EntryKind::LogStart
                | EntryKind::Gap
                | EntryKind::LaneCheckpoint
                | EntryKind::Transaction
        )
}
