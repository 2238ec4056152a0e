//! The actions and events that a Raft member outputs.

use bytes::Bytes;

use super::entry::Snapshot;
use super::members::{Members, ReplicaId};
use super::message::PeerMessage;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Follower,
    Candidate,
    Leader,
}

/// Role of this member, and the current leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    pub role: Role,
    /// `None` if there is no leader, or if it is unknown.
    pub leader: Option<ReplicaId>,
    pub term: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Append this record to the log, and report when it is durable. Numbers are consecutive.
    Append {
        number: u64,
        body: Vec<u8>,
    },
    /// Send this message now. It may be lost, delayed or duplicated.
    Send(PeerMessage),
    /// Apply this command. Indexes increase but are not consecutive, because not every entry is a command.
    Committed {
        index: u64,
        term: u64,
        /// Context of the proposal, if this process made it.
        context: Option<u64>,
        command: Bytes,
    },
    /// Replace the state with this snapshot. The commands that were committed after the snapshot are output next.
    InstallSnapshot(Snapshot),
    /// The group's membership has changed.
    Members {
        index: u64,
        context: Option<u64>,
        members: Members,
    },
    /// The proposal with this context will not be reported as committed. If `is_lost` is set, another leader has
    /// overwritten the proposal. Otherwise its outcome is unknown.
    Dropped {
        context: u64,
        is_lost: bool,
    },
    /// A follower needs a snapshot, so the caller should offer the serialized state.
    SnapshotWanted,
    Status(Status),
}
