//! The log of one lane on one broker. Many partitions share a lane, so that one write and one fsync make all their
//! records durable.
//!
//! ```text
//! append ─► open write group ─► write ─► fsync ─► durable ─► committed ─► served to consumers
//!                                                       (replicated lane: by a quorum)
//! ```
//! The open write group accumulates entries that will be written together. Small entries become durable earlier, in a redo
//! journal that the shard's lanes share, and are *stored* once their write group is durable in its segment too.
//! An entry is committed once a quorum has fsynced it, which in a replicated lane may happen before it is durable here.
//!
//! On disk the log is a series of segment files. Writes go to the last one, the active segment. All older segments are
//! sealed. The cleaner drops or rewrites them when their entries are dead.
//!
//! The log never opens a file, sends a message or reads a clock. It returns disk requests, and their completions are
//! passed to [`Log::on_disk`]. The shard learns everything else from [`LogEvent`].
//!
//! Invariants:
//! - An fsync covers only the writes whose completion was reported before the fsync was issued.
//! - Durable blocks of a segment are never overwritten, except by `repair` and by a journal replay, which
//!   restore missing entries.
//! - Record contents are never mistaken for an entry or a write group, regardless of any damage around them.
//! - Startup never continues an old segment. It always begins a new one.
//!
//! [`Log`] only connects its parts. A folder imports only from the folders below it in this table, and its `mod.rs`
//! gives an overview. The concepts in `step`, `state` and `store` are used everywhere.
//!
//! | folder | subject |
//! | --- | --- |
//! | `wiring` | the methods of [`Log`]: passes calls and completions on to the other folders |
//! | `housekeeping` | lane checkpoints, which carry the leader's decisions to all replicas |
//! | `tier` | uploads to the bucket, eviction from the disks, and restores |
//! | `clean` | frees the space of dead entries |
//! | `compact` | finds superseded records |
//! | `retention` | finds expired records |
//! | `repair` | finds corrupt entries, and replaces them with another replica's |
//! | `redo` | the journal that makes small appends to all lanes of a shard durable together, and its replay |
//! | `recover` | restores the state from the files |
//! | `disk_copy` | copies the log to another disk |
//! | `read` | reads from memory, the disk and the bucket |
//! | `write` | appends, write groups and fsyncs |
//! | `store` | segment files, their index, and the manifest |
//! | `state` | partitions, epochs, producers and transactions |
//! | `step` | settings, events, and disk requests in flight |
//! | `format` | the bytes on disk, as `FORMAT.md` describes them |

#![forbid(unsafe_code)]

mod clean;
mod compact;
mod disk_copy;
pub mod format;
mod housekeeping;
mod read;
mod recover;
mod redo;
mod repair;
mod retention;
mod state;
mod step;
mod store;
#[cfg(test)]
mod tests;
mod tier;
mod wiring;
mod write;

use clean::Cleaner;
pub use clean::erase::ErasureState;
use compact::Compactor;
use corelog_base::io::random::Random;
use corelog_protocol::secret::Secret;
pub use disk_copy::CopyState;
use disk_copy::DiskCopy;
pub use format::transactions::{Handover, LaneTransaction, TransactionEntry, TransactionNumber};
use housekeeping::CheckpointSchedule;
use read::{BucketReads, Reads};
pub use read::{ColdFetch, ColdPartition, ReadFailure, TimestampFilter};
use recover::Recovery;
pub use recover::scan::{Item, ScannedWriteGroup, SegmentScanner};
pub use redo::{
    JournalConfig, JournalCounters, RedoJournal, ReplayConfig, ReplayError, ReplayReport, replay,
};
use repair::damage::Damage;
use retention::Retainer;
use retention::bucket::BucketExpiry;
use state::partitions::Partitions;
pub use state::producers::{DedupResult, KnownBatch, PRODUCER_RETRY_MS, ProducerCounts, Producers};
use state::replica::ReplicaState;
pub use state::snapshot::LaneSnapshot;
use state::starts::PendingStarts;
use state::tail::Tail;
pub use state::transactions::{AtomicRetry, Transactions};
pub use step::{
    AppendError, Appended, Body, BucketAccess, BucketConfig, ColdSource, Compaction, CopyError,
    Disk, DiskJob, FlushMethod, Io, LaneRead, LoadId, Located, LogConfig, LogCounters, LogEvent,
    LogFailure, LogSettings, LogSpace, Lookup, LossKind, LostFile, NO_PARTITION, NewEntry, OpIds,
    PartitionBounds, PartitionBytes, ProducerInfo, Read, ReadId, RecoveryReport, RepairRequest,
    Replayed, Requester, Retention, Thinning, Tiering, WriteTimes,
};
use step::{Common, Lifecycle, Ticks};
use store::manifest::ManifestFile;
use store::segments::Segments;
pub use tier::{
    CutProgress, FreedEarly, LaneRestore, RecordCounts, RestoreTarget, RestoredFile, TierStatus,
    UploadFailure, load_record_counts,
};
use tier::{Uploader, UsageCount};
pub use wiring::Logs;
use write::last_segment::LastSegment;
use write::refused::RefusedAppends;
use write::writer::Writer;

/// The log of one lane on one broker. See the module documentation for an overview.
pub struct Log {
    common: Common,
    lifecycle: Lifecycle,
    ticks: Ticks,

    // The state of the lane.
    tail: Tail,
    partitions: Partitions,
    producers: Producers,
    replica: ReplicaState,
    starts: PendingStarts,

    // Files, writes and reads.
    segments: Segments,
    manifest: ManifestFile,
    writer: Writer,
    refused: RefusedAppends,
    last_segment: LastSegment,
    reads: Reads,
    bucket_reads: BucketReads,

    // Background work.
    /// The recovery in progress, or the one that has failed.
    recovery: Option<Box<Recovery>>,
    /// The most recently started copy to another disk.
    copy: Option<Box<DiskCopy>>,
    damage: Damage,
    retention: Retainer,
    bucket_expiry: BucketExpiry,
    compactor: Compactor,
    cleaner: Cleaner,
    uploader: Uploader,
    bucket_usage: UsageCount,
    checkpoint_schedule: CheckpointSchedule,
}

impl Log {
    /// Creates a log. `secret` is the source of the segment nonces, and outside of tests must come from the operating
    /// system.
    pub fn new(config: LogConfig, random: Random, secret: Secret) -> Self {
        config.check();
        let producers = Producers::new(config.producers_max, config.producer_idle_ms_max);
        Self {
            common: Common::new(config, random, secret),
            lifecycle: Lifecycle::default(),
            ticks: Ticks::default(),
            last_segment: LastSegment::NotWanted,
            tail: Tail::default(),
            writer: Writer::new(),
            segments: Segments::new(),
            refused: RefusedAppends::default(),
            partitions: Partitions::default(),
            producers,
            replica: ReplicaState::default(),
            starts: PendingStarts::default(),
            reads: Reads::default(),
            bucket_reads: BucketReads::default(),
            damage: Damage::default(),
            retention: Retainer::default(),
            compactor: Compactor::default(),
            cleaner: Cleaner::default(),
            bucket_expiry: BucketExpiry::default(),
            uploader: Uploader::default(),
            bucket_usage: UsageCount::default(),
            checkpoint_schedule: CheckpointSchedule::default(),
            manifest: ManifestFile::new(),
            copy: None,

            recovery: None,
        }
    }
}
