//! Executes the orders of [`corelog_base::io::bucket`] on a real store: S3 and its kin, Google's, Azure's, or a directory.
//!
//! A [`Worker`] has one thread with a tokio runtime, which no shard ever waits for. It knows nothing of the objects'
//! contents: those belong to the crate `history`.
//!
//! Credentials, endpoints and encryption come only from the environment of the process. A URL is stored in the metadata
//! and shown to operators, so it has none of these, and `failure.rs` keeps them out of errors (I22).
//!
//! This crate has the broker's only HTTP client, so it also offers [`download()`] for the keys of an identity provider.

#![forbid(unsafe_code)]

mod directory;
mod download;
mod failure;
mod location;
mod store;
mod worker;

pub use download::download;
pub use location::{Location, LocationError};
pub use worker::Worker;
