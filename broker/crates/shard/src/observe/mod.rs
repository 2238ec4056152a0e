//! Records what the operator wants to know. No decision of the shard depends on it.

pub mod health;
pub mod recorder;
