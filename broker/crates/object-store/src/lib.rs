//! Executes the requests defined in [`corelog_base::io::bucket`] against a real store: S3 and compatible services,
//! Google Cloud Storage, Azure, or a directory.
//!
//! A [`Worker`] runs a tokio runtime on one thread. Shards never wait for that thread. The worker knows nothing about
//! the objects' contents, which are defined by the `remote_log` crate.
//!
//! Credentials, endpoints and encryption settings come only from the process environment. The URL contains none of
//! these, because it is stored in the metadata and shown to operators. `failure.rs` keeps them out of errors too (I22).
//!
//! This crate has the broker's only HTTP client, so it also provides [`download()`] for fetching an identity provider's
//! keys.

#![forbid(unsafe_code)]

mod directory;
mod download;
mod failure;
mod location;
mod stalls;
mod store;
mod worker;

pub use download::download;
pub use location::{Location, LocationError};
pub use worker::Worker;
