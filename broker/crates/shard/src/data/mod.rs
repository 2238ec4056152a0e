//! Requests that operate on partition records: produce, fetch, watch, offsets and deletion.

pub mod acks;
pub mod assignment;
mod backlog_search;
pub mod cuts;
pub mod delete_records;
mod fence;
pub mod fetch;
mod forwarded;
pub mod kafka_readers;
pub mod offsets;
pub mod produce;
mod sequences;
mod timestamp_search;
pub mod transactions;
pub mod watch;
