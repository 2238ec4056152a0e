//! Tests that run in the simulator, and tests of the source code. They need no sockets, and no files other than the
//! sources.
//!
//! These tests have their own package, because unit tests of `shard` would see two incompatible copies of `Shard`, and
//! in `sim` they would be optimized, which only costs build time.

mod corpora;
mod printed_commands;
mod purity;
mod redo_journal;
mod seeds;
mod shard;
mod structure;
