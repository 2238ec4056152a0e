//! The inputs and outputs of a step: events, effects, messages between shards, and the context that all handlers get.

#![forbid(unsafe_code)]

mod account_report;
pub mod admission;
pub mod config;
pub mod context;
pub mod counters;
pub mod delays;
mod disk_quota;
pub mod effect;
pub mod event;
pub mod fitness;
mod lane_index;
mod ledgers;
pub mod lifecycle;
pub mod loan;
pub mod log_config;
pub mod message;
pub mod offload;
pub mod pause;
pub mod timers;
pub mod turns;
pub mod work;

pub use config::ShardConfig;
pub use context::Cx;
pub use lane_index::LaneIndex;
