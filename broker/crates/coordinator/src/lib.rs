//! State machines whose state is a fold over the records of one partition: consumer groups, work queues and
//! transactional ids.
//!
//! Each state machine takes requests and the current time as input, and writes its changes to a [`journal`]. This crate
//! knows nothing about logs or connections: the shard replays the partition, appends the journal, and holds replies
//! back until their records are committed.

#![forbid(unsafe_code)]

pub mod group;
pub mod journal;
pub mod queue;
pub mod transaction;
