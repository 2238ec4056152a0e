//! Kafka's `range` assignor, which splits each topic into consecutive ranges, one per subscriber.
//!
//! Subscribers are in the same order for every topic, so topics with the same partition count and subscribers are
//! co-partitioned: one member gets partition n of all of them. Current owners and racks are ignored.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::{PartitionId, TopicId};

/// A member, as input to the assignor.
#[derive(Debug)]
pub struct Subscriber<'a> {
    pub topics: &'a BTreeSet<TopicId>,
    /// For a static member, this is the instance id, so that the member keeps its position after a restart. For any
    /// other member, it is the member id.
    pub name: &'a str,
}

/// Returns each member's partitions in ascending order. Within a topic, partition ids increase with partition numbers.
pub fn assign(
    members: &[Subscriber<'_>],
    partitions: &BTreeMap<PartitionId, TopicId>,
) -> Vec<Vec<PartitionId>> {
    let mut topics: BTreeMap<TopicId, Vec<PartitionId>> = BTreeMap::new();
    for (partition, topic) in partitions {
        topics.entry(*topic).or_default().push(*partition);
    }
    let mut by_name: Vec<usize> = (0..members.len()).collect();
    by_name.sort_by_key(|&member| members[member].name);
    let mut subscribers: BTreeMap<TopicId, Vec<usize>> = BTreeMap::new();
    for member in by_name {
        for topic in members[member].topics {
            subscribers.entry(*topic).or_default().push(member);
        }
    }

    let mut targets = vec![Vec::new(); members.len()];
    for (topic, subscribers) in subscribers {
        let mut rest = topics.get(&topic).map_or(&[][..], Vec::as_slice);
        for (served, &member) in subscribers.iter().enumerate() {
            // Rounding up gives the first subscribers one extra partition.
            let share = rest.len().div_ceil(subscribers.len() - served);
            let (range, after) = rest.split_at(share);
            targets[member].extend_from_slice(range);
            rest = after;
        }
    }
    targets.iter_mut().for_each(|target| target.sort_unstable());
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Topic 0 has partitions 0 to 4, and topic 1 has 10 to 14.
    fn targets(members: &[Subscriber<'_>]) -> Vec<Vec<u32>> {
        let partitions = (0..5).chain(10..15).map(|id| (PartitionId(id), TopicId(id / 10)));
        let targets = assign(members, &partitions.collect());
        targets.iter().map(|target| target.iter().map(|id| id.0).collect()).collect()
    }

    #[test]
    fn members_get_the_same_numbers_in_topics_of_one_size() {
        let topics = &[TopicId(0), TopicId(1)].into();
        let members = ["c", "a", "b"].map(|name| Subscriber { topics, name });
        assert_eq!(targets(&members), [vec![4, 14], vec![0, 1, 10, 11], vec![2, 3, 12, 13]]);
    }

    #[test]
    fn topic_is_divided_among_its_own_subscribers() {
        let (both, second) = ([TopicId(0), TopicId(1)].into(), [TopicId(1)].into());
        let members =
            [Subscriber { topics: &both, name: "a" }, Subscriber { topics: &second, name: "b" }];
        assert_eq!(targets(&members), [vec![0, 1, 2, 3, 4, 10, 11, 12], vec![13, 14]]);
    }
}
