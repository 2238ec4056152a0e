//! Offset commit, fetch and delete for Kafka clients. The last commit wins, even if its offset is lower (I11).
//!
//! | The client is | It may commit |
//! | --- | --- |
//! | not a member | any partition, while the group has no members |
//! | a classic member | any partition, in the current generation |
//! | a KIP-848 member in its current epoch | any partition |
//! | a KIP-848 member in its previous epoch | the partitions that it has owned since then |

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_api::kafka_group::classic::{MemberName, Membership};
use corelog_api::kafka_group::{
    CommitBounds, ConsumerReply, MemberClaim, OffsetChange, OffsetCommit, OffsetFetch, Unstarted,
};
use corelog_api::refusal::SUBSCRIPTIONS_PENDING;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::CommittedOffset;

use super::handler::{GroupHandler, NOT_EMPTY, STALE_EPOCH, UNKNOWN_GROUP, UNKNOWN_MEMBER};
use super::record::Record;
use super::state::{Group, Member};
use super::{Context, GroupError};

/// Up to this many subscribed topics are collected even if the work budget is spent. Collecting that many costs about
/// as much as a few requests.
const CHEAP_TOPICS_MAX: usize = 256;

/// A page of offsets ends when it has reached this size.
const PAGE_BYTES: usize = 256 << 10;

impl GroupHandler<'_> {
    pub fn commit_kafka(&mut self, commit: OffsetCommit) -> Result<ConsumerReply, GroupError> {
        let OffsetCommit { member, mut changes, mut bounds } = commit;
        let is_outsider = member.epoch < 0 && !self.group.has_members();
        if !is_outsider {
            if self.group.is_void() {
                return Err(UNKNOWN_GROUP);
            }
            if self.group.is_consumer_group() {
                self.check_sender(&member.id)?;
                self.group.check_consumer_commit(&member, &changes)?;
            } else {
                let MemberClaim { id, instance, epoch: generation } = member;
                let membership = Membership { member: MemberName { id, instance }, generation };
                if let Err(error) = self.classic().admit_commit(&membership) {
                    return Ok(ConsumerReply::CommitRefused(error));
                }
            }
        }
        changes.retain(|change| !self.cx.metadata.is_purged(change.partition()));

        // Decide this before writing the first record, because a new group counts as an existing group once it has a
        // record.
        let may_grow = self.may_store(changes.iter().filter_map(|change| match change {
            OffsetChange::Set(offset) => Some(offset),
            OffsetChange::Remove { .. } => None,
        }));
        let (accepted, refused): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|change| match change {
                OffsetChange::Set(offset) => may_grow || self.fits(offset),
                OffsetChange::Remove { .. } => may_grow || !self.group.is_void(),
            });
        if is_outsider && !accepted.is_empty() {
            self.mark_used();
        }
        // Write unchanged offsets too. Otherwise a deposed coordinator could acknowledge an offset that has since been
        // replaced.
        for change in accepted {
            match change {
                OffsetChange::Set(offset) => self.replace_offset(offset, &bounds),
                OffsetChange::Remove { partition, means_end } => {
                    match self.reset_after_loss(partition, means_end, &mut bounds) {
                        Some(offset) => self.replace_offset(offset, &bounds),
                        None => self.remove_offset(partition),
                    }
                }
            }
        }
        let refused: BTreeSet<_> = refused.iter().map(OffsetChange::partition).collect();
        Ok(ConsumerReply::OffsetsChanged { refused: refused.into_iter().collect() })
    }

    fn replace_offset(&mut self, new: CommittedOffset, bounds: &CommitBounds) {
        let new = self.with_misses(new, bounds);
        let old = self.group.offsets.get(&new.partition);
        if old.is_some_and(|old| new.offset < old.offset) {
            if is_planted(Bug::LowerKafkaCommitIgnored) {
                return;
            }
            self.group.setbacks.on_reset(new.partition);
        }
        self.group.setbacks.on_committed(new.partition, new.offset);
        let partition = new.partition;
        self.write(Record::Offset(Arc::new(new)));
        self.supersede_staged(partition, Offset(u64::MAX));
    }

    fn remove_offset(&mut self, partition: PartitionId) {
        self.group.setbacks.on_reset(partition);
        self.write(Record::OffsetRemoved(partition));
        self.supersede_staged(partition, Offset(u64::MAX));
    }

    pub fn delete_offsets(
        &mut self,
        partitions: Vec<PartitionId>,
    ) -> Result<ConsumerReply, GroupError> {
        if self.group.is_void() {
            return Err(UNKNOWN_GROUP);
        }
        let subscribed = self.subscribed_topics()?;
        let mut refused = BTreeSet::new();
        for partition in partitions {
            let topic = self.cx.metadata.topic_of(partition);
            if topic.is_some_and(|topic| subscribed.contains(&topic.id)) {
                refused.insert(partition);
            } else if self.group.offsets.contains_key(&partition)
                || self.group.has_staged(partition)
            {
                self.remove_offset(partition);
            }
        }
        Ok(ConsumerReply::OffsetsChanged { refused: refused.into_iter().collect() })
    }

    /// Returns the topics that the group's members subscribe to. Fails if the group has classic members whose data does
    /// not list their topics, because such members might be using any of the offsets.
    pub(super) fn subscribed_topics(&self) -> Result<BTreeSet<TopicId>, GroupError> {
        if self.group.classic.has_members() {
            let names = self.group.classic.subscribed_topics().ok_or(NOT_EMPTY)?;
            let existing = names.into_iter().filter_map(|name| self.cx.metadata.topic(name));
            return Ok(existing.map(|topic| topic.id).collect());
        }

        // The result would be incomplete while the group is still looking up its topics, so the client must retry.
        // Collecting the topics also costs work, but only a large group has to wait for the budget.
        let is_costly = self.group.selections.topic_count() > CHEAP_TOPICS_MAX;
        if self.group.pause.is_some() || is_costly && self.cx.budget.is_spent() {
            return Err(GroupError::new(SUBSCRIPTIONS_PENDING.code, SUBSCRIPTIONS_PENDING.message));
        }
        Ok(self.group.selections.topics(self.cx))
    }

    pub fn fetch_offsets(&self, fetch: &OffsetFetch) -> Result<ConsumerReply, GroupError> {
        let group = &*self.group;
        // Kafka does not validate the member if the group is classic or unknown.
        if let Some(claim) = &fetch.member
            && group.is_consumer_group()
            && group.kafka_member(&claim.id)?.registration.epoch != claim.epoch
        {
            return Err(STALE_EPOCH);
        }
        let is_wanted = |partition: &PartitionId| {
            fetch.partitions.as_ref().is_none_or(|all| all.binary_search(partition).is_ok())
        };
        let mut unstable: Vec<_> =
            group.staged.keys().map(|(partition, _)| *partition).filter(is_wanted).collect();
        unstable.dedup();
        Ok(match &fetch.partitions {
            Some(partitions) => {
                let wanted = partitions.iter().filter(|partition| **partition >= fetch.first);
                let offsets = wanted.filter_map(|partition| group.offsets.get(partition));
                page_of(self.cx, offsets, unstable, self.unstarted(partitions))
            }
            None => {
                let offsets = group.offsets.range(fetch.first..).map(|(_, offset)| offset);
                page_of(self.cx, offsets, unstable, Unstarted::default())
            }
        })
    }

    /// Finds those of the partitions that the group has to read, but has no offset for. Monitoring tools ask about all
    /// topics, so the topic must have an offset, or be a new one with a subscriber.
    fn unstarted(&self, partitions: &[PartitionId]) -> Unstarted {
        let Group { header, offsets, members, .. } = &*self.group;
        let subscribed = LazyCell::new(|| self.subscribed_topics());
        let mut unstarted = Unstarted { since_ms: header.beginning.at.0, ..Unstarted::default() };
        for &partition in partitions.iter().filter(|partition| !offsets.contains_key(partition)) {
            let Some(topic) = self.cx.metadata.topic_of(partition) else { continue };
            let has_offset = topic.ranges.iter().any(|range| {
                offsets
                    .range(range.first..)
                    .next()
                    .is_some_and(|(id, _)| range.index_of(*id).is_some())
            });
            let has_subscriber =
                || subscribed.as_ref().map_or(!members.is_empty(), |all| all.contains(&topic.id));

            if partition < header.beginning.first_new_partition {
                unstarted.older.extend(has_offset.then_some(partition));
            } else if has_offset || has_subscriber() {
                unstarted.newer.push(partition);
            }
        }
        unstarted
    }
}

