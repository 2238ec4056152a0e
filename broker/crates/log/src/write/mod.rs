//! Appends entries, and makes them durable.
//!
//! ```text
//! append, follower ─► commit ─► writer ─► flush ─► cache
//! ```
//! | word | meaning |
//! | --- | --- |
//! | commit | Entries that are written together, behind one header. The *open* commit still takes entries, and is *begun* once it has one. |
//! | linger | An open commit waits for more entries, since no client waits for its flush. |
//! | offer | The entries of the open commit that followers may get before it is written. |
//! | attest | A commit's header records the durable end. Recovery then takes damage below it for corruption, and not for a torn write. |
//! | padding commit | A commit that is written only to attest earlier ones. |
//! | local entry | An entry about this replica's own files. It takes no LSN, and followers do not copy it. |
//!
//! [`writer::Writer`] owns the commits, and [`Appender`] puts entries into them. Its methods are in
//! four files:
//!
//! - `append.rs` adds a new entry, and `follower.rs` copies one of the leader's.
//! - `room.rs` finds the place for either, or refuses it.
//! - `roll.rs` changes to the next segment when the active one is full.

pub mod append;
pub mod cache;
pub mod commit;
pub mod flush;
mod follower;
pub mod last_segment;
pub mod refused;
mod roll;
mod room;
pub mod writer;
pub mod zero_fill;

use refused::RefusedAppends;
use writer::Writer;

use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{Common, Ticks};
use crate::store::manifest::ManifestFile;
use crate::store::segments::Segments;

/// Borrows the parts of the log that an append may change. It does not check whether the log takes
/// appends.
pub struct Appender<'a> {
    pub common: &'a mut Common,

    // The place of the entry.
    pub writer: &'a mut Writer,
    pub segments: &'a mut Segments,
    pub refused: &'a mut RefusedAppends,

    // The state that follows from it.
    pub tail: &'a mut Tail,
    pub partitions: &'a mut Partitions,
    pub producers: &'a mut Producers,
    pub replica: &'a mut ReplicaState,

    // These two only learn of a roll.
    pub manifest: &'a mut ManifestFile,
    pub ticks: &'a mut Ticks,
}
