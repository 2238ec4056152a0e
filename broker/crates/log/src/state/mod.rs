//! The state of the lane in memory. Most of it is a *fold*: the result of applying the lane's
//! entries in order. So a leader, a follower and a recovery all arrive at the same state. Nothing
//! here gives a disk order.
//!
//! ```text
//! a partition    log start ─ local start ─ last stable offset ─ high watermark ─ next offset
//! the lane       first LSN ─ cleanable end ─ committed end ─ durable end ─ next LSN
//! ```
//! | word | meaning |
//! | --- | --- |
//! | end | The position behind the last item. No end is inclusive. |
//! | log start | A partition's first offset that retention has kept. |
//! | local start | Its first offset that is still on the disks. The bucket has the older ones. |
//! | announced | Said by an entry that may not be committed yet. |
//! | image | A part of the state, in the form that a checkpoint stores. |
//! | checkpoint | An entry with the whole state. Each replica begins each segment with one of its own. |
//! | lane checkpoint | A checkpoint that the leader appends and replicates. It also has the leader's decisions about compaction, the clock and the bucket. |
//! | account | The party behind a request: a user, the broker itself, or an application without a login. The first two are *principals*: a login has proved them. |
//! | tenant | The part of an account that a client cannot choose: the user, or else its address. |
//! | owner | The account that has created an item in the table of producers or of transactions. Two different principals are *foreign* to each other. |
//! | pair | An item in the table of producers: one producer id in one partition, with its last batches. |
//! | evict | In these two tables: to drop an item because the table is full. For records: to leave them to the bucket. |
//! | `at` | The index of a partition in [`partitions::Partitions`]. |
//!
//! Read `tail` and `partitions` first.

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

/// True for entries whose meaning only the shard knows. Recovery replays them to the shard.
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
