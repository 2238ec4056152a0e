//! The interface between a replica and its log. The replica decides and the log stores, and neither imports the other.

use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::codec::{DecodeError, values};
use crate::io::disk::OpId;

/// The questions that a replica asks of its log. Implemented by the log, and by a simple model in tests.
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
    /// Which batches the disk has room for.
    fn disk_state(&self) -> DiskState;
    /// The disk is full, and has refused an append that the reserve could not take. Another replica should lead then. State
    /// alone is no such reason: it fills and frees the last segments again and again.
    fn has_refused_records(&self) -> bool {
        self.disk_state().is_full()
    }
    /// The disk order in flight that prepares a segment, if appends wait for it.
    fn awaited_segment(&self) -> Option<OpId>;
    /// Some partition of the lane is or was compacted by key.
    fn has_compaction(&self) -> bool {
        false
    }
    /// This start has found files missing or outdated, and the log has not continued since.
    fn has_lost_files(&self) -> bool {
        false
    }
    /// The operator has given up the entries that only lost files had.
    fn accepts_lost_files(&self) -> bool {
        false
    }
}

/// Which batches a log's disk has room for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskState {
    HasRoom,
    /// No room for new records. The state of groups and queues goes into the reserve.
    Full,
    /// No room for that state either. The rest of the reserve is the cleaner's.
    ReserveSpent,
}

impl DiskState {
    /// True if new records are refused.
    pub fn is_full(self) -> bool {
        self != Self::HasRoom
    }
}

values! {
    DiskState: |writer, it| writer.u8(*it as u8), |reader| {
        [Self::HasRoom, Self::Full, Self::ReserveSpent].get(usize::from(reader.u8()?)).copied().ok_or(DecodeError)
    };
}

/// Each epoch of a log, with the LSN of its first entry. Both are ascending.
pub type History = [(Epoch, Lsn)];

/// Where and in which epoch the log of a replica continues after a start. One durable record, the header of the next
/// segment, holds all three values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Resume {
    /// Entries from this LSN on are void.
    pub at: Lsn,
    /// Highest epoch whose entries this log takes from now on.
    pub accepted: Epoch,
    /// Upper bound of the void entries that this replica may have acknowledged. The log reports it until those entries
    /// are replaced.
    pub unreplaced: Option<Position>,
}

impl Resume {
    /// `unreplaced_end`: LSN after the last of the void entries that may have been acknowledged.
    pub fn new(at: Lsn, accepted: Epoch, unreplaced_end: Option<Lsn>) -> Self {
        // The epoch of a void entry may be unknown. It is at most the one that is accepted now.
        let unreplaced = unreplaced_end.map(|end| Position { epoch: accepted, end });
        Self { at, accepted, unreplaced }
    }
}
