//! The inputs and outputs of a step: events, effects, messages between shards, and the context that all handlers get.

pub mod account_report;
pub mod admission;
pub mod config;
pub mod context;
pub mod counters;
pub mod delays;
mod disk_quota;
pub mod effect;
pub mod event;
pub mod fitness;
pub mod lane_index;
pub mod ledgers;
pub mod lifecycle;
pub mod loan;
pub mod log_config;
pub mod message;
pub mod offload;
pub mod pause;
pub mod timers;
pub mod turns;
pub mod work;
