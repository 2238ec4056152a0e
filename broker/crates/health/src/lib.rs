//! Evaluates the cluster's health. Log lines, probes, metrics, the command line and the console all show this one
//! result.
//!
//! ```text
//! shards ── Observation ──▶ Reporter ── BrokerReport ──▶ Evaluator ──▶ problems
//!                                            ▼              ▲
//!                                      to and from all other brokers
//! ```
//! Every broker evaluates independently, once a second, so health needs neither a controller nor a quorum. Only the
//! disk space quotas depend on the result. This crate is pure; `driver/src/process/monitor.rs` runs it on a thread that
//! is separate from the shards.
//!
//! The checks are in `cluster_rules` (brokers, quorums, replicas, clocks), `broker_rules` (disks, data, clients),
//! `degraded_rules` (slow and flapping brokers), `bucket_rules` and `share_rules` (accounts). [`Condition`] lists
//! the problems that they report, each with its meaning and its remedy.

#![forbid(unsafe_code)]

mod access_rules;
pub mod activity;
mod broker_rules;
pub mod bucket;
mod bucket_rules;
pub mod busy_lanes;
mod cluster_rules;
mod condition;
mod degraded_rules;
pub mod disk_quotas;
mod evaluation;
mod evaluator;
mod follower_lags;
mod healing_rules;
mod holds;
mod listener_rules;
pub mod observation;
mod pool_rules;
pub mod report;
mod reporter;
mod share_rules;
pub mod shares;
#[cfg(test)]
mod tests;
mod wording;

pub use condition::Condition;
pub use evaluator::{Change, Evaluator, KnownBroker};
pub use reporter::Reporter;
