//! Looks up subscriptions and partitions in the cluster's metadata.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::kafka_group::AssignedTopic;
use corelog_controller::State;
use corelog_protocol::ids::{PartitionId, TopicId};
use corelog_protocol::message::{GROUPS_TOPIC, GroupPartition, Subscription};
use regex_lite::{Regex, RegexBuilder};

/// Maximum size of a compiled pattern. The time of a match grows with it.
const COMPILED_BYTES_MAX: usize = 12 << 10;

/// Compiles a pattern that must match whole names. `None` if it is invalid or too large.
pub fn compile(pattern: &str) -> Option<Regex> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().ok();
    // The brackets would make `a)(b` valid, so the pattern is also compiled by itself.
    build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")))
}

/// The existing topics of a subscription.
pub fn resolve(metadata: &State, subscription: &Subscription) -> BTreeSet<TopicId> {
    let listed = subscription.topics.iter().filter_map(|name| metadata.topic(name));
    let pattern =
        Some(&*subscription.pattern).filter(|pattern| !pattern.is_empty()).and_then(compile);
    let matched = pattern
        .iter()
        .flat_map(|regex| metadata.topics().values().filter(|topic| regex.is_match(&topic.name)));
    listed
        .chain(matched)
        .filter(|topic| &*topic.name != GROUPS_TOPIC)
        .map(|topic| topic.id)
        .collect()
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

/// Groups ascending partitions by their topics. Leaves out those that do not exist.
pub fn by_topic(
    metadata: &State,
    partitions: impl Iterator<Item = PartitionId>,
) -> Vec<AssignedTopic> {
    let mut topics = BTreeMap::new();
    for partition in partitions {
        let Some(topic) = metadata.topic_of(partition) else { continue };
        let assigned = topics.entry(topic.id).or_insert_with(|| AssignedTopic {
            id: topic.id,
            name: topic.name.to_string(),
            indexes: Vec::new(),
        });
        assigned.indexes.extend(topic.index_of(partition));
    }
    topics.into_values().collect()
}

/// The listed topics of a subscription that do not exist.
pub fn missing<'a>(
    metadata: &'a State,
    subscription: &'a Subscription,
) -> impl Iterator<Item = &'a String> {
    subscription.topics.iter().filter(|name| metadata.topic(name).is_none())
}
