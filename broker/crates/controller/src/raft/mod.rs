//! One member of the metadata's Raft group, implemented as a plain state machine. The group agrees on the order of
//! metadata commands.
//!
//! ```text
//!   tick ──┐                                  ┌──► Append (records for lane 0)
//! message ─┤                                  ├──► Send (messages to members)
//! propose ─┼──►  RaftNode  ──►  poll()  ──────┼──► Committed, InstallSnapshot (for the state)
//! durable ─┘                                  └──► Status, Members, Dropped, SnapshotWanted
//! ```
//! The published `raft` crate implements the protocol. This module connects that crate to the disk, the network and the
//! clock. All interaction with those happens through plain values.
//!
//! Invariants:
//!
//! - Nothing here knows about logs, shards or the meaning of a command.
//! - A vote or an acknowledgment is sent only after all earlier records are durable.
//! - A command is reported as committed only when it is durable on this broker too.
//! - Two runs with the same inputs and random numbers are identical.
//!
//! Start at `RaftNode`. `record.rs` writes to disk and `replay.rs` reads it back. `message.rs` defines the messages
//! between brokers, and `guard.rs` rejects invalid ones.

mod convert;
mod entry;
mod guard;
mod members;
mod message;
mod node;
mod output;
mod record;
mod replay;
mod store;
#[cfg(test)]
mod tests;

pub use entry::{LogEntry, Payload, Snapshot};
pub use guard::Refused;
pub use members::{MEMBERS_MAX, MemberChange, Members, ReplicaId};
pub use message::{MESSAGE_FORMAT, PeerBody, PeerMessage, VoteKind};
pub use node::{ProposeError, RaftNode, RaftNodeConfig, ReadProgress, RecordNumber};
pub use output::{Output, Role, Status};
pub use record::{HardState, RECORD_FORMAT, Record};
pub use replay::{LogReplay, Recovered, ReplayError};
