//! Formats of everything that Corelog sends and stores: preamble, frames, control messages, batches and entries.
//!
//! Corelog is a message broker. Applications use its client, the `corelog` crate. This crate is for programs that speak
//! the protocol themselves, or read a broker's files.
//!
//! - A connection starts with a [`preamble`], which selects the shard. Frames follow.
//! - A [`frame`] is a fixed header, a small control part and a raw payload. On the hot path, the control parts are the
//!   fixed-layout structs in [`produce`]. The handshake between brokers uses those in [`peer`]. All other control parts
//!   are the tables in [`message`].
//! - The producer builds a [`batch`] of records once. The batch is stored and fetched unchanged. An [`entry`] header
//!   precedes the batch, and holds the batch's position in the log. Batches use Kafka's format, and Kafka's codecs for
//!   [`compression`].
//! - A login uses a [`sasl`] mechanism, usually [`scram`].
//!
//! The broker and the client also share the [`access`] control types, the [`plan`]s for moving replicas, the [`time`]
//! types, retry [`backoff`], [`histogram`] buckets, and the [`random`] number generator.
//!
//! Invariant: this crate does no I/O, reads no clock, and never allocates based on a length that it received, except
//! within the limits of [`compression`]. Every decoder accepts arbitrary bytes and returns a typed error. The file
//! `WIRE.md` in this package defines the exact bytes.
//!
//! # Example
//!
//! Builds a batch as a producer does, and reads it as a consumer does:
//!
//! ```
//! use corelog_protocol::batch::{BatchBuilder, BatchView, NewRecord};
//!
//! let mut builder = BatchBuilder::new(64 * 1024, 100);
//! builder.push(&NewRecord { value: Some(b"3 apples"), ..NewRecord::default() })?;
//!
//! let batch = BatchView::parse(builder.finish())?;
//! for record in batch.records() {
//!     assert_eq!(record?.value, Some(&b"3 apples"[..]));
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![deny(unsafe_code)]
#![warn(missing_docs)]

pub mod access;
pub mod backoff;
pub mod batch;
pub mod checksum;
pub mod compression;
pub mod disk_balance;
pub mod durability;
pub mod entry;
pub mod error_code;
pub mod frame;
mod generated;
pub mod histogram;
pub mod ids;
pub mod jumps;
mod layout;
pub mod lost;
pub mod malformed;
pub mod message;
pub mod peer;
pub mod plan;
pub mod pool;
pub mod preamble;
pub mod produce;
pub mod random;
pub mod sasl;
pub mod scram;
pub mod secret;
pub mod shell;
pub mod text_file;
pub mod time;
mod wire_enum;

pub use durability::Durability;
pub use error_code::ErrorCode;
pub use malformed::MalformedError;
