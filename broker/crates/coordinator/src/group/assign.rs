//! Computes the target assignment of a group. The goals, in priority order:
//!
//! 1. Balance: if a member could take a partition from another member, it has at most one partition fewer than that
//!    member.
//! 2. Stickiness: a partition stays with its owner.
//! 3. Racks: a partition that moves goes to a member whose rack holds a replica of that partition.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use corelog_protocol::ids::{PartitionId, TopicId};

/// A member, as input to the assignor.
#[derive(Debug)]
pub struct Candidate<'a> {
    pub topics: &'a BTreeSet<TopicId>,
    pub rack: &'a str,
    pub assigned: Vec<PartitionId>,
    /// Whether the member may gain partitions. False if the member may be dead. Such a member keeps its current
    /// partitions but gains none.
    pub may_gain: bool,
}

/// Partitions by topic. No list is empty.
type Pool = BTreeMap<TopicId, Vec<PartitionId>>;

/// How many topics, and how many partitions of each, are considered for one move.
const SEARCHED_MAX: usize = 16;
/// Limits the searches in one balancing run. A huge group with very different subscriptions may stay unbalanced.
const BALANCE_SEARCHES_MAX: usize = 1 << 20;
/// Limits how many non-matching topics the searches of one balancing run may visit. Limiting the number of searches is
/// not enough, because a single search may skip thousands of topics when two members' subscriptions interleave.
const BALANCE_JUMPS_MAX: usize = 1 << 18;

/// A partition in a pool: its topic, and its index in that topic's list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Choice {
    topic: TopicId,
    index: usize,
}

/// An assignment under construction. Members are identified by index, and a member's load is its partition count.
struct Plan<'a, F> {
    members: &'a [Candidate<'a>],
    is_in_rack: F,
    /// Each member's target, followed by the unassigned partitions as the last element.
    pools: Vec<Pool>,
    loads: Vec<usize>,
    /// Load and index of each member that may gain partitions.
    takers: BTreeSet<(usize, usize)>,
    searches: RefCell<Searches>,
}

/// Returns each member's partitions in ascending order. `is_in_rack` reports whether a partition has a replica in a
/// given rack.
pub fn assign(
    members: &[Candidate<'_>],
    partitions: &BTreeMap<PartitionId, TopicId>,
    is_in_rack: impl Fn(PartitionId, &str) -> bool,
) -> Vec<Vec<PartitionId>> {
    // The unassigned partitions come after the members' lists.
    let free = members.len();
    let owners: BTreeMap<_, _> =
        (0..free).flat_map(|at| members[at].assigned.iter().map(move |id| (id, at))).collect();
    let (mut pools, mut loads) = (vec![Pool::new(); free + 1], vec![0; free + 1]);
    for (id, topic) in partitions {
        let owner = owners.get(id).copied().filter(|at| members[*at].topics.contains(topic));
        pools[owner.unwrap_or(free)].entry(*topic).or_default().push(*id);
        loads[owner.unwrap_or(free)] += 1;
    }
    let takers = (0..free).filter(|&at| members[at].may_gain).map(|at| (loads[at], at)).collect();
    let mut plan = Plan { members, is_in_rack, pools, loads, takers, searches: RefCell::default() };
    plan.place(free);
    plan.balance();
    let sorted = |pool: Pool| Vec::from_iter(BTreeSet::from_iter(pool.into_values().flatten()));
    plan.pools.into_iter().take(free).map(sorted).collect()
}

impl<F: Fn(PartitionId, &str) -> bool> Plan<'_, F> {
    /// Repeatedly assigns a free partition to the member with the fewest partitions, until no free partitions are left.
    fn place(&mut self, free: usize) {
        let mut choosing = self.takers.clone();
        while let Some((load, taker)) = choosing.pop_first() {
            if let Some(choice) = self.choose(free, taker) {
                self.transfer(free, taker, choice);
                choosing.insert((load + 1, taker));
            }
        }
    }

    /// Moves partitions from the most loaded members to the least loaded.
    fn balance(&mut self) {
        self.searches.get_mut().jumps = 0;
        let (mut has_moved, mut searches) = (true, 0..BALANCE_SEARCHES_MAX);
        while std::mem::take(&mut has_moved) {
            let mut donors: BTreeSet<_> =
                (0..self.members.len()).map(|at| (self.loads[at], at)).collect();
            while let Some((load, donor)) = donors.pop_last() {
                let poorer = self.takers.iter().take_while(|(other, _)| {
                    other + 1 < load && self.searches.borrow().jumps < BALANCE_JUMPS_MAX
                });
                // Each taker that is tried counts as one search against the limit.
                let found = poorer.zip(&mut searches).find_map(|(&(other, taker), _)| {
                    Some((other, taker, self.choose(donor, taker)?))
                });
                let Some((other, taker, choice)) = found else { continue };
                self.transfer(donor, taker, choice);
                donors.remove(&(other, taker));
                donors.extend([(load - 1, donor), (other + 1, taker)]);
                has_moved = true;
            }
        }
    }

    /// Chooses which of the donor's partitions to move to the taker. The first preference is a partition with a replica
    /// in the taker's rack. The second is a topic in which the taker has few partitions.
    fn choose(&self, donor: usize, taker: usize) -> Option<Choice> {
        let Candidate { topics, rack, .. } = self.members[taker];
        let searched_max = if rack.is_empty() { 0 } else { SEARCHED_MAX };
        let mut best = None;
        for topic in self.searches.borrow_mut().common(donor, &self.pools[donor], topics) {
            let offered = &self.pools[donor][&topic];
            let mut searched = (0..offered.len()).rev().take(searched_max);
            let in_rack = searched.find(|&index| (self.is_in_rack)(offered[index], rack));
            let owned = self.pools[taker].get(&topic).map_or(0, Vec::len);
            let imbalance = offered.len() / (owned + 1);
            let choice = Choice { topic, index: in_rack.unwrap_or(offered.len() - 1) };
            // Rack locality takes priority over imbalance.
            best = best.max(Some((in_rack.is_some(), imbalance, choice)));
        }
        best.map(|(_, _, choice)| choice)
    }

    fn transfer(&mut self, donor: usize, taker: usize, Choice { topic, index }: Choice) {
        let offered = self.pools[donor].get_mut(&topic).expect("just chosen");
        let partition = offered.swap_remove(index);
        if offered.is_empty() {
            self.pools[donor].remove(&topic);
        }
        self.pools[taker].entry(topic).or_default().push(partition);
        self.searches.get_mut().starts.remove(&taker);
        for (member, load) in [(donor, self.loads[donor] - 1), (taker, self.loads[taker] + 1)] {
            let old_load = std::mem::replace(&mut self.loads[member], load);
            if self.takers.remove(&(old_load, member)) {
                self.takers.insert((load, member));
            }
        }
    }
}

