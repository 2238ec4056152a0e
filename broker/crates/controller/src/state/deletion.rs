//! Deletes, undeletes and purges topics.
//!
//! ```text
//! live ── delete ──▶ deleted ── purge ──▶ purged
//!   ▲                   │
//!   └──── undelete ─────┘
//! ```
//! Live and deleted topics share the limits on topics, partitions and configs, because those limits bound the sizes of
//! snapshots and lane checkpoints. A command is checked only against the live topics. If the deleted topics no longer
//! fit afterwards, the same command purges some of them, so a deleted topic never causes a refusal.

use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{PartitionId, TopicId};

use super::shares::Item;
use super::{Outcome, Resource, State, creators, insert_merged};
use crate::command::Command;
use crate::deleted::{DeletedTopic, DeletedTopics, Purge, PurgeReason};
use crate::topic::{Topic, is_internal_name};

/// A purge for a limit frees this fraction of the limit as well, so that the search for topics to purge does not run
/// for every new topic.
const HEADROOM_DIVISOR: usize = 256;

impl State {
    /// The topics that are in their grace period.
    pub fn deleted_topics(&self) -> &DeletedTopics {
        &self.deleted
    }

    /// The topics whose data the lanes keep, ordered by id: the live ones and those in their grace period.
    pub fn stored_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.stored_topics_from(TopicId(0))
    }

    pub fn stored_topics_from(&self, first: TopicId) -> impl Iterator<Item = &Arc<Topic>> {
        let mut live = self.topics.range(first..).map(|(_, topic)| topic).peekable();
        let mut deleted = self.deleted.starting_at(first).map(|deleted| &deleted.topic).peekable();
        std::iter::from_fn(move || match live.peek() {
            Some(next) => deleted.next_if(|topic| topic.id < next.id).or_else(|| live.next()),
            None => deleted.next(),
        })
    }

    /// The topic with this id, if it is live or in its grace period.
    pub fn stored_topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.get(&id).or_else(|| Some(&self.deleted.get(id)?.topic))
    }

    /// Like [`Self::topic_of`], but also finds a topic in its grace period.
    pub fn stored_topic_of(&self, partition: PartitionId) -> Option<&Arc<Topic>> {
        let (_, id) = self.topic_by_range.range(..=partition).next_back()?;
        self.stored_topic(*id).filter(|topic| topic.assignment(partition).is_some())
    }

    /// True if the partition's topic has been deleted, whether or not it has been purged.
    pub fn is_deleted(&self, partition: PartitionId) -> bool {
        let topic = self.stored_topic_of(partition.without_queue_state());
        topic
            .map_or_else(|| self.is_purged(partition), |topic| self.deleted.get(topic.id).is_some())
    }

    /// True if the partition belonged to a purged topic, or was the state partition for one of that topic's partitions.
    /// Only then may its data be removed.
    pub fn is_purged(&self, partition: PartitionId) -> bool {
        let partition = partition.without_queue_state();
        let after = self.purged.partition_point(|range| range.first <= partition);
        let range = after.checked_sub(1).and_then(|at| self.purged.get(at));
        range.is_some_and(|range| range.index_of(partition).is_some())
    }

    /// Whether this id belonged to a topic that has been purged.
    pub fn is_topic_purged(&self, id: TopicId) -> bool {
        id.0 < self.next_topic && self.stored_topic(id).is_none()
    }

    /// A counter that grows with each deletion. An undelete uses up a topic id, so it does not lower the counter.
    pub fn deletion_count(&self) -> usize {
        // Id 0 is never assigned.
        (self.next_topic as usize).saturating_sub(1 + self.topics.size())
    }

    /// A counter that grows with each deletion, undelete and purge.
    pub fn deletion_version(&self) -> usize {
        // A deletion adds 2 - 1. An undelete or a purge of a deleted topic adds 1, and a purge of a live one 2.
        2 * self.deletion_count() - self.deleted.count()
    }

    /// The [`Topic::generation`] that the latest undelete assigned, or 0 if there has been none.
    pub fn last_undelete(&self) -> u32 {
        self.last_undelete
    }

    /// Builds the command that purges these topics. It spares a topic that is undeleted and deleted again before the
    /// command is applied.
    pub(crate) fn topics_purge(&self, topics: Vec<TopicId>, reason: PurgeReason) -> Command {
        Command::TopicsPurge { topics, reason, version_max: self.version }
    }

    pub(super) fn delete(&mut self, id: TopicId, deleted_at: Wall, grace_ms: u64) -> Outcome {
        let holder = self.holder_of(id).cloned().unwrap_or_default();
        let creator = self.access.creator_of(id).cloned();
        let topic = match self.remove_live(id) {
            Ok(topic) => topic,
            Err(refused) => return refused,
        };

        let version = self.version;
        let expires_at = Wall(deleted_at.0.saturating_add_unsigned(grace_ms));
        self.deleted.insert(DeletedTopic {
            topic,
            version,
            deleted_at,
            expires_at,
            holder,
            creator,
        });
        Outcome::Done(id)
    }

    pub(super) fn delete_and_purge(&mut self, name: &str) -> Outcome {
        let Some(id) = self.topic_by_name.get(name).copied() else { return Outcome::UnknownTopic };
        match self.remove_live(id) {
            Ok(topic) => self.release_partitions(&topic),
            Err(refused) => return refused,
        }
        Outcome::Done(id)
    }

    /// Hides a topic from clients, frees its name, and stops charging for it.
    fn remove_live(&mut self, id: TopicId) -> Result<Arc<Topic>, Outcome> {
        let topic = Arc::clone(self.topics.get(&id).ok_or(Outcome::UnknownTopic)?);
        // Protection is checked only when the command is applied, because it may have been enabled since the command
        // was proposed.
        if topic.is_protected() {
            return Err(Outcome::Protected);
        }
        self.hide(&topic);
        Ok(topic)
    }

    fn hide(&mut self, topic: &Topic) {
        let id = topic.id;
        self.cancel_moves_of(topic);
        self.topic_by_name.remove_mut(&topic.name);
        self.topics.remove_mut(&id);
        self.access.forget_topic(id);
        self.recount(Item::Topic(id));
        self.config_bytes -= topic.config_bytes();
        for assignment in &topic.assignments {
            self.partition_counts[assignment.lane.0 as usize - 1] -= 1;
        }
    }

    /// For a restore of one topic: makes the topic with this id live under this name, and purges any other live topic of
    /// that name. Without an id, chooses the live topic of that name, or else the one deleted last. Returns false if there
    /// is no such topic.
    pub fn make_live(&mut self, name: &str, id: Option<TopicId>) -> bool {
        let live = self.topic_by_name.get(name).and_then(|id| self.topics.get(id)).cloned();
        let of_name = self.deleted.iter().filter(|deleted| *deleted.topic.name == *name);
        let deleted_last = of_name.max_by_key(|deleted| deleted.version).map(|it| it.topic.id);
        let Some(id) = id.or(live.as_ref().map(|topic| topic.id)).or(deleted_last) else {
            return false;
        };
        if live.as_ref().is_some_and(|topic| topic.id == id) {
            return true;
        }

        let topic = if let Some(renamed) = self.topics.get(&id).cloned() {
            self.hide(&renamed);
            renamed
        } else if let Some(deleted) = self.deleted.remove(id) {
            Arc::clone(&deleted.topic)
        } else {
            return false;
        };
        if let Some(other) = live {
            self.hide(&other);
            self.release_partitions(&other);
        }

        // Without an owner, the topic cannot exceed a quota.
        self.deleted.insert(DeletedTopic {
            topic,
            version: self.version,
            deleted_at: Wall(0),
            expires_at: Wall(0),
            holder: Account::Unknown,
            creator: None,
        });
        self.undelete(id, name) == Outcome::Done(id)
    }

    pub(super) fn undelete(&mut self, id: TopicId, name: &str) -> Outcome {
        // Work on a copy, because a rejected command must change nothing.
        let mut next = self.clone();
        let Some(deleted) = next.deleted.remove(id) else { return Outcome::UnknownTopic };
        let is_renamed = *deleted.topic.name != *name;
        if self.topic_by_name.contains_key(name) {
            return Outcome::TopicExists;
        }
        if is_renamed && is_internal_name(name) {
            return Outcome::Invalid;
        }
        if self.next_topic == u32::MAX {
            return Outcome::LimitReached;
        }

        let mut topic = Topic::clone(&deleted.topic);
        topic.name = name.into();
        topic.renames = topic.renames.wrapping_add(u8::from(is_renamed));
        topic.generation = self.next_topic;
        next.last_undelete = topic.generation;
        next.next_topic += 1;

        // The topic counted toward the limits while it was deleted, so it fits.
        next.config_bytes += topic.config_bytes();
        for assignment in &topic.assignments {
            next.partition_counts[assignment.lane.0 as usize - 1] += 1;
        }
        next.topic_by_name.insert_mut(topic.name.clone(), id);
        next.topics.insert_mut(id, Arc::new(topic));

        if let Some(creator) = &deleted.creator {
            if !self.has_quota_for(creator, deleted.topic.assignments.len()) {
                return creators::OVER_QUOTA;
            }
            match self.access.with_creator(creator, id) {
                Ok(access) => next.access = access,
                Err(error) => return Outcome::AccessRefused(error),
            }
        }
        if deleted.holder != Account::Unknown {
            next.add_holder(Item::Topic(id), &deleted.holder);
            if next.shares_of(&deleted.holder).iter().any(|share| share.held > share.ceiling) {
                return Outcome::ShareUsedUp;
            }
        }

        // Sessions cache their permissions by partition id, but ACL rules apply to names.
        if is_renamed {
            next.access.invalidate_decisions();
        }
        *self = next;
        Outcome::Done(id)
    }

    /// Purges those of the topics that were deleted in `version_max` or earlier.
    pub(super) fn purge(
        &mut self,
        topics: &[TopicId],
        reason: PurgeReason,
        version_max: u64,
        purges: &mut Vec<Purge>,
    ) -> Outcome {
        let mut outcome = Outcome::UnknownTopic;
        for &id in topics {
            let is_due = self.deleted.get(id).is_some_and(|deleted| deleted.version <= version_max);
            if is_due && let Some(deleted) = self.deleted.remove(id) {
                self.release_partitions(&deleted.topic);
                purges.push(Purge { deleted, reason });
                outcome = Outcome::Applied;
            }
        }
        outcome
    }

    /// Purges deleted topics until they fit into the limits together with the live ones.
    pub(super) fn purge_to_fit(&mut self, purges: &mut Vec<Purge>) {
        for resource in Resource::ALL {
            let limit = resource.limit();
            if self.deleted.total(resource) == 0 || self.stored_amount(resource) <= limit {
                continue;
            }

            let needed = self.stored_amount(resource) - limit + limit / HEADROOM_DIVISOR;
            let amount_of = |deleted: &DeletedTopic| deleted.amount(resource) as u64;
            let topics = self.deleted.choose_for_purge(needed as u64, amount_of);
            self.purge(&topics, PurgeReason::MetadataLimit, self.version, purges);
        }
    }

    /// How much of a resource the live and the deleted topics use together.
    pub(crate) fn stored_amount(&self, resource: Resource) -> usize {
        self.live_amount(resource) + self.deleted.total(resource)
    }

    /// Allows the lanes to remove a topic's data.
    fn release_partitions(&mut self, topic: &Topic) {
        for &range in &topic.ranges {
            self.topic_by_range.remove_mut(&range.first);
            insert_merged(&mut self.purged, range);
        }
    }
}

#[cfg(test)]
mod tests;
