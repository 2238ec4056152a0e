//! Consumer group members. A member is a consumer whose partitions are assigned by a coordinator.
//!
//! `member` has the state and the application-facing API, `session` the heartbeats, and `commits` the offset commits.
//! `unfinished` limits how far offsets may be committed, and `positions` decides where reading starts and resumes.
//! `claims` handles the offsets that transactions commit, and `missing_topics` the topics that do not exist.
//!
//! Requests are sent as admin requests for a partition of the internal topic, so they find the coordinator the same way
//! that any request finds a leader.

mod claims;
mod commits;
mod config;
mod member;
mod missing_topics;
mod positions;
mod session;
mod unfinished;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(crate) use claims::{Claim, ClaimEnd};
pub use config::{Commits, GroupConfig};
pub use member::Member;
pub(super) use member::MemberState;
pub use unfinished::Hold;

use super::{ConsumedRecord, ConsumerId, FetchedBatch};
use crate::Error;

/// A partition, identified by topic name and partition number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Zero-based partition number.
    pub partition: u32,
}

/// A change to a member's partitions. Partitions that the change does not list are read without interruption.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Rebalance {
    /// The member has gained these partitions. None of their records has been returned yet.
    Assigned(Vec<TopicPartition>),
    /// These partitions are about to go to other members. A commit that begins now still completes before the
    /// partitions move.
    Revoked(Vec<TopicPartition>),
    /// The member was removed from the group, and is rejoining. The member can no longer commit offsets for these
    /// partitions.
    Lost(Vec<TopicPartition>),
}

/// A member error. The member stays usable, and keeps trying to reach its group. Only a refusal with `FencedInstance`
/// is fatal, and every later call returns that error too.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub struct GroupError {
    /// Name of the group.
    pub group: Arc<str>,
    /// The partition that could not be read. If its data or position is at fault, reading the partition stops until the
    /// next seek. An out-of-range position is handled as
    /// [`ConsumerConfig::out_of_range`](crate::ConsumerConfig::out_of_range) specifies.
    pub partition: Option<TopicPartition>,
    /// The cause.
    #[source]
    pub error: Error,
}

/// Result of [`Member::next_record`] and [`Member::next_batch`].
#[derive(Clone, Debug)]
pub enum GroupEvent<D> {
    /// A [`ConsumedRecord`] or a [`FetchedBatch`].
    Data(D),
    /// The member's partitions are changing.
    Rebalance(Rebalance),
    /// A request or a partition has failed.
    Error(GroupError),
}

pub(super) type Members = BTreeMap<ConsumerId, MemberState>;

impl<D> GroupEvent<D> {
    /// Converts the data, if this event carries data.
    pub fn map<E>(self, convert: impl FnOnce(D) -> E) -> GroupEvent<E> {
        match self {
            Self::Data(data) => GroupEvent::Data(convert(data)),
            Self::Rebalance(change) => GroupEvent::Rebalance(change),
            Self::Error(error) => GroupEvent::Error(error),
        }
    }
}

impl fmt::Display for GroupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {}", self.group)?;
        if let Some(TopicPartition { topic, partition }) = &self.partition {
            write!(f, ", {topic} partition {partition}")?;
        }
        write!(f, ": {}", self.error)
    }
}
