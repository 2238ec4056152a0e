//! The inputs and outputs of an engine step: settings, time, events, effects, admin requests and counters.

pub(crate) mod admin;
pub mod config;
pub(crate) mod counters;
pub(crate) mod credentials;
pub mod event;
pub(crate) mod ids;
pub(crate) mod latencies;
pub(crate) mod metrics;
pub(crate) mod objective_report;
pub mod time;
