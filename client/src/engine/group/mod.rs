//! Members of consumer groups. A member is a consumer whose partitions a coordinator assigns.
//!
//! `member` has the state and the application's side, `session` the heartbeats, `commits` the offsets, `unfinished` their limit, `positions` where reading
//! starts and continues, `claims` the offsets that transactions commit, and `missing_topics` the topics that do not exist. Requests travel as
//! admin requests about a partition of the internal topic, so they find the coordinator as any request finds a leader.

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

/// A partition, by the name of its topic and its number there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Number of the partition, from 0.
    pub partition: u32,
}

/// A change of a member's partitions. Partitions that it does not name are read without a pause.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Rebalance {
    /// The member has gained these partitions. None of their records has been returned yet.
    Assigned(Vec<TopicPartition>),
    /// These partitions are about to go to other members. Commits that begin now still complete first.
    Revoked(Vec<TopicPartition>),
    /// The member was removed from the group, and joins again. It can no longer commit these partitions.
    Lost(Vec<TopicPartition>),
}

/// An error of a member. The member stays usable, and keeps trying to reach its group. Only a refusal with
/// `FencedInstance` is final: every later call returns it too.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupError {
    /// Name of the group.
    pub group: Arc<str>,
    /// The partition that could not be read. If its data or position is at fault, it stops until it is sought.
    /// A position that is out of range continues as [`ConsumerConfig::out_of_range`](crate::ConsumerConfig::out_of_range) says.
    pub partition: Option<TopicPartition>,
    /// The cause.
    pub error: Error,
}

/// Result of [`Member::next_record`] and [`Member::next_batch`].
#[derive(Clone, Debug)]
pub enum GroupEvent<D> {
    /// A [`ConsumedRecord`] or a [`FetchedBatch`].
    Data(D),
    /// The member's partitions change.
    Rebalance(Rebalance),
    /// A request or a partition has failed.
    Error(GroupError),
}

pub(super) type Members = BTreeMap<ConsumerId, MemberState>;

impl<D> GroupEvent<D> {
    /// Converts the data, if this is data.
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

impl std::error::Error for GroupError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.error)
    }
}
