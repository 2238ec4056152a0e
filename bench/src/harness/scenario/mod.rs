//! The sources of a scenario: a file, an OpenMessaging workload, the shipped scenarios, and command-line options.

mod open_messaging;
mod options;
mod read;
#[cfg(test)]
mod reference;
pub mod shipped;

pub use options::{LoadOptions, at_rate, parse_pair};
pub use read::{load_files, read};
