//! The inputs and outputs of a step: events, effects, messages between shards, and the context that all handlers get.

pub mod admission;
pub mod config;
pub mod context;
pub mod counters;
pub mod effect;
pub mod event;
pub mod lane_index;
pub mod lifecycle;
pub mod log_config;
pub mod message;
pub mod timers;