impl Group {
    pub fn check_consumer_commit(
        &self,
        claim: &MemberClaim,
        changes: &[OffsetChange],
    ) -> Result<(), GroupError> {
        let member = self.kafka_member(&claim.id)?;
        // If the member sent a commit just before it received its new epoch, the commit is still valid for the
        // partitions that the member kept.
        let is_allowed = claim.epoch == member.registration.epoch
            || claim.epoch == member.registration.previous_epoch
                && changes.iter().all(|change| member.has_kept(change.partition()));
        if is_allowed { Ok(()) } else { Err(STALE_EPOCH) }
    }

    /// The KIP-848 member with this id, unless it has left in order to restart.
    fn kafka_member(&self, id: &str) -> Result<&Member, GroupError> {
        let member = self.members.get(id).ok_or(UNKNOWN_MEMBER)?;
        let is_present = member.registration.kafka.is_some() && !member.registration.is_away;
        if is_present { Ok(member) } else { Err(UNKNOWN_MEMBER) }
    }
}

fn page_of<'a>(
    cx: &Context<'_>,
    all: impl Iterator<Item = &'a Arc<CommittedOffset>>,
    unstable: Vec<PartitionId>,
    unstarted: Unstarted,
) -> ConsumerReply {
    // Include partitions that this broker does not know, because the shard that sent the request may have newer
    // metadata. That shard checks their topic names against the ACL rules itself.
    let is_unknown = |partition| cx.metadata.topic_of(partition).is_none();
    let mut all =
        all.filter(|offset| cx.may_see_partition(offset.partition) || is_unknown(offset.partition));
    let (mut offsets, mut bytes) = (Vec::new(), 0);
    while bytes < PAGE_BYTES
        && let Some(offset) = all.next()
    {
        bytes += size_of::<CommittedOffset>() + offset.text.len();
        offsets.push(CommittedOffset::clone(offset));
    }
    ConsumerReply::Offsets { offsets, more: all.next().is_some(), unstable, unstarted }
}
