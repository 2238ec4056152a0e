//! Demotes a dead broker from voter to learner in the metadata group.
//!
//! ```text
//! voters 1 2 (3), learner 4    ──► voters 1 2 4, learner (3)       (n): dead
//! voters 1 2 3 4 (5)           ──► voters 1 2 3, learners 4 (5)
//! ```
//! A group of five voters, one of them dead, survives one more failure. So does a group of three live voters. Shrinking
//! to three is still better, because it leaves a live learner that can replace the next voter that fails. When the dead
//! broker returns, `membership.rs` restores five voters.

use std::cmp::Reverse;

use corelog_protocol::ids::BrokerId;

use crate::membership::{Facts, broker_of, is_majority_alive, member_id};
use crate::raft::{MemberChange, ReplicaId};

/// Returns the change that demotes a dead voter. If there is no such change, returns one that spreads the voters over
/// the racks. `has_lasted` returns whether a broker has been present long enough to be made a voter for the sake of
/// rack diversity.
pub(super) fn next_change(
    facts: &Facts<'_>,
    is_dead: &dyn Fn(BrokerId) -> bool,
    has_lasted: &dyn Fn(BrokerId) -> bool,
) -> Option<Vec<MemberChange>> {
    let brokers = |ids: &[ReplicaId]| ids.iter().copied().filter_map(broker_of).collect::<Vec<_>>();
    let voters = brokers(&facts.members.voters);
    // Unregistered members are joining or leaving. Wait until `membership.rs` has handled them.
    if facts.members.is_joint() || voters.iter().any(|id| facts.state.broker(*id).is_none()) {
        return None;
    }

    let mut learners = brokers(&facts.members.learners);
    learners.retain(|id| facts.state.broker(*id).is_some() && !facts.state.is_draining(*id));
    let group = Group { facts, voters, learners };

    let is_gone = |id: &BrokerId| *id != facts.leader && is_dead(*id) && !facts.works(*id);
    let (promoted, demoted) = match group.voters.iter().copied().find(is_gone) {
        Some(dead) => match group.successor(dead) {
            Some(successor) => (Some(successor), vec![dead]),
            None => (None, group.shrink(dead)?),
        },
        None => {
            let (from, to) = group.spread().filter(|(_, to)| has_lasted(*to))?;
            (Some(to), vec![from])
        }
    };

    // Committing the change needs a working majority of both the old and the new voters.
    let staying = group.voters.iter().copied().filter(|id| !demoted.contains(id));
    let next: Vec<BrokerId> = staying.chain(promoted).collect();
    let works = |id: BrokerId| id == facts.leader || facts.works(id);
    if !is_majority_alive(&group.voters, works) || !is_majority_alive(&next, works) {
        return None;
    }

    let promotion = promoted.map(|id| MemberChange::AddVoter(member_id(id)));
    let demotions = demoted.into_iter().map(|id| MemberChange::AddLearner(member_id(id)));
    Some(promotion.into_iter().chain(demotions).collect())
}

struct Group<'a> {
    facts: &'a Facts<'a>,
    voters: Vec<BrokerId>,
    /// The learners that are neither removed nor drained.
    learners: Vec<BrokerId>,
}

impl Group<'_> {
    fn voters_except(&self, except: BrokerId) -> Vec<BrokerId> {
        self.voters.iter().copied().filter(|id| *id != except).collect()
    }

    /// Number of voters in the broker's rack, not counting `except`.
    fn in_rack(&self, of: BrokerId, except: BrokerId) -> usize {
        self.facts.in_rack(of, &self.voters_except(except))
    }

    fn successor(&self, of: BrokerId) -> Option<BrokerId> {
        self.facts.candidates(&self.learners, &self.voters_except(of)).first().copied()
    }

    /// Chooses the voters to demote, including the dead one. The number of remaining voters is odd, and at least three.
    fn shrink(&self, dead: BrokerId) -> Option<Vec<BrokerId>> {
        if self.voters.len() <= 3 {
            return None;
        }
        if self.voters.len().is_multiple_of(2) {
            return Some(vec![dead]);
        }
        let others =
            self.voters.iter().copied().filter(|id| ![dead, self.facts.leader].contains(id));
        let second = others.min_by_key(|id| {
            (
                (self.facts.is_alive)(*id),
                !self.facts.state.is_draining(*id),
                Reverse(self.in_rack(*id, dead)),
                Reverse(*id),
            )
        })?;
        Some(vec![dead, second])
    }

    /// Finds a voter in a crowded rack and a learner in an emptier one. This is how a rack that has come back regains
    /// its votes.
    fn spread(&self) -> Option<(BrokerId, BrokerId)> {
        let may_move =
            |id: &BrokerId| *id != self.facts.leader && !self.facts.state.is_draining(*id);
        let others = self.voters.iter().copied().filter(may_move);
        let from = others.max_by_key(|id| self.in_rack(*id, *id))?;
        let to = self.successor(from)?;
        (self.in_rack(to, from) < self.in_rack(from, from)).then_some((from, to))
    }
}
