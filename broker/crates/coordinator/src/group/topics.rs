//! Looks up subscriptions and partitions in the cluster's metadata.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::kafka_group::AssignedTopic;
use corelog_controller::{State, Topic};
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{
    GroupPartition, SMALL_PATTERN_BYTES_MAX, SMALL_SUBSCRIPTION_BYTES_MAX, Subscription,
};

use super::Context;
use super::record::Registration;

/// The topics with these ids that have not been deleted.
pub fn existing<'a>(
    metadata: &'a State,
    ids: &BTreeSet<TopicId>,
) -> impl Iterator<Item = &'a Topic> {
    ids.iter().filter_map(|id| metadata.topic_with_id(*id)).map(|topic| &**topic)
}

/// The part of a member's subscription that the sender of the current request may see. The list of names is truncated
/// at `bytes_max`.
pub fn visible(cx: &Context<'_>, member: &Registration, bytes_max: usize) -> Subscription {
    let mut shown = Subscription::default();

    // A pattern may contain any topic name, so show it only to the member's own principal or to a sender that may
    // describe all topics.
    let owner = member.subject.principal();
    if owner.is_some() && owner == cx.subject.principal()
        || cx.rights().on_every(Operation::Describe, ResourceKind::Topic)
    {
        shown.pattern.clone_from(&member.subscription.pattern);
    }

    let mut bytes = shown.pattern.len();
    let fitting = member.subscription.topics.iter().take_while(|name| {
        bytes += name.len() + 2;
        bytes <= bytes_max
    });
    shown.topics.extend(fitting.filter(|name| cx.may_see_topic(name)).cloned());
    shown
}

/// Like [`visible`], but for a native description, which must fit all members in one frame and work with clients of
/// every release.
pub fn visible_and_small(cx: &Context<'_>, member: &Registration) -> Subscription {
    const ELLIPSIS: &str = "…";
    let mut shown = visible(cx, member, SMALL_SUBSCRIPTION_BYTES_MAX);
    if shown.pattern.len() > SMALL_PATTERN_BYTES_MAX {
        let end = shown.pattern.floor_char_boundary(SMALL_PATTERN_BYTES_MAX - ELLIPSIS.len());
        shown.pattern.replace_range(end.., ELLIPSIS);
    }
    shown
}

/// Whether a partition has a replica in a rack.
pub fn is_in_rack(metadata: &State, partition: PartitionId, rack: &str) -> bool {
    let lane = metadata.topic_of(partition).and_then(|topic| topic.assignment(partition));
    let lane = lane.and_then(|assignment| metadata.lane(assignment.lane));
    let replicas = lane.iter().flat_map(|lane| lane.replicas.iter());
    replicas
        .filter_map(|replica| metadata.broker(replica.broker))
        .any(|broker| &*broker.rack == rack)
}

/// A partition's topic and number, or `None` if it does not exist.
pub fn name_partition(metadata: &State, id: PartitionId) -> Option<GroupPartition> {
    let topic = metadata.topic_of(id)?;
    let index = topic.index_of(id)?;
    Some(GroupPartition { id, topic: topic.name.to_string(), index, ..GroupPartition::default() })
}

/// Groups a sorted list of partitions by topic, omitting those that do not exist or that the sender may not see.
pub fn by_topic(
    cx: &Context<'_>,
    partitions: impl Iterator<Item = PartitionId>,
) -> Vec<AssignedTopic> {
    let mut topics = BTreeMap::new();
    for partition in partitions {
        let Some(topic) = cx.metadata.topic_of(partition) else { continue };
        let assigned = topics.entry(topic.id).or_insert_with(|| AssignedTopic {
            id: topic.id,
            renames: topic.renames,
            name: topic.name.to_string(),
            indexes: Vec::new(),
        });
        assigned.indexes.extend(topic.index_of(partition));
    }
    topics.into_values().filter(|topic| cx.may_see_topic(&topic.name)).collect()
}

/// The topic names in a subscription for which no topic exists.
pub fn missing<'a>(
    metadata: &'a State,
    subscription: &'a Subscription,
) -> impl Iterator<Item = &'a String> {
    subscription.topics.iter().filter(|name| metadata.topic(name).is_none())
}
