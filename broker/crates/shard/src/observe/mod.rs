//! Records diagnostics for the operator. No decision in the shard depends on them.

pub mod health;
pub mod recorder;
