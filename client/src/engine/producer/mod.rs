//! The produce path, which tracks each record until it is delivered or has failed.
//!
//! `produce` batches and sends records, `outcomes` handles the replies, `expiry` handles the deadlines, and
//! `resolution` finds out what became of records with an unknown outcome.

pub(crate) mod batch;
pub(crate) mod deadlines;
pub(crate) mod expiry;
pub(crate) mod flushes;
pub(crate) mod latency;
pub(crate) mod objective;
pub(crate) mod outcomes;
pub(crate) mod pending;
pub(crate) mod pool;
pub(crate) mod produce;
pub(crate) mod queue;
pub(crate) mod record_deadlines;
pub(crate) mod resolution;
pub(crate) mod sequencer;
pub(crate) mod split;
