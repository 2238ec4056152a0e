//! Looks up subscriptions and partitions in the cluster's metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_api::kafka_group::AssignedTopic;
use corelog_api::{Rights, Subject};
use corelog_controller::topic::is_internal_name;
use corelog_controller::{State, Topic};
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{GroupPartition, Subscription, is_state_topic};
use regex_lite::{Regex, RegexBuilder};

use super::Context;
use super::record::{Interest, Registration};
use super::state::Member;

/// Maximum size of a compiled pattern. The time of a match grows with it.
const COMPILED_BYTES_MAX: usize = 12 << 10;

/// Compiles a pattern that must match whole names. `None` if it is invalid or too large.
pub fn compile(pattern: &str) -> Option<Regex> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().ok();
    // The brackets would make `a)(b` valid, so the pattern is also compiled by itself.
    build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")))
}

/// The existing topics that each member has subscribed to, and may read.
pub fn resolve_all<'a>(
    metadata: &State,
    members: &'a BTreeMap<Arc<str>, Box<Member>>,
) -> BTreeMap<Interest<'a>, BTreeSet<TopicId>> {
    // Many members share a subscription, whose pattern is matched only once.
    let (mut subscribed, mut readable) = (BTreeMap::new(), BTreeMap::new());
    for member in members.values() {
        let interest @ Interest { subscription, subject } = member.registration.interest();
        readable.entry(interest).or_insert_with(|| {
            let topics =
                subscribed.entry(subscription).or_insert_with(|| resolve(metadata, subscription));
            let rights = Rights::new(subject, metadata);
            let allowed =
                topics.iter().filter(|topic| rights.on_topic(Operation::Read, &topic.name));
            allowed.map(|topic| topic.id).collect()
        });
    }
    readable
}

/// The existing topics that one member has subscribed to, and may read.
pub fn readable<'a>(metadata: &'a State, member: &Registration) -> Vec<&'a Topic> {
    let rights = Rights::new(&member.subject, metadata);
    let topics = resolve(metadata, &member.subscription).into_iter().map(|topic| &**topic);
    topics.filter(|topic| rights.on_topic(Operation::Read, &topic.name)).collect()
}

/// The existing topics of a subscription.
fn resolve<'a>(metadata: &'a State, subscription: &Subscription) -> Vec<&'a Arc<Topic>> {
    let listed = subscription.topics.iter().filter_map(|name| metadata.topic(name));
    let pattern =
        Some(&*subscription.pattern).filter(|pattern| !pattern.is_empty()).and_then(compile);
    let matched = pattern
        .iter()
        .flat_map(|regex| metadata.topics().values().filter(|topic| regex.is_match(&topic.name)))
        .filter(|topic| !is_internal_name(&topic.name));
    listed.chain(matched).filter(|topic| !is_state_topic(&topic.name)).collect()
}

/// A member's subscription as the sender of the current request may see it.
pub fn visible(cx: &Context<'_>, subscription: &Subscription, member: &Subject) -> Subscription {
    let topics = subscription.topics.iter().filter(|name| cx.may_see_topic(name));
    // A pattern may spell out any name.
    let is_pattern_visible = member.principal().is_some()
        && member.principal() == cx.subject.principal()
        || cx.rights().on_every(Operation::Describe, ResourceKind::Topic);
    Subscription {
        topics: topics.cloned().collect(),
        pattern: if is_pattern_visible { subscription.pattern.clone() } else { String::new() },
    }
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

/// Topic and number of a partition. `None` if it does not exist.
pub fn name_partition(metadata: &State, id: PartitionId) -> Option<GroupPartition> {
    let topic = metadata.topic_of(id)?;
    let index = topic.index_of(id)?;
    Some(GroupPartition { id, topic: topic.name.to_string(), index, ..GroupPartition::default() })
}

/// Groups ascending partitions by their topics. Leaves out those that do not exist, or that the sender may not see.
pub fn by_topic(
    cx: &Context<'_>,
    partitions: impl Iterator<Item = PartitionId>,
) -> Vec<AssignedTopic> {
    let mut topics = BTreeMap::new();
    for partition in partitions {
        let Some(topic) = cx.metadata.topic_of(partition) else { continue };
        let assigned = topics.entry(topic.id).or_insert_with(|| AssignedTopic {
            id: topic.id,
            name: topic.name.to_string(),
            indexes: Vec::new(),
        });
        assigned.indexes.extend(topic.index_of(partition));
    }
    topics.into_values().filter(|topic| cx.may_see_topic(&topic.name)).collect()
}

/// The listed topics of a subscription that do not exist.
pub fn missing<'a>(
    metadata: &'a State,
    subscription: &'a Subscription,
) -> impl Iterator<Item = &'a String> {
    subscription.topics.iter().filter(|name| metadata.topic(name).is_none())
}
