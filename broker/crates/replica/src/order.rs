//! The orders of a [`super::Replica`] to its shard, which executes them in `shard/src/parts/replication.rs`.

use corelog_base::lane_log::Resume;
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::message::LaneMessage;
use super::report::LaneReport;
use super::vote::Vote;

/// An order of a replica to its shard. Orders are executed one after the other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// Write the vote to disk, then call [`super::Replica::on_stored`]. One at a time.
    StoreVote(Vote),
    /// Let the recovered log continue at its end, then call `on_log_open`.
    ResumeLog(Resume),
    /// Stop the log and reopen it truncated, then call `on_log_open`. Until then, ignore events of the log.
    TruncateLog(Resume),
    /// Replace the whole log by the snapshot that `on_snapshot` has accepted, then call `on_log_open`.
    InstallSnapshot(Resume),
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
    /// A quorum has confirmed this leadership: look at the requests that wait for that.
    Confirmed,
    /// Serve the lane as leader of this epoch.
    StartServing(Epoch),
    /// Stop serving as leader. Pending appends fail with `OutcomeUnknown`, since the next leader decides about them.
    StopServing {
        epoch: Epoch,
        /// Why, for the log.
        reason: &'static str,
    },
}
