//! Tests that run in the simulator, and tests of the source code. They need no sockets, and no files other than the
//! sources.

mod corpora;
mod printed_commands;
mod purity;
mod redo_journal;
mod seeds;
mod shard;
mod structure;
