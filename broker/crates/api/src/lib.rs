//! The requests and replies of a broker, independent of the protocol on the wire.
//!
//! ```text
//! socket ─ decoder ─ Request ─▶ dispatch ─▶ handler ─▶ reply ─ Reply or Refusal ─ encoder ─ socket
//!                    Caller ──────────────────────────▶
//! ```
//! A [`Request`] says what to do, and a [`Caller`] says where the result goes. Each request gets exactly one result: a
//! [`Reply`] or a [`Refusal`]. The same types travel between the shards of a broker.
//!
//! This crate owns these types, and one declaration for each request in `declarations/`: its permissions, quota cost
//! and validation. It knows nothing about frames, protocol versions or shard state.

#![forbid(unsafe_code)]

mod access;
pub mod address;
pub mod audit;
mod caller;
mod change;
mod declarations;
pub mod kafka_group;
pub mod refusal;
mod relay;
mod reply;
mod reply_bytes;
mod request;
pub mod transaction;

pub use access::{
    Allowed, ClaimedAccount, Denial, Denied, DenyReason, FirstAccess, GrantPool, Grants, Rights,
    Subject,
};
pub use caller::{Caller, Callers, ClientCaller, Ticket, Token};
pub use change::{ChangeDescription, ChangeOutcome};
pub use declarations::{
    AdminRoute, Cost, Freshness, Invalid, Report, config_edits, invalid_config, new_topic_configs,
};
pub use refusal::Refusal;
pub use relay::{LeaderRequest, Relay};
pub use reply::{DirectoryReport, LiveView, Payload, ReplicaSize, Reply, Volume};
pub use reply_bytes::{group_reply_bytes, queue_reply_bytes};
pub use request::{
    AdminRequest, Batch, Dialect, FetchDialect, GroupAlter, ProduceRequest, Request, RequestClass,
    SpacePage, SubFetchKind, TopicEdit, TopicInLanes,
};
