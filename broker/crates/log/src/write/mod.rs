//! Appends entries, and makes them durable.
//!
//! ```text
//! append, follower ─► write_group ─► writer ─► flush ─► cache
//! ```
//! [`writer::Writer`] owns the write groups, and [`Appender`] puts entries into them. The appender's methods are in
//! four files:
//!
//! - `append.rs` adds a new entry, and `follower.rs` copies one from the leader.
//! - `room.rs` finds space for either kind, or rejects the entry.
//! - `roll.rs` rolls to the next segment when the active one is full.

pub mod append;
pub mod cache;
pub mod flush;
mod follower;
pub mod last_segment;
pub mod refused;
mod roll;
mod room;
pub mod write_group;
pub mod writer;

use refused::RefusedAppends;
use writer::Writer;

use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{Common, Ticks};
use crate::store::manifest::ManifestFile;
use crate::store::segments::Segments;

/// Borrows the parts of the log that an append may change. It does not check whether the log accepts appends.
pub struct Appender<'a> {
    pub common: &'a mut Common,

    // Where the entry is stored.
    pub writer: &'a mut Writer,
    pub segments: &'a mut Segments,
    pub refused: &'a mut RefusedAppends,

    // The state derived from the entry.
    pub tail: &'a mut Tail,
    pub partitions: &'a mut Partitions,
    pub producers: &'a mut Producers,
    pub replica: &'a mut ReplicaState,

    // `manifest` and `ticks` are needed only so that a roll can notify them.
    pub manifest: &'a mut ManifestFile,
    pub ticks: &'a mut Ticks,
}
