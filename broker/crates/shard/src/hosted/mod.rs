//! State machines that live on a partition: consumer groups, work queues and transactional ids.
//!
//! The state is a fold over the records of one partition, so it is replicated like any other data. A [`host::Host`] does
//! everything that such machines have in common:
//!
//! ```text
//! new leader ── replay ──▶ request changes the state ──▶ journal ── append ──▶ log
//!                                    │                                          │ commit
//!                                    └──▶ held reply ◀──────────────────────────┘ ──▶ client
//! ```
//!
//! | Word | Meaning |
//! | --- | --- |
//! | host | Runs one state machine on its partition, for one leadership. |
//! | journal | The records that the machine has applied, and that are not in the log yet. |
//! | held reply | A reply that waits until the journal is committed as far as it reached when the reply was made. |
//! | snapshot | Records that rebuild the whole state. Once they are committed, the log start moves up to them. |
//!
//! A new kind of state implements [`host::StateMachine`], and decides when its hosts are created and run. `groups` is the
//! shorter example.

mod appender;
pub mod groups;
mod held_replies;
mod host;
pub mod queues;
mod reader;
mod replay;
pub mod transactions;

use corelog_api::Caller;
use corelog_coordinator::group::ConnectionId;

use crate::Cx;

/// The client's connection behind a request, which another shard may have forwarded.
fn connection_of(cx: &Cx<'_>, caller: Caller) -> Option<ConnectionId> {
    match caller {
        Caller::Shard { shard, token } => Some(ConnectionId { shard, conn: token.conn }),
        _ => Some(ConnectionId { shard: cx.config.shard, conn: caller.conn()? }),
    }
}
