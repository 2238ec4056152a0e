//! Computes the target assignment of a group. In the order of priority:
//!
//! 1. Balance: no member has two partitions more than another member that could take one of them.
//! 2. Stickiness: a partition stays with its owner.
//! 3. Racks: a partition that moves goes to a member in the rack of one of its replicas.

use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::{PartitionId, TopicId};

/// A member, as the assignment sees it.
#[derive(Debug)]
pub struct Candidate<'a> {
    pub topics: &'a BTreeSet<TopicId>,
    pub rack: &'a str,
    pub assigned: Vec<PartitionId>,
    /// False for a member that may be dead. It keeps its share, and gets nothing new.
    pub may_gain: bool,
}

struct Plan<'a, F> {
    members: &'a [Candidate<'a>],
    partitions: &'a BTreeMap<PartitionId, TopicId>,
    is_in_rack: F,
    targets: Vec<Vec<PartitionId>>,
    /// Number of partitions and index of each member that may gain some.
    by_load: BTreeSet<(usize, usize)>,
}

/// Returns the partitions of each member, ascending. `is_in_rack`: whether a partition has a replica in a rack.
pub fn assign(
    members: &[Candidate<'_>],
    partitions: &BTreeMap<PartitionId, TopicId>,
    is_in_rack: impl Fn(PartitionId, &str) -> bool,
) -> Vec<Vec<PartitionId>> {
    let mut free = partitions.clone();
    let keep = |member: &Candidate<'_>| {
        let mut kept = member.assigned.clone();
        kept.retain(|id| {
            free.get(id).is_some_and(|it| member.topics.contains(it)) && free.remove(id).is_some()
        });
        kept
    };
    let targets: Vec<_> = members.iter().map(keep).collect();
    let gaining = (0..members.len()).filter(|&at| members[at].may_gain);
    let by_load = gaining.map(|at| (targets[at].len(), at)).collect();
    let mut plan = Plan { members, partitions, is_in_rack, targets, by_load };
    plan.place(free.into_keys().collect());
    plan.balance();
    plan.targets.iter_mut().for_each(|target| target.sort_unstable());
    plan.targets
}

/// Number of partitions that are searched for one in a member's rack. Bounds the work for each partition that moves.
const RACK_SEARCH_MAX: usize = 32;

impl<F: Fn(PartitionId, &str) -> bool> Plan<'_, F> {
    /// Lets the member with the fewest partitions choose a free one, until none is left.
    fn place(&mut self, mut free: Vec<PartitionId>) {
        let mut choosing = self.by_load.clone();
        while let Some((load, member)) = choosing.pop_first() {
            if let Some(at) = self.choose(member, &free) {
                self.change(member, |target| target.push(free.swap_remove(at)));
                choosing.insert((load + 1, member));
            }
        }
    }

    /// Moves partitions from the fullest members to the emptiest. Each move lowers the sum of the squared loads, so the
    /// loop ends.
    fn balance(&mut self) {
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            let mut donors: BTreeSet<_> = self.targets.iter().map(Vec::len).zip(0..).collect();
            while let Some((load, donor)) = donors.pop_last() {
                let mut poorer = self.by_load.iter().take_while(|(other, _)| other + 1 < load);
                let offered: &Vec<_> = &self.targets[donor];
                let found = poorer.find_map(|it| Some((*it, self.choose(it.1, offered)?)));
                let Some(((other, taker), at)) = found else { continue };
                let partition = self.change(donor, |target| target.swap_remove(at));
                self.change(taker, |target| target.push(partition));
                donors.remove(&(other, taker));
                donors.extend([(load - 1, donor), (other + 1, taker)]);
                has_moved = true;
            }
        }
    }

    /// Index of the offered partition that suits a member best. Searches from the end, where the latest additions are.
    fn choose(&self, member: usize, offered: &[PartitionId]) -> Option<usize> {
        let Candidate { topics, rack, .. } = self.members[member];
        let is_wanted = |at: &usize| topics.contains(&self.partitions[&offered[*at]]);
        let mut wanted = (0..offered.len()).rev().filter(is_wanted).peekable();
        let first = *wanted.peek()?;
        let mut searched = wanted.take(if rack.is_empty() { 0 } else { RACK_SEARCH_MAX });
        searched.find(|&at| (self.is_in_rack)(offered[at], rack)).or(Some(first))
    }

    fn change<R>(&mut self, member: usize, change: impl FnOnce(&mut Vec<PartitionId>) -> R) -> R {
        let may_gain = self.by_load.remove(&(self.targets[member].len(), member));
        let result = change(&mut self.targets[member]);
        self.by_load.extend(may_gain.then_some((self.targets[member].len(), member)));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::random::Random;

    fn member<'a>(topics: &'a BTreeSet<TopicId>, assigned: &[PartitionId]) -> Candidate<'a> {
        Candidate { topics, rack: "", assigned: assigned.to_vec(), may_gain: true }
    }

    fn partitions(count: u32, topics: u32) -> BTreeMap<PartitionId, TopicId> {
        (0..count).map(|id| (PartitionId(id), TopicId(id % topics))).collect()
    }

    #[test]
    fn join_moves_one_share_and_leave_moves_only_the_orphans() {
        let (topics, all) = (BTreeSet::from([TopicId(0)]), partitions(200, 1));
        let mut owned = vec![all.keys().copied().collect::<Vec<_>>()];
        let mut random = Random::new(1);
        for _ in 0..300 {
            let joins = owned.len() == 1 || random.chance(3, 5);
            match joins {
                true => owned.push(Vec::new()),
                false => drop(owned.remove(random.below(owned.len() as u64) as usize)),
            }
            let members: Vec<_> = owned.iter().map(|it| member(&topics, it)).collect();
            let targets = assign(&members, &all, |_, _| false);
            let share = 200 / owned.len();
            assert!(targets.iter().all(|it| (share..=share + 1).contains(&it.len())));
            assert_eq!(targets.concat().len(), 200);
            let pairs = owned.iter().zip(&targets);
            let revoked = pairs.flat_map(|(old, new)| old.iter().filter(|id| !new.contains(id)));
            assert_eq!(revoked.count(), if joins { share } else { 0 });
            owned = targets;
        }
    }

    #[test]
    fn members_get_only_their_topics() {
        let (both, second) = ([TopicId(0), TopicId(1)].into(), [TopicId(1)].into());
        let members = [member(&both, &[]), member(&second, &[PartitionId(0)])];
        let targets = assign(&members, &partitions(6, 2), |_, _| false);
        assert_eq!(targets, [[0, 2, 4].map(PartitionId), [1, 3, 5].map(PartitionId)]);
    }

    #[test]
    fn free_partitions_go_to_the_rack_of_a_replica() {
        let topics = [TopicId(0)].into();
        let members = ["east", "west"].map(|rack| Candidate { rack, ..member(&topics, &[]) });
        let targets = assign(&members, &partitions(6, 1), |id, it| (id.0 < 3) == (it == "east"));
        assert_eq!(targets, [[0, 1, 2].map(PartitionId), [3, 4, 5].map(PartitionId)]);
    }
}
