//! The log's files. This module creates, names and indexes them; `write` fills them, and `clean` removes them.
//!
//! ```text
//! a segment's life   prepared ─ active ─ sealed ─ sealed, with a footer ─ removed, or spare
//! its file           │ header, twice │ write group │ write group │ … │ unused │ footer │
//! ```
//! A segment's sequence number is also its file name. The file of a removed segment may be kept as a spare and reused,
//! so the header and all write groups carry a random nonce. Write groups left over from the file's previous use have a
//! different nonce, which identifies them as stale.
//!
//! The index is divided into parts, each covering one partition's batches in one segment. An index entry covers a run
//! of adjacent batches, and records their offset, time and position.
//!
//! Read `segments` first.

pub mod active_index;
pub mod attachment;
pub mod footer;
pub mod manifest;
pub mod part_reader;
pub mod prepare;
pub mod reserve;
pub mod segment;
pub mod segments;
pub mod sizes;
