//! The vocabulary between a log and its shard: entries to append, answers to reads, and events.
//!
//! A *slot* is a buffer of the shard's memory pool, with a count of references. A *piece* is a
//! range of bytes in one. A *dormant* log is recovered and readable, but takes no entries until its
//! replica knows its role.

use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_protocol::entry::EntryError;
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

use super::producer_info::ProducerInfo;

/// The body of an entry to append. Its first 4 bytes are the CRC32C of the rest, whatever the kind.
#[derive(Clone, Copy, Debug)]
pub enum Body<'a> {
    /// In a slot of the pool. Copied once, from there into the open commit.
    Piece(Piece),
    /// A batch in a slot of the pool, whose copy gets the append time as the timestamp of its records.
    Stamped(Piece),
    Bytes(&'a [u8]),
}

/// An entry that the shard appends.
#[derive(Clone, Copy, Debug)]
pub struct NewEntry<'a> {
    /// Wire number of an `EntryKind` that the shard may write. Epoch starts, log starts and padding are reserved for
    /// the log.
    pub kind: u8,
    /// [`NO_PARTITION`] if the entry belongs to no partition.
    pub partition: PartitionId,
    /// Index of the partition in the log's list, from an earlier append. Spares a search. Any value is allowed.
    pub partition_at: u32,
    /// Offsets that the entry takes: the number of records in a batch, 0 for all other kinds.
    pub record_count: u32,
    pub body: Body<'a>,
    /// The caller has verified the body's CRC in this step. Otherwise `append` verifies it on the copy, which is in the
    /// CPU cache by then.
    pub crc_checked: bool,
    /// Producer id, epoch and sequence of a batch. The caller has asked
    /// [`crate::Producers::deduplicate`] before.
    pub producer: Option<ProducerInfo>,
    /// A client waits until the entry is durable. A commit without such an entry lingers, to gather more.
    pub awaited: bool,
}

/// The partition id of entries that belong to no partition.
pub const NO_PARTITION: PartitionId = PartitionId(0);

/// Where an entry was appended. It exists only in memory until [`LogEvent::Durable`] covers its LSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    pub lsn: Lsn,
    /// Index of the partition, for the next [`NewEntry`] of the same partition.
    pub partition_at: u32,
    pub base_offset: Offset,
    pub epoch: Epoch,
    /// In ms since the Unix epoch.
    pub append_time: i64,
}

/// Why an append was refused. Nothing was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendError {
    /// Too many commits are in flight, or the next segment is not ready. [`LogEvent::Room`] says when to try again.
    Busy,
    /// The disk is full. The log keeps trying to make room, and [`LogEvent::Room`] says when it has succeeded.
    Full,
    /// A write or flush has failed. The log takes no more entries in this process.
    Failed,
    /// Recovery is not done, or this replica is not the leader.
    Recovering,
    Stopping,
    UnknownPartition,
    TooLarge {
        bytes_max: u32,
    },
    TooManyRecords {
        records_max: u32,
    },
    /// The body does not match its CRC.
    CorruptBody,
}

/// Why a follower's log took none of the leader's entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyError {
    /// The log takes no entries now, for the same reasons as in an append.
    Refused(AppendError),
    /// This replica is a leader itself.
    Leading,
    /// The first entry is damaged or incomplete.
    Entry(EntryError),
    /// The entry belongs to this other lane.
    Lane(LaneId),
    /// The entry is not the next one of this log.
    Lsn { expected: Lsn, found: Lsn },
    /// The entry's epoch is lower than that of the last entry, or higher than the accepted one.
    Epoch { last: Epoch, accepted: Epoch, found: Epoch },
    /// The entry's first offset is not the next one of its partition.
    Offset { partition: PartitionId, expected: Offset, found: Offset },
}

/// Number of a read that waits for the disk. Never used twice by a log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

/// The place from which a batch must be loaded, since it is not in the tail cache.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ColdSource {
    Disk,
    Bucket,
}

/// Names a load, which brings batches into memory for readers that come back for them. Never used twice by a log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LoadId {
    pub source: ColdSource,
    pub(crate) number: u64,
}

