//! Kafka's protocol, translated into the [requests](corelog_api::Request) that native clients also make.
//!
//! This crate owns Kafka's wire format, versions and error codes. It stores nothing, knows nothing about connections
//! and does no I/O. `connections/src/kafka/` feeds it a connection's bytes and passes the resulting requests to
//! `dispatch`.
//!
//! | module | subject |
//! | --- | --- |
//! | [`codec`] | integers, strings, arrays and tagged fields, decoded in bounded memory |
//! | [`message`] | the request and the response of each API, in all versions |
//! | `produce` | Produce: read as a stream, pipelined, and answered in order |
//! | `exchange` | any other request: an `async fn` that the shard polls within its step |
//! | `translate` | those functions, and the table of the APIs that the broker advertises |
//! | `fetch_session` | the partitions and positions that a consumer need not send again |
//! | `share_session` | what a connection remembers between a share group member's fetches |
//! | `client` | client library detection, for responses that only some libraries handle |
//! | `access` | what the client of an exchange may do |
//! | [`ids`] | Kafka's names for the cluster, topics and partitions |

#![forbid(unsafe_code)]

mod access;
mod client;
pub mod codec;
mod error;
mod exchange;
mod fetch_session;
pub mod ids;
pub mod message;
mod produce;
mod settings;
mod share_session;
mod translate;

pub use client::ClientFamily;
pub use error::KafkaError;
use exchange::Broker;
pub use exchange::{Exchange, Need, Progress, Surroundings};
pub use fetch_session::FetchSession;
pub use produce::{BatchToAppend, Finished, ProduceStep, Produces};
pub use settings::{GroupTimes, Identity, Settings};
pub use share_session::ShareSession;
pub use translate::{TopicList, Translation, translations};
