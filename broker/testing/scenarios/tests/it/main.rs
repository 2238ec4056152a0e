//! Tests that run in the simulator, and tests of the source text. They need no socket, and no file besides the sources.

mod corpora;
mod purity;
mod seeds;
mod shard;
mod structure;
