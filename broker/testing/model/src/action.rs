//! The steps of the model, as a counterexample prints them.

use crate::log::{Log, Position};

/// One step. Replicas are given by their index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The controller enters the next epoch, without a leader.
    Enter,
    /// The controller enters the next epoch, with other replicas. `members` has one bit for each, by its index.
    Change { members: u8 },
    /// The replica promises `epoch`, and answers the fence if that epoch is the current one.
    Promise { id: usize, epoch: u8 },
    /// The replica answers the fence again, since something has changed.
    Answer { id: usize },
    /// The controller appoints the replica as leader of the current epoch, for `position`.
    Appoint { id: usize, position: Position },
    /// The controller drops the replica set before the change.
    FinishChange,
    /// The replica learns that it was appointed, and writes its epoch start.
    Begin { id: usize },
    /// The leader writes an entry and sends it.
    Append { id: usize },
    /// The replica compares its log with that of the leader of its promised epoch, and truncates the difference.
    Match { id: usize },
    /// The follower writes the next entry of its leader.
    Receive { id: usize },
    /// A flush of the replica completes. Its acknowledgment leaves in the same step.
    Flush { id: usize },
    /// The replica's truncation becomes durable.
    SyncTruncation { id: usize },
    /// The replica writes a copy of its unreadable entry at `lsn`.
    Repair { id: usize, lsn: u8 },
    /// During a fence, the replica takes the longer log of `from`.
    Fetch { id: usize, from: usize },
    /// During a fence, the replica takes the entry for its first gap from `from`.
    Fill { id: usize, from: usize },
    /// The replica crashes and restarts. `left`: the log on its disk after that.
    Crash { id: usize, left: Log },
    /// The replica's durable entry at `lsn` becomes unreadable.
    Corrupt { id: usize, lsn: u8 },
    /// The replica loses its disk.
    LoseDisk { id: usize },
    /// The controller retires the replica's disk.
    Retire { id: usize },
    /// An empty disk opens the replica in place of the retired one.
    Admit { id: usize },
    /// The retired disk acknowledges entries to a leader that has not met the new one.
    RetiredAck { id: usize },
}
