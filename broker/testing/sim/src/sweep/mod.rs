//! Exhaustive testing of crashes and bit flips. The simulator tries these at random on a whole broker, while this
//! module tries all of them on the log alone.
//!
//! - [`crash`]: records a run of a log step by step ([`life`], [`workloads`]), and cuts the power after each step, with
//!   every combination of changes that the disk might keep. Each image is recovered ([`survey`]) and compared with what
//!   had been promised by then ([`expected`]). The recoveries are crashed as well.
//! - [`flips`]: flips each bit of a data directory, one at a time.
//! - [`images`]: decodes arbitrary bytes with valid checksums as each part of a segment.
//!
//! [`long`] has the long versions of the crash and flip sweeps. [`cow`] is the disk that makes millions of recoveries
//! cheap, and [`rig`] drives a log on it.

pub mod cow;
pub mod crash;
pub mod expected;
pub mod flips;
pub mod images;
pub mod life;
pub mod long;
pub mod rig;
pub mod survey;
pub mod workloads;

use crate::threads::caught;

/// The result of a check. The error is a human-readable message.
pub type Checked<T> = Result<T, String>;

/// Runs a check, treating a panic as a violation (I15). Errors are prefixed with `place`.
pub fn guarded<T>(place: &dyn Fn() -> String, check: impl FnOnce() -> Checked<T>) -> Checked<T> {
    match caught(check) {
        Ok(outcome) => outcome.map_err(|error| format!("{}: {error}", place())),
        Err(text) => Err(format!("{}: I15: {text}", place())),
    }
}
