//! Records on their way out, until each is delivered or has failed.
//!
//! `produce` batches and sends them, `outcomes` handles the answers, and `expiry` the deadlines.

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
pub(crate) mod sequencer;
pub(crate) mod split;
