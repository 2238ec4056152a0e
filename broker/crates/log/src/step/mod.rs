//! The types that every other folder uses. Nothing here knows what the log has stored.
//!
//! | word | meaning |
//! | --- | --- |
//! | step | One call of the log by its shard. It never blocks, and gets time and memory through [`Io`]. |
//! | order | A request to the disk. Its completion arrives in a later step, and its [`Purpose`] says for which part. |
//! | event | A message from the log to its shard: [`LogEvent`]. |
//! | slot, piece | A buffer from the shard's pool, with a count of references; and a range of bytes in it. |
//! | commit, segment | Entries that are written together, and one file of the log. |
//! | reserve | Free disk space that new records must leave, so that the log can still free space. |
//! | cleaner, scrub | Background work that removes dead entries, and that verifies checksums. |
//! | bucket | The object store with a copy of the lane. `tier/mod.rs` defines its words. |
//! | tick | A look for background work, normally once a second. Also the unit of most delays. |

mod common;
mod config;
mod counters;
mod event;
mod io;
mod lifecycle;
mod nonces;
mod pace;
mod producer_info;
mod requester;
mod settings;
mod ticks;

pub use common::{Common, Purpose};
pub use config::{BucketAccess, Compaction, LogConfig, RepairOrder, Retention, Thinning, Tiering};
pub use counters::LogCounters;
pub use event::{
    AppendError, Appended, Body, ColdSource, CopyError, LaneRead, LoadId, Located, LogEvent,
    LogFailure, LogSpace, Lookup, LossKind, LostFile, NO_PARTITION, NewEntry, PartitionBounds,
    PartitionBytes, Read, ReadId, RecoveryReport, Replayed,
};
pub use io::{Io, OpIds};
pub use lifecycle::{Lifecycle, Phase};
pub use nonces::SegmentNonces;
pub use pace::{Pace, Priority};
pub use producer_info::ProducerInfo;
pub use requester::Requester;
pub use settings::{FlushMethod, LogSettings};
pub use ticks::Ticks;
