//! State machines that live on a partition: consumer groups, work queues and transactional ids.
//!
//! The state is a fold over the records of one partition, so it is replicated like any other data. A `host::Host`
//! does everything that such machines have in common:
//!
//! ```text
//! new leader ── replay ──▶ request changes the state ──▶ journal ── append ──▶ log
//!                                    │                                          │ commit
//!                                    └──▶ held reply ◀──────────────────────────┘ ──▶ client
//! ```
//!
//! A host runs one state machine on its partition, for one leadership. The journal buffers the records that the machine
//! has applied but that are not in the log yet. Each reply notes the end of the journal at its creation, and is held
//! until the journal is committed up to that point. A snapshot is a set of records that rebuilds the whole state. Once
//! a snapshot is committed, the log start offset therefore advances to the start of that snapshot.
//!
//! A new kind of state implements `host::StateMachine`, and decides when its hosts are created and run. `groups` is
//! the shorter example.

#![forbid(unsafe_code)]

mod appender;
pub mod groups;
mod held_replies;
mod host;
pub mod queues;
pub mod reader;
mod replay;
pub mod transactions;

use corelog_api::Caller;
use corelog_coordinator::group::ConnectionId;
use corelog_step::Cx;

/// The client connection that a request came from, even if another shard forwarded the request.
fn connection_of(cx: &Cx<'_>, caller: Caller) -> Option<ConnectionId> {
    match caller {
        Caller::Shard { shard, token } => Some(ConnectionId { shard, conn: token.conn }),
        _ => Some(ConnectionId { shard: cx.config.shard, conn: caller.conn()? }),
    }
}

pub use host::Leadership;
