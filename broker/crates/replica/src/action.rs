//! The actions that a [`super::Replica`] asks its shard to perform. The shard executes them in
//! `shard/src/state/replication.rs`.

use corelog_base::lane_log::Resume;
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::message::LaneMessage;
use super::report::LaneReport;
use super::vote::Vote;

/// An action that a replica asks its shard to perform. Actions are executed in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Write the vote to disk, then call [`super::Replica::on_stored`]. Only one vote write is in flight at a time.
    StoreVote(Vote),
    /// Let the recovered log continue at its end, then call `on_log_open`.
    ResumeLog(Resume),
    /// Stop the log and reopen it truncated, then call `on_log_open`. Until then, ignore the log's events.
    TruncateLog(Resume),
    /// Replace the whole log with the snapshot that `on_snapshot` accepted, then call `on_log_open`.
    InstallSnapshot(Resume),
    /// Append the epoch-start entry, then call `on_epoch_started`.
    AppendEpochStart(Epoch),
    /// Send a message to the replica on broker `to`. The message may get lost.
    Send { to: BrokerId, epoch: Epoch, message: LaneMessage },
    /// Send a report to the controller. After a progress report, also report the lane's load.
    Report(LaneReport),
    /// Entries below this LSN are committed: acknowledge them to producers and serve them to consumers.
    Commit(Lsn),
    /// A quorum now has more entries in memory, and producers are waiting for `quorum_memory` acknowledgments.
    QuorumMemoryAdvanced,
    /// A quorum has confirmed this leadership, so check the requests that are waiting for confirmation.
    Confirmed,
    /// Serve the lane as leader of this epoch.
    StartServing(Epoch),
    /// Stop serving as leader. Pending appends fail with `OutcomeUnknown`, since the next leader decides their outcome.
    StopServing {
        epoch: Epoch,
        /// The reason, for logging.
        reason: &'static str,
    },
}
