//! Scenarios of the engine with scripted brokers: one in `peer.rs`, three in `three_brokers.rs`.

mod alter_topic;
mod backlog;
mod bad_broker;
mod compacted;
mod compressing;
mod conditional;
mod consuming;
mod deadlines;
mod failover;
mod follower_fetch;
mod hostile;
mod idempotence;
mod login;
mod many_topics;
mod members;
pub mod peer;
mod prepare;
mod producing;
mod read_committed;
mod resolution;
mod sharing;
mod silence;
mod stale_metadata;
mod stale_replies;
mod three_brokers;
mod watching;
mod workers;
