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
//! | `memory` | pauses the connections whose next request has no room, and names the payer of a request |
//! | `places` | the share of each account in the number of connections |
//! | `hello` | the first request of a client |
//! | `login/` | logins of both protocols, and the end of sessions whose credential is gone |
//! | `replies` | the count of open requests, and [`Connections::reply`], the one way out for every result |
//! | `turns` | when a connection may handle its bytes |
//! | `rights` | the check of each request, and the review of sessions when the rules change |
//! | `quotas/` | limits on the load of each user and client id |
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
mod links;
mod listeners;
mod login;
mod memory;
mod native;
mod pacing;
mod places;
mod quotas;
mod receive;
mod replies;
mod rights;
mod session;
mod turns;
mod warnings;

pub(crate) use connections::{Closed, Connections};
pub(crate) use kafka::KafkaBatch;
pub(crate) use links::{LinkInput, PeerMessage, PeerShard};
pub(crate) use native::Input;
pub(crate) use receive::{Flow, Frame, NextFrame, Unparsed};
pub(crate) use replies::PartResult;
pub(crate) use session::Wait;
