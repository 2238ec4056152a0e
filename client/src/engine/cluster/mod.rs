//! The client's view of the cluster, and the means to reach it: brokers, topics, a connection to each shard, and admin
//! requests.
//!
//! `Context` owns all of these. The producer, consumers, members and workers borrow the context for each call.

pub(crate) mod addresses;
pub(crate) mod admin;
pub(crate) mod brokers;
pub(crate) mod connections;
pub(crate) mod context;
pub(crate) mod denial;
pub(crate) mod login;
pub(crate) mod redirects;
pub(crate) mod topics;
