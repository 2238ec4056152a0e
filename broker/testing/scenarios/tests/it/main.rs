//! Tests that run in the simulator, and tests of the source text. They need no socket, and no file besides the sources.

mod bit_flips;
mod cluster_simulator;
mod corpora;
mod crash_sweep;
mod groups_and_queues;
mod planted_log_bugs;
mod purity;
mod shard;
mod simulator;
mod structure;
