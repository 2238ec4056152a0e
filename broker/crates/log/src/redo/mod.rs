//! The redo journal: makes small appends to all of a shard's lanes durable with a single write.
//!
//! ```text
//! journal     │ A1 B1 │ A2 │ A3 B2 C1 │      three writes, each with one fsync
//! segment A   │ header A1 A2 A3 │            one write group, written back later
//! ```
//! A lane's write group stays open for up to a second. Meanwhile its new entries go to the journal as fragments, and are
//! acknowledged when the journal write is durable. The journal only makes a prefix of the write group durable early:
//! the group is later written to its segment like any other, and writing it is always allowed. Large batches, a roll, a
//! stop, and a full or absent journal therefore all take the ordinary write path. After a crash, [`replay`] copies the
//! fragments into the segments before any log is recovered.
//!
//! There is one journal for each shard and data directory. `journal` writes it, `ring` decides where, and `wipe`
//! overwrites old records. `wiring/redo.rs` connects it with the logs. `FORMAT.md` has the layout and the rules, and
//! `broker/docs/rationale.md` explains the design.

mod journal;
mod patch;
mod replay;
mod ring;
mod wipe;

pub use journal::{Completion, JournalConfig, JournalCounters, RedoJournal};
pub use replay::{ReplayConfig, ReplayError, ReplayReport, replay};
