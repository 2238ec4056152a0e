//! The types that a log and its shard exchange: entries to append, read results, and events.

use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_protocol::entry::EntryError;
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

use super::producer_info::ProducerInfo;

/// The body of an entry to append. The body's first 4 bytes are the CRC32C of the rest, regardless of the entry's kind.
#[derive(Clone, Copy, Debug)]
pub enum Body<'a> {
    /// The body is in a pool slot. It is copied straight from the slot into the open write group.
    Piece(Piece),
    /// A batch in a pool slot. When the batch is copied into the write group, its records get the append time as their
    /// timestamp.
    Stamped(Piece),
    Bytes(&'a [u8]),
}

impl Body<'_> {
    #[inline]
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Piece(piece) | Self::Stamped(piece) => piece.len as usize,
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

/// An entry that the shard appends.
#[derive(Clone, Copy, Debug)]
pub struct NewEntry<'a> {
    /// Wire number of an `EntryKind` that the shard may write. Epoch starts, log starts and padding are reserved for
    /// the log.
    pub kind: u8,
    /// The entry's partition, or [`NO_PARTITION`] if the entry belongs to no partition.
    pub partition: PartitionId,
    /// The partition's index in the log's list, from an earlier append. This is only a hint that saves a search, so any
    /// value is allowed.
    pub partition_at: u32,
    /// Number of offsets that the entry uses: the record count for a batch, 0 for all other kinds.
    pub record_count: u32,
    pub body: Body<'a>,
    /// Whether the caller has already verified the body's CRC in this step. If not, `append` verifies the CRC after
    /// copying the body, while the copy is still in the CPU cache.
    pub crc_checked: bool,
    /// Producer id, epoch and sequence of a batch. The caller must already have called
    /// [`crate::Producers::deduplicate`].
    pub producer: Option<ProducerInfo>,
    /// Whether a client is waiting for the entry to become durable. A write group with no awaited entry is held back
    /// for a while, so that it can accumulate more entries.
    pub awaited: bool,
}

/// The partition id of entries that belong to no partition.
pub const NO_PARTITION: PartitionId = PartitionId(0);

/// Where an entry was appended. The entry exists only in memory until [`LogEvent::Durable`] covers its LSN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    pub lsn: Lsn,
    /// The partition's index in the log's list. Pass it in the next [`NewEntry`] for the same partition.
    pub partition_at: u32,
    pub base_offset: Offset,
    pub epoch: Epoch,
    /// The entry's append time, in ms since the Unix epoch.
    pub append_time: i64,
}

/// Why an append was rejected. Nothing was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendError {
    /// Too many write groups are in flight, or the next segment is not ready. [`LogEvent::Room`] signals when to retry.
    Busy,
    /// The disk is full. The log keeps trying to free space, and sends [`LogEvent::Room`] when it succeeds.
    Full,
    /// A write or fsync has failed. The log accepts no more entries for the life of the process.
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

/// Why a follower's log accepted none of the leader's entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyError {
    /// The log is not accepting entries. The possible reasons are the same as for a rejected append.
    Refused(AppendError),
    /// This replica is itself a leader.
    Leading,
    /// The first entry is damaged or incomplete.
    Entry(EntryError),
    /// The entry belongs to the given lane instead of this one.
    Lane(LaneId),
    /// The entry's LSN is not the next one in this log.
    Lsn { expected: Lsn, found: Lsn },
    /// The entry's epoch is lower than the last entry's, or higher than the accepted epoch.
    Epoch { last: Epoch, accepted: Epoch, found: Epoch },
    /// The entry's first offset is not its partition's next offset.
    Offset { partition: PartitionId, expected: Offset, found: Offset },
}

/// Identifies a read that is waiting for the disk. A log never reuses an id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

/// Where a batch that is not in the tail cache must be loaded from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ColdSource {
    Disk,
    Bucket,
}

/// Identifies a load. A load brings batches into memory, after which its readers retry their reads. A log never reuses
/// an id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LoadId {
    pub source: ColdSource,
    pub(crate) number: u64,
}

