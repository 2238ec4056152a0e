//! Time as the driver passes it to the engine, which never reads a clock.

pub use corelog_protocol::time::{Monotonic, Now, Wall};

pub(crate) const MILLIS: u64 = 1_000_000;
