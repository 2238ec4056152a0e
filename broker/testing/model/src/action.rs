//! The model's steps, as printed in a counterexample.

use crate::log::{Log, Position};

/// One step. Replicas are given by their index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The controller enters the next epoch, without a leader.
    Enter,
    /// The controller enters the next epoch with a different replica set. `members` has one bit per replica index.
    Change { members: u8 },
    /// The replica promises `epoch`, and responds to the fence if that epoch is the current one.
    Promise { id: usize, epoch: u8 },
    /// The replica responds to the fence again, since something has changed.
    Answer { id: usize },
    /// The controller appoints the replica as leader of the current epoch, for `position`.
    Appoint { id: usize, position: Position },
    /// The controller drops the previous replica set.
    FinishChange,
    /// The replica learns that it was appointed, and writes its epoch start.
    Begin { id: usize },
    /// The leader writes an entry and sends it.
    Append { id: usize },
    /// The replica compares its log with the leader's log for its promised epoch, and truncates where they differ.
    Match { id: usize },
    /// The follower writes the next entry from its leader.
    Receive { id: usize },
    /// An fsync completes on the replica. Its acknowledgment is sent in the same step.
    Flush { id: usize },
    /// The replica's truncation becomes durable.
    SyncTruncation { id: usize },
    /// The replica writes a copy of its unreadable entry at `lsn`.
    Repair { id: usize, lsn: u8 },
    /// During a fence, the replica adopts the longer log of `from`.
    Fetch { id: usize, from: usize },
    /// During a fence, the replica gets its first missing entry from `from`.
    Fill { id: usize, from: usize },
    /// The replica crashes and restarts. `left` is the log that remains on its disk.
    Crash { id: usize, left: Log },
    /// The replica's durable entry at `lsn` becomes unreadable.
    Corrupt { id: usize, lsn: u8 },
    /// The replica loses its disk.
    LoseDisk { id: usize },
    /// The controller retires the replica's disk.
    Retire { id: usize },
    /// An empty disk replaces the retired one and opens the replica.
    Admit { id: usize },
    /// The retired disk acknowledges entries to a leader that has not yet heard from the new disk.
    RetiredAck { id: usize },
}
