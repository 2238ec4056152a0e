//! The sources of a scenario: a file, the shipped ones, and options.

mod options;
mod read;
pub mod shipped;

pub use options::LoadOptions;
pub use read::read;
