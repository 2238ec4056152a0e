//! The interface between a replica and its log. The replica makes the decisions and the log stores the data, and
//! neither depends on the other.
//! The controller imports the replica, so a dependency on the log would rebuild both after each edit of the log.

use corelog_protocol::ids::{Epoch, Lsn, Position};

use crate::codec::{DecodeError, values};
use crate::io::disk::OpId;

/// The queries that a replica makes on its log. Implemented by the log, and by a simple model in tests.
pub trait LaneLog {
    /// The position up to which every entry in the log is durable and readable.
    fn readable_end(&self) -> Position;
    /// Scans forward from `committed`, and returns the LSN at which the durable and readable entries end. Unreadable
    /// entries below `committed` are ignored, because a quorum stored them and they are being repaired in place.
    fn durable_from(&self, committed: Lsn) -> Lsn;
    /// The LSN after the last entry that is unreadable or not yet replaced. Returns `None` if there is no such entry,
    /// and `u64::MAX` if the bound is unknown.
    fn unreadable_end(&self) -> Option<Lsn>;
    /// Whether a durable entry has been found unreadable since this process started.
    fn is_damaged(&self) -> bool;
    /// Whether unreadable entries are being fetched from other replicas, and may soon be intact again.
    fn is_repairing(&self) -> bool;
    /// Highest accepted epoch in the segment headers.
    fn accepted(&self) -> Epoch;
    /// LSN of the next entry. For a dormant log, this is the end of the readable entries.
    fn next_lsn(&self) -> Lsn;
    /// True if the log has been recovered, and nothing has been written to it since.
    fn is_dormant(&self) -> bool;
    /// Each epoch of the log, with the LSN of its first entry.
    fn epoch_list(&self) -> &EpochList;
    /// Which batches the disk has space for.
    fn disk_state(&self) -> DiskState;
    /// True if the disk is full and the log has rejected an append that was not group or queue state. In that case,
    /// another replica should lead. If the log has rejected only group or queue state, the leader need not step down,
    /// because that state repeatedly fills and frees the last segments.
    fn has_refused_records(&self) -> bool {
        self.disk_state().is_full()
    }
    /// If appends are waiting for a new segment or for earlier writes, returns the oldest I/O request that they wait for.
    fn awaited_request(&self) -> Option<OpId>;
    /// Whether any partition of the lane is or was compacted by key.
    fn has_compaction(&self) -> bool {
        false
    }
    /// True if files were found to be missing or outdated at this startup, and the log has not resumed since.
    fn has_lost_files(&self) -> bool {
        false
    }
    /// Whether the readable end is below entries that are known to have been durable, as opposed to torn.
    fn ends_at_corruption(&self) -> bool {
        false
    }
    /// Whether the operator has accepted the loss of the entries that existed only in lost files or behind corruption.
    fn accepts_lost_files(&self) -> bool {
        false
    }
}

/// Which batches a log's disk has space for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskState {
    HasRoom,
    /// No space for new records. Group and queue state goes into the disk reserve.
    Full,
    /// No space for group and queue state either. The rest of the disk reserve is kept for the cleaner.
    ReserveSpent,
}

impl DiskState {
    /// Whether new records are rejected.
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
pub type EpochList = [(Epoch, Lsn)];

/// The position and the epoch at which a replica's log resumes after startup. All three values are stored in a single
/// durable record: the header of the next segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Resume {
    /// Entries from this LSN on are truncated.
    pub at: Lsn,
    /// From now on, this is the highest epoch from which the log accepts entries.
    pub accepted: Epoch,
    /// Upper bound of the truncated entries that this replica may have acknowledged. The log reports this bound until
    /// those entries are replaced.
    pub unreplaced: Option<Position>,
}

impl Resume {
    /// `unreplaced_end` is the LSN after the last truncated entry that may have been acknowledged.
    pub fn new(at: Lsn, accepted: Epoch, unreplaced_end: Option<Lsn>) -> Self {
        // The epoch of a truncated entry may be unknown, but it cannot exceed the epoch that is accepted now.
        let unreplaced = unreplaced_end.map(|end| Position { epoch: accepted, end });
        Self { at, accepted, unreplaced }
    }
}
