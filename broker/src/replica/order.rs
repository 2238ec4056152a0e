//! The two interfaces of a [`super::Replica`]: [`Order`]s to its shard, and [`LaneLog`], the questions that it asks of
//! its log. `shard/replication/mod.rs` executes the orders.

use corelog_protocol::ids::{BrokerId, Epoch, Lsn, Position};

use super::history::History;
use super::message::LaneMessage;
use super::report::LaneReport;
use super::vote::Vote;
use crate::io::disk::OpId;
use crate::log::{LaneSnapshot, Resume};

/// An order of a replica to its shard. Orders are executed one after the other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// Write the vote to disk, then call [`super::Replica::on_stored`]. One at a time.
    StoreVote(Vote),
    /// Let the recovered log continue at its end, then call `on_log_open`.
    ResumeLog(Resume),
    /// Stop the log and reopen it truncated, then call `on_log_open`. Until then, ignore events of the log.
    TruncateLog(Resume),
    /// Replace the whole log by the leader's snapshot, then call `on_log_open`.
    InstallSnapshot(Resume, Box<LaneSnapshot>),
    /// Append the epoch-start entry, then call `on_epoch_started`.
    AppendEpochStart(Epoch),
    /// Send a message to the replica on broker `to`. The message may get lost.
    Send { to: BrokerId, epoch: Epoch, message: LaneMessage },
    /// Send a report to the controller. After one of progress, also report the lane's load.
    Report(LaneReport),
    /// Entries below this LSN are committed: acknowledge them to producers and serve them to consumers.
    Commit(Lsn),
    /// More entries are in the memory of a quorum, and producers wait for `quorum_memory` acknowledgments.
    QuorumMemoryAdvanced,
    /// Serve the lane as leader of this epoch.
    StartServing(Epoch),
    /// Stop serving as leader. Pending appends fail with `OutcomeUnknown`, since the next leader decides about them.
    StopServing {
        epoch: Epoch,
        /// Why, for the log.
        reason: &'static str,
    },
}

/// The questions that a replica asks of its log. Implemented by `log::Log`, and by a simple model in tests.
pub trait LaneLog {
    /// End of the log up to which every entry is durable and readable.
    fn readable_end(&self) -> Position;
    /// End of the durable and readable entries from `committed` on. Unreadable entries below `committed` do not count:
    /// a quorum has had them, and they are being repaired in place.
    fn durable_from(&self, committed: Lsn) -> Lsn;
    /// Upper bound of the entries that are unreadable or not replaced yet: the LSN after the last of them. `None` if
    /// there are none, `u64::MAX` if the bound is unknown.
    fn unreadable_end(&self) -> Option<Lsn>;
    /// A durable entry was found to be unreadable since the start of this process.
    fn is_damaged(&self) -> bool;
    /// Unreadable entries are being fetched from other replicas, and may soon be intact again.
    fn is_repairing(&self) -> bool;
    /// Highest accepted epoch in the segment headers.
    fn accepted(&self) -> Epoch;
    /// LSN of the next entry. In a dormant log, the end of the readable entries.
    fn next_lsn(&self) -> Lsn;
    /// The log is recovered, and has not been written to since.
    fn is_dormant(&self) -> bool;
    /// Each epoch of the log, with the LSN of its first entry.
    fn history(&self) -> &History;
    /// The disk has no room for more batches.
    fn is_disk_full(&self) -> bool;
    /// The disk order in flight that prepares a segment, if appends wait for it.
    fn awaited_segment(&self) -> Option<OpId>;
    /// Some partition of the lane is or was compacted by key.
    fn has_compaction(&self) -> bool {
        false
    }
}
