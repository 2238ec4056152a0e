//! A broker's reports to the controller about its disks and its replicas' files.

use corelog_base::codec::{fields, read_optional, write_optional};
use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::{LaneId, Lsn, TopicId};

/// A data directory of the reporting broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskUsage {
    pub directory: DirectoryId,
    /// Free space minus the disk reserve. `None` if the directory has failed.
    pub free_bytes: Option<u64>,
}

/// The files of a replica on the reporting broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaUsage {
    pub lane: LaneId,
    pub directory: DirectoryId,
    /// Bytes written to the files.
    pub bytes: u64,
    /// Bytes that a move has copied to another disk.
    pub moved_bytes: u64,
    pub erasure: Option<ErasureProgress>,
    /// The log has failed, or has entries that cannot be read.
    pub is_damaged: bool,
    /// The broker was started with permission to accept the loss of records.
    pub accepts_loss: bool,
}

/// What a replica stores of the topics that are in their grace period.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedUsage {
    pub lane: LaneId,
    /// The metadata version that the report is based on. It says nothing about later deletions.
    pub version: u64,
    /// Bytes that the cleaner is going to free even without a purge.
    pub cleanable_bytes: u64,
    /// The topics that have records or queues in the lane, ordered by id, each with the live bytes on the disk that only
    /// a purge would free.
    pub topics: Vec<(TopicId, u64)>,
}

impl DeletedUsage {
    pub fn has_records(&self, topic: TopicId) -> bool {
        self.topics.binary_search_by_key(&topic, |(id, _)| *id).is_ok()
    }
}

/// A replica's progress in erasing deleted topics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ErasureProgress {
    /// The erasure's number in the metadata.
    pub number: u64,
    /// Size of the files that may still contain deleted data. At least 1 until the last of them is gone.
    pub bytes_left: u64,
    /// End of the log when the erasure began on this replica. This replica appends no new batches for deleted topics,
    /// so any such batch beyond this LSN was received from another replica.
    pub start_lsn: Lsn,
    /// Current end of the log, which matters because a replica that is behind may still receive batches of deleted
    /// topics.
    pub end: Lsn,
}

fields!(DiskUsage { directory, free_bytes(read_optional, write_optional) });
fields!(ReplicaUsage {
    lane, directory, bytes, moved_bytes, erasure(read_optional, write_optional), is_damaged, accepts_loss
});
fields!(DeletedUsage { lane, version, cleanable_bytes, topics });
fields!(ErasureProgress { number, bytes_left, start_lsn, end });
