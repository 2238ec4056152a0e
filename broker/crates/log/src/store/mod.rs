//! The files of the log. This folder creates, names and indexes them. `write` fills them, and
//! `clean` removes them.
//!
//! ```text
//! a segment's life   prepared ─ active ─ sealed ─ sealed, with a footer ─ removed, or spare
//! its file           │ header, twice │ commit │ commit │ … │ unused │ footer │
//! ```
//! | word | meaning |
//! | --- | --- |
//! | sequence | The number of a segment, which is also its file name. |
//! | nonce | A random number in a segment's header and commits. It exposes the old commits of a reused file. |
//! | roll | The change from the active segment to the prepared one. |
//! | spare | The file of a removed segment, kept for reuse. |
//! | part | The batches of one partition in one segment. |
//! | point | An item of a segment's index: some neighboring batches of a partition, with their offset, time and position. |
//! | footer | The index on disk: a summary (the *image*), a *page* of points for each partition, and a *trailer* that locates them. |
//! | manifest | A small file that lists the segments, so that a start notices lost ones. |
//! | reserve | Free disk space that new records must leave. A *regular* segment takes none of it. |
//!
//! Read `segments` first.

pub mod active_index;
pub mod footer;
pub mod manifest;
pub mod part_reader;
pub mod prepare;
pub mod reserve;
pub mod segment;
pub mod segments;
pub mod sizes;
