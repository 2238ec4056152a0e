//! The partition quota. All of a topic's partitions count against the topic's creator, even if another principal added
//! them.

use corelog_protocol::access::{Principal, QuotaKind};
use corelog_protocol::ids::{LaneId, TopicId};

use super::{Outcome, State};
use crate::access::AccessError;
use crate::config::TopicConfigs;

/// The outcome of a command that would give a principal more partitions than its quota allows.
pub(super) const OVER_QUOTA: Outcome = Outcome::AccessRefused(AccessError::PartitionQuota);

impl State {
    /// Creates a topic, and records its creator.
    pub(super) fn create_as(
        &mut self,
        creator: &Principal,
        name: &str,
        configs: &TopicConfigs,
        lanes: &[LaneId],
    ) -> Outcome {
        let mut next = self.clone();
        let topic = match next.create(name, configs, lanes) {
            Outcome::Done(topic) => topic,
            refused => return refused,
        };
        if !self.has_quota_for(creator, lanes.len()) {
            return OVER_QUOTA;
        }
        match self.access.with_creator(creator, topic) {
            Ok(access) => *self = Self { access, ..next },
            Err(error) => return Outcome::AccessRefused(error),
        }
        Outcome::Done(topic)
    }

    /// Whether the topic creator's quota allows more partitions.
    pub(super) fn may_grow(&self, topic: TopicId, added: usize) -> bool {
        let creator = || self.access.creator_of(topic);
        added == 0 || creator().is_none_or(|creator| self.has_quota_for(creator, added))
    }

    pub(super) fn has_quota_for(&self, creator: &Principal, added: usize) -> bool {
        let Some(limit) = self.access.limit(creator, QuotaKind::Partitions) else { return true };
        let topics = self.access.topics_created_by(creator).iter();
        let counts = topics.filter_map(|id| Some(self.topics.get(id)?.assignments.len()));
        (counts.sum::<usize>() + added) as u64 <= limit
    }
}
