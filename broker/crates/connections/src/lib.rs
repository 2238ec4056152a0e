//! Connections, and the frames on them: to clients, and to other brokers.
//!
//! ```text
//! bytes ─ receive ─ frame ─ native::decode ─▶ Input ─▶ (dispatch, handler) ─▶ reply ─ native::encode ─ session ─ bytes
//! ```
//! No other crate sees a session. Only this crate and `control-plane` refer to frame kinds.
//!
//! An owner keeps its state in private fields, while a handler is stateless and borrows the owners that it modifies.
//! The shard holds the owners in three groups: [`Intake`] for the inbound path, [`Connections`] for the outbound path,
//! and [`Links`] for other brokers.
//!
//! | file | owner | handler | subject |
//! | --- | --- | --- | --- |
//! | `session/` | `Sessions` | | the state, the buffers and the socket of each connection |
//! | `turns`, `timeouts` | | | when a connection may handle its bytes, and when it is too slow |
//! | `intake` | | | ticks, reviews and closes, which concern several owners |
//! | `accept`, `connection_slots`, `strangers` | `ConnectionSlots` | `Acceptor` | each account's share of the connections |
//! | `receive`, `memory` | `Claims` | `Receiver` | splits bytes into frames, and pauses requests that lack memory |
//! | `native/` | | `Decoder` | frames to requests, and replies to frames |
//! | `hello` | | `Greeter` | the first request of a native client |
//! | `login/` | `Logins` | `LoginHandler` | logins in both protocols, and their revocation |
//! | `kafka/` | `Exchanges` | `KafkaReader`, `ExchangeRunner`, `KafkaResponder` | Kafka's requests |
//! | `pacing` | `Pacing` | `Pacer` | spreads long work for Kafka's clients over turns |
//! | `quotas/` | `Quotas` | `Metering` | limits on the load of each user and client id |
//! | `rights` | `Denials` | | the permission check for each request |
//! | `loans` | | | the payer of a request's memory |
//! | `connections` | | | open requests, and [`Connections::reply`], the single exit point for every result |
//! | `change_log` | `ChangeLog` | | a log line for each administrative change |
//! | `audit`, `client_list` | | | sessions, as the audit log and the operator see them |
//! | `links/` | `Links` | `Handshakes`, `LinkSender` | connections to other brokers |
//! | `route/` | `Forwards`, `FanOuts`, `Relays` | | requests whose subject belongs to other shards |

#![forbid(unsafe_code)]

mod accept;
mod audit;
mod change_log;
mod client_list;
mod connection_slots;
mod connections;
mod hello;
mod intake;
mod kafka;
mod links;
mod listeners;
pub mod loans;
mod login;
mod memory;
mod native;
mod pacing;
mod quotas;
mod receive;
pub mod rights;
pub mod route;
mod session;
mod strangers;
mod timeouts;
mod turns;

pub use client_list::list_clients;
pub use connections::{Connections, PartResult};
pub use intake::{Closed, Intake};
pub use kafka::reader::KafkaBatch;
pub use links::{Handshakes, LinkInput, LinkSender, Links, PeerMessage, PeerShard};
pub use native::decode::Input;
pub use quotas::{ReaderId, Throttled};
pub use receive::{Flow, Frame, NextFrame, Receiver, Unparsed};
pub use session::Wait;
