//! Searches over many seeds, crash points and bit flips. They also check that every planted bug is caught.
//!
//! They take several minutes of CPU time, so `cargo test` leaves them to `.ci/run`:
//!
//! ```sh
//! cargo test -p corelog-scenarios --test searches
//! ```

mod bit_flips;
mod cluster_simulator;
mod crash_sweep;
mod groups_and_queues;
mod planted_log_bugs;
mod simulator;