/// Finds the topics that a donor has and a taker wants.
#[derive(Default)]
struct Searches {
    /// Where the next search starts, for each donor and each set of wanted topics. A set is identified by its address.
    /// None of the donor's topics below the stored id is wanted. Without this cache, every move would rescan the topics
    /// that earlier moves had skipped.
    starts: BTreeMap<usize, BTreeMap<*const BTreeSet<TopicId>, TopicId>>,
    /// The number of topics that searches have visited without finding a match.
    jumps: usize,
}

impl Searches {
    /// Returns the first wanted topic in the donor's list, plus a few wanted topics that come shortly after it. Skips
    /// over runs of topics that only one side has.
    fn common(&mut self, donor: usize, pool: &Pool, wanted: &BTreeSet<TopicId>) -> Vec<TopicId> {
        let starts = self.starts.entry(donor).or_default();
        let key = std::ptr::from_ref(wanted);
        let mut from = starts.get(&key).copied().unwrap_or(TopicId(0));
        let mut found = Vec::new();
        let mut later_jumps = 0;

        while found.len() < SEARCHED_MAX
            && later_jumps < SEARCHED_MAX
            && let Some(next_wanted) = wanted.range(from..).next()
            && let Some((&topic, _)) = pool.range(next_wanted..).next()
            && let Some(next) = topic.0.checked_add(1)
        {
            from = TopicId(next);
            if wanted.contains(&topic) {
                found.push(topic);
                continue;
            }

            self.jumps += 1;
            if found.is_empty() {
                starts.insert(key, from);
            } else {
                later_jumps += 1;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::random::Random;

    use super::*;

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
            let members: Vec<_> = owned.iter().map(|assigned| member(&topics, assigned)).collect();
            let targets = assign(&members, &all, |_, _| false);
            let share = 200 / owned.len();
            assert!(targets.iter().all(|target| (share..=share + 1).contains(&target.len())));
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
    fn new_member_gets_a_share_of_each_topic() {
        let (topics, all) = ([TopicId(0), TopicId(1)].into(), partitions(16, 2));
        let members = [member(&topics, &Vec::from_iter(all.keys().copied())), member(&topics, &[])];
        let targets = assign(&members, &all, |_, _| false);
        assert_eq!(targets[1].iter().filter(|id| all[id] == TopicId(0)).count(), 4);
    }

    #[test]
    fn free_partitions_go_to_the_rack_of_a_replica() {
        let topics = [TopicId(0)].into();
        let members = ["east", "west"].map(|rack| Candidate { rack, ..member(&topics, &[]) });
        let targets =
            assign(&members, &partitions(6, 1), |id, rack| (id.0 < 3) == (rack == "east"));
        assert_eq!(targets, [[0, 1, 2].map(PartitionId), [3, 4, 5].map(PartitionId)]);
    }

    #[test]
    fn newcomer_for_every_second_of_many_topics_gets_them_all() {
        let partitions: BTreeMap<_, _> =
            (1..=10_000).map(|id| (PartitionId(id), TopicId(id))).collect();
        let all: BTreeSet<_> = partitions.values().copied().collect();
        let even: BTreeSet<_> = all.iter().copied().filter(|topic| topic.0 % 2 == 0).collect();
        let members = [
            Candidate {
                topics: &all,
                rack: "",
                assigned: partitions.keys().copied().collect(),
                may_gain: true,
            },
            Candidate { topics: &even, rack: "", assigned: Vec::new(), may_gain: true },
        ];
        assert_eq!(assign(&members, &partitions, |_, _| false)[1].len(), 5_000);
    }
}
