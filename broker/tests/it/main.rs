//! Tests with real brokers: processes, sockets and files.

mod applications;
mod backends;
mod bad_input;
mod bucket;
mod client_features;
mod cluster;
mod corelogd;
mod end_to_end;
mod groups;
mod kafka_batches;
mod kafka_nodes;
mod listeners;
mod lost_files;
mod nearest;
mod pools;
mod recover;
mod redo_journal;
mod releases;
mod replicated;
mod security;
mod space;
mod support;