/// The result of reading one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Read {
    /// The pieces hold whole entries. The first entry contains the requested offset or, if compaction removed that
    /// offset, the next remaining one. The caller owns a reference to each piece's slot.
    Ready {
        bytes: u32,
    },
    /// The read is waiting for the disk. Its result arrives in a [`LogEvent::ReadDone`].
    Waiting(ReadId),
    /// The batches are being loaded from the bucket. The reader retries after [`LogEvent::Loaded`].
    Loading(LoadId),
    /// There is no committed record at this offset yet.
    AtEnd,
    OutOfRange {
        log_start: Offset,
        high_watermark: Offset,
    },
    /// The offsets from `from` up to but excluding `to` are unreadable on this replica. The reader may continue at
    /// `to`.
    Corrupt {
        from: Offset,
        to: Offset,
    },
    /// No replica can read these offsets, so they are permanently lost.
    MarkedLost {
        from: Offset,
        to: Offset,
    },
    /// Too many reads are waiting for the disk. [`LogEvent::ReadRoom`] signals when to retry.
    Busy,
    UnknownPartition,
    /// The read from the disk or the bucket failed, which does not imply that the data is damaged. Also returned if the
    /// log was never recovered or is closing.
    Failed,
}

/// The result of reading all of the lane's entries in LSN order, for a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LaneRead {
    /// The pieces hold whole, consecutive entries from the requested LSN up to `end`, possibly with local entries
    /// between them. The caller owns a reference to each piece's slot.
    Ready { end: Lsn, bytes: u32 },
    /// The read is waiting for the disk. Its result arrives in a [`LogEvent::LaneReadDone`].
    Waiting(ReadId),
    /// No write group contains this entry yet.
    AtEnd,
    /// Too many reads are already waiting for the disk. Retry after `LogEvent::ReadRoom`.
    Busy,
    /// Retention has dropped this entry. `first` is the oldest remaining one.
    Gone { first: Lsn },
    /// This entry is corrupt, and from now on [`crate::Log::readable_end`] stops before it. If `is_device_error` is
    /// set, the device returned no bytes, so the entry itself may be intact.
    Unreadable { lsn: Lsn, is_device_error: bool },
    /// The log was never recovered, or is closing.
    Failed,
}

/// The result of [`crate::Log::offset_at_time`] and [`crate::Log::skip_by_timestamp`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// The record that was found, or `None` if there is no such record yet.
    Found(Option<Located>),
    /// The lookup is waiting for the disk. Its result arrives in a [`LogEvent::LookupDone`].
    Waiting(ReadId),
    Busy,
    UnknownPartition,
    Failed,
}

/// The record found by a time lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Located {
    pub offset: Offset,
    /// The record's append time in ms since the Unix epoch, corrected for later clock jumps. `None` if the entry is
    /// unreadable or was not read.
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
    pub high_watermark: Offset,
}

/// Stored bytes of a partition's batches on this replica. The values are estimates if a segment has only partly
/// expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionBytes {
    pub live: u64,
    /// Bytes that are expired or superseded, but still on the disk.
    pub dead: u64,
}

/// The disk space of a log, in bytes. `live`, `dead` and `reserved` add up to the size of its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogSpace {
    /// Batches that consumers can read.
    pub live: u64,
    /// Batches that are expired, deleted or superseded, padding, and the log's own entries.
    pub dead: u64,
    /// Space that is allocated for future entries.
    pub reserved: u64,
    /// Total size of the files that are waiting for the cleaner.
    pub cleanable: u64,
}

/// An entry that recovery passes to the shard to interpret.
#[derive(Debug)]
pub struct Replayed {
    pub lsn: Lsn,
    pub epoch: Epoch,
    pub kind: u8,
    pub partition: PartitionId,
    /// The body, with a verified CRC. The receiver owns a reference to its slot.
    pub body: Piece,
}

/// Result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub segments: u64,
    /// Segments that had no usable footer, and therefore had to be scanned in full.
    pub segments_scanned: u64,
    pub bytes_read: u64,
    /// LSN of the next entry after startup.
    pub next_lsn: Lsn,
    /// Epoch of the next entry that this replica appends.
    pub epoch: Epoch,
    /// Number of write groups that were dropped because they were beyond the durable end.
    pub commits_truncated: u64,
    /// Number of unreadable entries below the durable end.
    pub entries_corrupt: u64,
    /// Whether the log is running without some files that it has lost. This covers a loss found at this startup and, in
    /// a single-replica lane, also one found at an earlier startup.
    pub has_lost_files: bool,
    /// False if the disk is full: the log serves reads, and appends wait for space.
    pub writable: bool,
    /// Replicated lanes only: highest epoch that this log has accepted.
    pub accepted: Epoch,
    /// Replicated lanes only: whether the log resumed at the position given to [`crate::Log::start_at`]. If false, the
    /// log is dormant. That happens if no position was given, if the log is not readable up to the position, or if the
    /// log has already accepted a later epoch.
    pub resumed: bool,
}

