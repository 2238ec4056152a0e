//! The types that every other folder uses: settings, events, counters, and disk orders in flight.

mod common;
mod config;
mod counters;
mod event;
mod io;
mod lifecycle;
mod pace;
mod settings;

pub use common::{Common, Purpose};
pub use config::{Compaction, LogConfig, Retention, Thinning};
pub use counters::LogCounters;
pub use event::{
    AppendError, Appended, Body, CopyError, LaneRead, Located, LogEvent, LogFailure, LogSpace,
    Lookup, LossKind, LostFile, NO_PARTITION, NewEntry, PartitionBounds, PartitionBytes, Read,
    ReadId, RecoveryReport, Replayed,
};
pub use io::{Io, OpIds};
pub use lifecycle::{Lifecycle, Phase};
pub use pace::{Pace, Priority};
pub use settings::{FlushMethod, LogSettings};
