//! Appends entries, and makes them durable.

pub mod append;
pub mod cache;
pub mod commit;
pub mod flush;
pub mod last_segment;
pub mod refused;
pub mod writer;
pub mod zero_fill;
