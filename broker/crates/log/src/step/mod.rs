//! The types that all other modules of the log use. Nothing here knows what the log has stored.
//!
//! The shard calls the log in steps, which never block and get time and memory through [`Io`]. A disk request completes
//! in a later step, where its [`Purpose`] identifies the part of the log that issued it. The log reports to its shard
//! with [`LogEvent`].
//!
//! Data is passed in slots, which are reference-counted buffers from the shard's pool, and in pieces, which are byte
//! ranges within a slot. The log checks for background work on each tick, normally once a second, and most delays are
//! measured in ticks.

mod common;
mod config;
mod counters;
mod disk_job;
mod event;
mod io;
mod lifecycle;
mod nonces;
mod pace;
mod producer_info;
mod requester;
mod settings;
mod startup;
mod ticks;

pub use common::{Common, Purpose};
pub use config::{
    BucketAccess, Compaction, LogConfig, RepairRequest, Retention, Thinning, Tiering,
};
pub use counters::LogCounters;
pub use disk_job::{Disk, DiskJob, LogJob};
pub use event::{
    AppendError, Appended, Body, ColdSource, CopyError, LaneRead, LoadId, Located, LogEvent,
    LogFailure, LogSpace, Lookup, LossKind, LostFile, NO_PARTITION, NewEntry, PartitionBounds,
    PartitionBytes, Read, ReadId, RecoveryReport, Replayed, WriteTimes,
};
pub use io::{Io, OpIds};
pub use lifecycle::{Lifecycle, Phase};
pub use nonces::SegmentNonces;
pub use pace::{Pace, Priority};
pub use producer_info::ProducerInfo;
pub use requester::Requester;
pub use settings::{BucketConfig, FlushMethod, LogSettings};
pub use startup::{DOWNTIME_MS_MAX, Startup};
pub use ticks::Ticks;
