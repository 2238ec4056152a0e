//! Lane replication: one replica's decisions, as a pure state machine. A replica promises epochs, responds to fences,
//! leads or follows, and knows which entries are committed.
//!
//! Invariants: nothing here knows about disks, sockets or shards, and if a message promises some state, that state is
//! durable before the message is emitted.
//!
//! Read `message.rs` first, then [`Replica`] in `member.rs`, then `leader.rs`. The protocol and its rules are in
//! `model/README.md`. `shard/src/state/replication.rs` executes the replica's actions.

#![forbid(unsafe_code)]

mod action;
mod append_pause;
mod catch_up;
mod confirmation;
mod disk_stall;
mod epoch_list;
mod follower;
mod follower_progress;
mod leader;
mod load;
mod log_match;
mod member;
mod message;
mod position;
mod progress;
mod report;
mod usage;
mod vote;

#[cfg(test)]
mod tests;

pub use action::Action;
pub use confirmation::ConfirmationTicket;
pub use disk_stall::IdleTicks;
pub use epoch_list::{common_end, epoch_at};
pub use follower::Follower;
pub use follower_progress::{ExpectedRead, Progress};
pub use leader::Leader;
pub use load::{LaneLoad, Meter, Rates, Traffic};
pub use member::{LaneView, Replica, Transfer};
pub use message::{Append, LaneMessage};
pub use position::{FenceAnswer, Loss};
pub use progress::{FollowerProgress, LaneProgress};
pub use report::LaneReport;
pub use usage::{DeletedUsage, DiskUsage, ErasureProgress, ReplicaUsage};
pub use vote::{VOTE_BYTES, Vote, VoteRecord};