/// The answer to a read of one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Read {
    /// The pieces hold whole entries, from the one with the requested offset, or the next one that compaction has left.
    /// The caller owns a reference to each piece's slot.
    Ready {
        bytes: u32,
    },
    /// [`LogEvent::ReadDone`] follows.
    Waiting(ReadId),
    /// The batches are on their way from the bucket. The reader asks again after [`LogEvent::Loaded`].
    Loading(LoadId),
    /// There is no committed record at this offset yet.
    AtEnd,
    OutOfRange {
        log_start: Offset,
        committed_end: Offset,
    },
    /// The offsets from `from` up to but excluding `to` are unreadable on this replica. The reader may continue at
    /// `to`.
    Corrupt {
        from: Offset,
        to: Offset,
    },
    /// No replica can read these offsets. They are lost for good.
    MarkedLost {
        from: Offset,
        to: Offset,
    },
    /// Too many reads wait for the disk. [`LogEvent::ReadRoom`] says when to try again.
    Busy,
    UnknownPartition,
    /// The disk or the bucket failed to read, which says nothing about the data; or the log was never recovered, or is closing.
    Failed,
}

/// The answer to a read of all the lane's entries in the order of LSNs, for a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LaneRead {
    /// The pieces hold whole entries, from the requested LSN up to `end`, without a gap. Local entries may lie between
    /// them. The caller owns a reference to each piece's slot.
    Ready { end: Lsn, bytes: u32 },
    /// [`LogEvent::LaneReadDone`] follows.
    Waiting(ReadId),
    /// No commit contains this entry yet.
    AtEnd,
    /// Too many reads wait for the disk already: try again after `LogEvent::ReadRoom`.
    Busy,
    /// Retention has dropped this entry. `first` is the oldest one that is left.
    Gone { first: Lsn },
    /// This entry is corrupt. From now on [`crate::Log::readable_end`] stops in front of it.
    /// `is_device_error`: the device has returned no bytes, so the entry itself may be intact.
    Unreadable { lsn: Lsn, is_device_error: bool },
    /// The log was never recovered, or is closing.
    Failed,
}

/// The answer to [`crate::Log::offset_at_time`] and [`crate::Log::skip_by_timestamp`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// `None`: there is no such record yet.
    Found(Option<Located>),
    /// [`LogEvent::LookupDone`] follows.
    Waiting(ReadId),
    Busy,
    UnknownPartition,
    Failed,
}

/// The record that a search by time has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Located {
    pub offset: Offset,
    /// In ms since the Unix epoch, corrected for later jumps of the clock. `None`: the entry is unreadable, or was not read.
    pub append_time: Option<i64>,
}

/// The bounds of a partition on this replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionBounds {
    /// First offset that retention has kept.
    pub log_start: Offset,
    /// Offset of the next record.
    pub next_offset: Offset,
    /// The high watermark: consumers read offsets below it.
    pub committed_end: Offset,
}

/// Stored bytes of a partition's batches on this replica. Where only a part of a segment has expired, they are estimated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionBytes {
    pub live: u64,
    /// Expired or superseded, and still on the disk.
    pub dead: u64,
}

/// The disk space of a log, in bytes. `live`, `dead` and `reserved` add up to the size of its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogSpace {
    /// Batches that consumers can read.
    pub live: u64,
    /// Batches that are expired, deleted or superseded, padding, and the log's own entries.
    pub dead: u64,
    /// Set aside for future entries.
    pub reserved: u64,
    /// Files that wait for the cleaner.
    pub cleanable: u64,
}

/// An entry that recovery hands to the shard, which knows its meaning.
#[derive(Debug)]
pub struct Replayed {
    pub lsn: Lsn,
    pub epoch: Epoch,
    pub kind: u8,
    pub partition: PartitionId,
    pub append_time: i64,
    /// The body, with a verified CRC. The receiver owns a reference to its slot.
    pub body: Piece,
}

/// Result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub segments: u64,
    /// Segments that had to be read as a whole, because they have no usable footer.
    pub segments_scanned: u64,
    pub bytes_read: u64,
    /// LSN of the next entry after this start.
    pub next_lsn: Lsn,
    /// Epoch of the next entry that is appended here.
    pub epoch: Epoch,
    /// Commits above the durable end that were dropped.
    pub commits_truncated: u64,
    /// Unreadable entries below the durable end.
    pub entries_corrupt: u64,
    /// The log goes on without files that it has lost, at this start or, in a lane with one copy, at an earlier one.
    pub has_lost_files: bool,
    /// False if the disk is full: the log serves reads, and appends wait for space.
    pub writable: bool,
    /// Replicated lanes only: highest epoch that this log has accepted.
    pub accepted: Epoch,
    /// Replicated lanes only: the log continues where [`crate::Log::start_at`] said. False: it is
    /// dormant, since no position was given, or it is not readable that far, or it has accepted a
    /// later epoch.
    pub resumed: bool,
}

