//! Connections, and the frames on them: to clients, and to other brokers.
//!
//! ```text
//! bytes ─ receive ─ frame ─ native::decode ─▶ Input ─▶ (dispatch, handler) ─▶ reply ─ native::encode ─ session ─ bytes
//! ```
//! [`Connections`] owns all of it. No other folder sees a session. Only this folder and `cluster` name a kind of frame.
//!
//! | file | subject |
//! | --- | --- |
//! | `session/` | the state and the buffers of one connection |
//! | `connections` | opening, closing, timeouts |
//! | `receive` | cuts bytes into frames, and shares a step fairly between connections |
//! | `native` | the native protocol: frames to requests, and replies to frames |
//! | `kafka` | Kafka's protocol: the buffers and turns of its requests |
//! | `pacing` | spreads long work for Kafka's clients over turns, and shares the list of all topics |
//! | `large_holders` | closes the Kafka connections that hold too much memory |
//! | `hello` | the first request of a client |
//! | `login/` | logins of both protocols, and the end of sessions whose credential is gone |
//! | `replies` | the count of open requests, and [`Connections::reply`], the one way out for every result |
//! | `rights` | the check of each request, and the review of sessions when the rules change |
//! | `quotas/` | limits on the load of each principal |
//! | `change_log` | a log line for each administrative change |
//! | `audit` | the events of sessions for the audit log |
//! | `client_list` | the connections of clients, for the operator |
//! | `links/` | connections to other brokers |

mod audit;
mod change_log;
mod client_list;
mod connections;
mod hello;
mod kafka;
mod large_holders;
mod links;
mod login;
mod native;
mod pacing;
mod quotas;
mod receive;
mod replies;
mod rights;
mod session;
mod warnings;

pub(crate) use connections::{Closed, Connections};
pub(crate) use kafka::KafkaBatch;
pub(crate) use links::{LinkInput, PeerMessage, PeerShard};
pub(crate) use native::Input;
pub(crate) use receive::{Flow, Frame, NextFrame, Unparsed};
pub(crate) use replies::PartResult;
pub(crate) use session::Wait;
pub(crate) use warnings::Warning;
