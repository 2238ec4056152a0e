//! Replicated lanes on this shard.
//!
//! Each replicated lane has a `ReplicaContext` alongside its log. The context contains the
//! [`Replica`](corelog_replica::Replica) that makes the decisions, the vote file, and the work that is waiting for the
//! log. The steps of a single lane are methods of `Lane` in the files of this folder. These methods may send messages,
//! but know nothing else about the shard:
//!
//! | file | steps |
//! | --- | --- |
//! | `vote_file`, `lost_vote` | keep the durable promise of a replica, or replace a lost one |
//! | `member` | create the replica, and give it inputs |
//! | `sending` | send entries and snapshots to followers |
//! | `incoming` | append the entries of a leader |
//! | `repair` | exchange unreadable entries with other replicas |
//! | `accepted_loss` | skip the offsets of entries that an operator has given up |
//! | `reopen` | truncate a log, or recover it a second time |
//!
//! `state/replication.rs` connects them with the rest of the shard. A single-replica lane has no `ReplicaContext`, and
//! bypasses all of this.

mod accepted_loss;
mod context;
mod incoming;
mod lost_vote;
mod member;
mod reopen;
mod repair;
mod sending;
mod vote_file;

pub(super) use context::ReplicaContext;
pub use context::{Reopen, StoredVote, view_of};
pub use incoming::{AppendOutcome, ReceivedEntries};
pub use member::{EpochStart, lane_of_vote};
pub(super) use sending::SendBuffers;
pub use sending::{LeaderState, send_heartbeats};
pub use vote_file::VoteEvent;
pub(crate) use vote_file::vote_folder;