/// A segment that the log has had, and has no more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostFile {
    pub sequence: u64,
    pub kind: LossKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LossKind {
    Missing,
    /// The file is empty, or both copies of its header are damaged.
    Headless,
    /// The file is a segment of another cluster, broker or lane.
    Foreign,
    /// The file ends before entries that were durable.
    Outdated,
    /// This file or a later one is from before the cleaner rewrote it, so it may have records that were deleted.
    Uncleaned,
}

impl LossKind {
    /// Completes a sentence that begins with the file's name.
    pub const fn predicate(self) -> &'static str {
        match self {
            Self::Missing => "is missing",
            Self::Headless => "is empty, or has lost its header",
            Self::Foreign => "belongs to another broker or lane",
            Self::Outdated => "is an old copy, or has lost its end",
            Self::Uncleaned => "or a later segment is a copy from before its last cleaning",
        }
    }
}

/// Why a log takes no more writes for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFailure {
    Write,
    Flush,
    /// Recovery could not read the data that it needs.
    Recovery,
    /// The lane's folder holds segments of a newer format.
    NewerFormat,
    /// The lane has one copy, and has lost the file that [`crate::Log::lost_file`] names.
    LostFile,
    /// Another log in the same data directory has failed.
    Directory,
}

#[derive(Debug)]
pub enum LogEvent {
    /// Recovery is done. The log serves reads, and takes appends if the report says `writable`.
    Recovered(RecoveryReport),
    /// Recovery has found a file lost. `Recovered` or `Failed` follows.
    FileLost(LostFile),
    /// An entry for the shard. Sent in the order of LSNs, before `Recovered`.
    Replayed(Replayed),
    /// A dormant log is open again: the position and epoch given to [`crate::Log::resume`] are
    /// durable.
    Resumed,
    /// All entries up to and including this LSN are durable on this broker. On a lane with one replica they are also
    /// committed.
    Durable {
        through: Lsn,
        write_ordered_at: Monotonic,
        write_done_at: Monotonic,
        flush_done_at: Monotonic,
    },
    /// An append that was refused as `Busy` or `Full` may be tried again.
    Room,
    /// The log takes no more writes for the life of the process. Reads continue if recovery was done.
    Failed(LogFailure),
    ReadDone {
        read: ReadId,
        answer: Read,
        pieces: Vec<Piece>,
    },
    LookupDone {
        read: ReadId,
        answer: Lookup,
    },
    /// `from` is the requested LSN.
    LaneReadDone {
        read: ReadId,
        from: Lsn,
        answer: LaneRead,
        pieces: Vec<Piece>,
    },
    /// This durable entry has become unreadable. `sequence` is the segment that holds it.
    Damaged {
        lsn: Lsn,
        sequence: u64,
    },
    /// The repair needs this entry from another replica. Answered by [`crate::Log::fill_missing`]
    /// or [`crate::Log::mark_lost`].
    EntryMissing {
        lsn: Lsn,
    },
    /// The repair of a segment is done: `filled` entries came from other replicas, and `marked_lost` entries are lost
    /// on all of them. With `needs_reopen`, a dormant log must be opened again to read them.
    Repaired {
        sequence: u64,
        filled: u64,
        marked_lost: u64,
        needs_reopen: bool,
    },
    /// The repair has given up. The entries that are unreadable from this LSN on stay as they are.
    Unrepairable {
        lsn: Lsn,
        sequence: u64,
    },
    /// This load has brought batches, or has ended. Its readers ask again.
    Loaded(LoadId),
    /// A read that was refused as `Busy` may be tried again.
    ReadRoom,
    /// Log starts of partitions have moved. The shard reads the bounds again.
    LogStartMoved,
    /// A new segment is in use. A shard whose entries are replayed writes its checkpoint soon.
    Rolled {
        first_lsn: Lsn,
    },
    Stopped,
}
