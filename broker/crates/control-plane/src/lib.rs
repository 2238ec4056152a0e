//! The controller: this broker's role in managing the cluster metadata, like a KRaft controller. It runs on shard 0.
//!
//! ```text
//! change → queue → proposed → committed: applied → view to all shards → applied there: client answered
//!     └──► another broker is the controller leader: forwarded to it ─────────┘
//! ```
//! - `state` has the controller itself, and `requests` the pending changes.
//! - `registration` covers how brokers join. `first_start` decides between a new cluster and an existing one, and
//!   `rejoin` brings back a broker that has lost its metadata.
//! - `rollout` waits until all brokers have applied a change to users or ACL rules.
//! - `healing` runs the healer, and `bucket` takes restore points.
//! - [`degraded`] compares this broker's clock, bucket access and delays with the other brokers'.
//! - `handler` connects the controller to clients and to lane 0's log, which stores the Raft group's records. `peers`
//!   connects it to other brokers.
//! - `steps` has what the controller does at startup, on each tick and at shutdown. `shard/src/state/controller.rs`
//!   calls these steps, and passes new views to the shards.
//!
//! `corelog_controller` decides what the cluster needs.
//!
//! A standalone broker is a Raft group of one: a command is committed once it is durable locally, and startup needs no
//! election.

#![forbid(unsafe_code)]

mod bucket;
pub mod degraded;
mod first_start;
mod handler;
mod healing;
mod lane_growth;
pub mod moves;
mod peers;
mod purges;
mod raft_group;
mod records;
mod registration;
mod rejoin;
mod requests;
mod rollout;
mod state;
mod status;
mod steps;
pub mod topic_info;
mod view_check;

pub use bucket::awaits_own_bucket;
use corelog_api::Refusal;
use corelog_controller::membership::member_id;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::BrokerId;
use corelog_step::{Cx, LaneIndex};
pub use handler::{ControllerHandler, NotProposed, Progress};
pub use peers::Received;
pub use registration::own_record;
pub use requests::refusal_of_outcome;
pub use state::{Controller, Proposer};
pub use view_check::ViewTicket;

/// Index of lane 0, which stores the metadata, among the lanes of shard 0.
const LANE: LaneIndex = LaneIndex(0);

const LINK_LOST: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "lost the connection to the controller leader; the outcome is unknown",
);
const NO_LEADER: Refusal =
    Refusal::retry_soon(ErrorCode::NotLeader, "no controller leader is known yet; try again");

/// True if a broker was removed and its vote is no longer needed. This broker does not connect to such a broker.
pub fn is_gone(cx: &Cx<'_>, controller: Option<&Controller>, broker: BrokerId) -> bool {
    let may_vote = |controller: &Controller| {
        controller.members().is_none_or(|members| members.all().contains(&member_id(broker)))
    };
    cx.view.state().is_removed(broker) && !controller.is_some_and(may_vote)
}

/// Whether this broker was removed and its vote is no longer needed.
pub fn has_left(cx: &Cx<'_>, controller: Option<&Controller>) -> bool {
    cx.view.is_self_removed()
        && controller.is_none_or(|controller| controller.metadata.is_removed())
}