/// A segment that the log used to have and has lost.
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
    /// The file is too short to contain some entries that were durable.
    Outdated,
    /// This file or a later one predates a rewrite by the cleaner, so it may contain records that were deleted.
    Uncleaned,
    /// The redo journal that the log was using is missing or incomplete. It held the entries after the last segment's.
    Journal,
}

impl LossKind {
    /// Describes the loss as the rest of a sentence that begins with the file's name.
    pub const fn predicate(self) -> &'static str {
        match self {
            Self::Missing => "is missing",
            Self::Headless => "is empty, or has lost its header",
            Self::Foreign => "belongs to another broker or lane",
            Self::Outdated => "is an old copy, or is truncated",
            Self::Uncleaned => "or a later segment is a copy from before its last cleaning",
            Self::Journal => "lacks a complete redo journal with the latest records of the lane",
        }
    }
}

/// Why a log has stopped accepting writes for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFailure {
    Write,
    Flush,
    /// Recovery could not read the data that it needs.
    Recovery,
    /// The lane's folder holds segments of a newer format.
    NewerFormat,
    /// A single-replica lane has lost the file that [`crate::Log::lost_file`] returns.
    LostFile,
    /// Another log in the same data directory has failed.
    Directory,
}

/// The progress of the write that has made some entries durable: a write group, or a journal write.
#[derive(Clone, Copy, Debug)]
pub struct WriteTimes {
    pub submitted_at: Monotonic,
    pub written_at: Monotonic,
    /// When the fsync completed.
    pub durable_at: Monotonic,
}

#[derive(Debug)]
pub enum LogEvent {
    /// Recovery is done. The log serves reads, and accepts appends if the report says `writable`.
    Recovered(RecoveryReport),
    /// Recovery found that a file is lost. `Recovered` or `Failed` follows.
    FileLost(LostFile),
    /// An entry that recovery replays to the shard. These events are sent in LSN order, before `Recovered`.
    Replayed(Replayed),
    /// A dormant log is open again: the position and epoch given to [`crate::Log::resume`] are
    /// durable.
    Resumed,
    /// All entries up to and including this LSN are durable on this broker. In a single-replica lane they are also
    /// committed.
    Durable {
        through: Lsn,
        times: WriteTimes,
    },
    /// An append that was rejected with `Busy` or `Full` may be retried.
    Room,
    /// The log accepts no more writes for the life of the process. Reads continue if recovery had finished.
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
    /// A lane read that was waiting for the disk has finished. `from` is the requested LSN.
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
    /// The repair needs this entry from another replica. The shard responds with [`crate::Log::fill_missing`] or
    /// [`crate::Log::mark_lost`].
    EntryMissing {
        lsn: Lsn,
    },
    /// A segment repair has finished: `filled` entries came from other replicas, and `marked_lost` entries are lost on
    /// all replicas. If `needs_reopen` is set, a dormant log must be reopened before it can read the repaired entries.
    Repaired {
        sequence: u64,
        filled: u64,
        marked_lost: u64,
        needs_reopen: bool,
    },
    /// The repair was abandoned. Unreadable entries from this LSN on stay unreadable.
    Unrepairable {
        lsn: Lsn,
        sequence: u64,
    },
    /// This load has brought batches into memory, or has finished. Its readers should retry.
    Loaded(LoadId),
    /// A read that was rejected with `Busy` may be retried.
    ReadRoom,
    /// Some log start offsets have moved, so the shard rereads the partition bounds.
    LogStartMoved,
    /// More records of a partition with queues are past their retention; see [`crate::Log::aged_end`].
    JobsAged(PartitionId),
    /// A new segment is in use. A shard that rebuilds its state from replayed entries should write a checkpoint soon.
    Rolled {
        first_lsn: Lsn,
    },
    Stopped,
}
