//! Membership of brokers in the metadata's Raft group, as voters or learners. This is pure logic: the group's leader
//! asks for the next step, and takes one step at a time.
//!
//! ```text
//! registered ──► learner ──caught up, reachable, and a voter is missing──► voter
//!                   ▲  └──────────────── removed ──► no member ◄── removed ──┘
//!                   └─── more voters than wanted, all of them reachable ─────┘
//! ```
//! A cluster of three or four brokers has three voters, and a larger one has five. A group with an even number of
//! voters tolerates the same number of failures as a group with one voter fewer. A group that already has two voters
//! keeps both, but a sole voter waits for a third broker before adding voters.
//!
//! A removed voter and its successor are swapped in one step, using joint consensus. This module never demotes a voter
//! for being unreachable: `healing/votes.rs` does that after a while.

use corelog_protocol::ids::BrokerId;

use super::broker::BROKERS_MAX;
use super::raft::{MEMBERS_MAX, MemberChange, Members, ReplicaId};
use super::state::State;

const _: () = assert!(2 * BROKERS_MAX <= MEMBERS_MAX);

/// The leader's next step in changing the membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipStep {
    /// Propose this membership change.
    Change(Vec<MemberChange>),
    /// Transfer leadership first, because the leader itself has to leave the group.
    TransferLeadership,
}

/// The facts on which the next step depends.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    pub leader: BrokerId,
    pub members: &'a Members,
    pub state: &'a State,
    /// True for brokers with recent contact.
    pub is_alive: &'a dyn Fn(BrokerId) -> bool,
    /// True for brokers that have every committed entry.
    pub is_caught_up: &'a dyn Fn(BrokerId) -> bool,
}

/// Number of voters in a cluster with this many brokers.
pub const fn voters_wanted(brokers: usize) -> usize {
    match brokers {
        0..=2 => brokers,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Returns the next step, if one is due and possible now. Not called while a membership change is in flight.
pub fn next_step(facts: &Facts<'_>) -> Option<MembershipStep> {
    let Facts { members, state, .. } = *facts;
    // Change nothing during joint consensus, or before the cluster has lanes. The configured initial brokers are
    // members before they register, and the lanes exist once all of them have registered.
    if members.is_joint() || state.lanes().is_empty() {
        return None;
    }

    let all = members.all();
    if let Some(new) =
        state.brokers().map(|broker| broker.id).find(|id| !all.contains(&member_id(*id)))
    {
        return Some(MembershipStep::Change(vec![MemberChange::AddLearner(member_id(new))]));
    }

    // Removed brokers leave first, so that the steps below count only members that stay.
    let (voters, leaving) = split_removed(&members.voters, state);
    let (learners, gone) = split_removed(&members.learners, state);
    let wanted = voters_wanted(voters.len() + learners.len());
    if !leaving.is_empty() {
        return facts.replace_removed_voter(&leaving, &voters, &learners, wanted);
    }
    if let Some(gone) = gone.first() {
        return Some(MembershipStep::Change(vec![MemberChange::Remove(member_id(*gone))]));
    }

    if voters.len() < wanted {
        // Keep the number of voters odd. With only two voters, stopping either one would stop the cluster.
        let count = if voters.len().is_multiple_of(2) { 1 } else { 2 };
        let mut next = facts.candidates(&learners, &voters);
        next.retain(|id| !state.is_draining(*id));
        let changes: Vec<MemberChange> =
            next.iter().take(count).map(|id| MemberChange::AddVoter(member_id(*id))).collect();
        return (changes.len() == count).then_some(MembershipStep::Change(changes));
    }

    // Fewer voters tolerate fewer failures, so demote a voter only if all voters are reachable.
    if voters.len() > wanted && voters.iter().all(|id| (facts.is_alive)(*id)) {
        let count = if voters.len().is_multiple_of(2) { 1 } else { 2.min(voters.len() - wanted) };
        let others = voters.iter().rev().filter(|id| **id != facts.leader);
        let demote = others.take(count).map(|id| MemberChange::AddLearner(member_id(*id)));
        return Some(MembershipStep::Change(demote.collect()));
    }
    None
}

/// True if the group can still commit after this broker is removed. A majority of the remaining voters must be
/// reachable; a reachable learner may take the place of the removed voter.
pub fn can_decide_without(
    broker: BrokerId,
    members: &Members,
    state: &State,
    is_alive: impl Fn(BrokerId) -> bool,
) -> bool {
    let others = |ids: &[ReplicaId]| {
        let (mut stay, _) = split_removed(ids, state);
        stay.retain(|id| *id != broker);
        stay
    };
    let mut voters = others(&members.voters);
    let learners = others(&members.learners);
    let wanted = voters_wanted(voters.len() + learners.len());
    if voters.len() < wanted {
        voters.extend(learners.iter().find(|id| is_alive(**id)));
    }
    is_majority_alive(&voters, &is_alive)
}

/// Returns the unreachable learner that would replace this voter if the voter were removed now. Returns `None` if a
/// reachable learner can replace the voter, or if no replacement is needed.
///
/// Without a successor, the number of voters would become even. A majority would then need as many votes as before,
/// although there is one voter fewer.
pub fn unreachable_successor(
    broker: BrokerId,
    members: &Members,
    state: &State,
    is_alive: impl Fn(BrokerId) -> bool,
) -> Option<BrokerId> {
    let (voters, _) = split_removed(&members.voters, state);
    let (learners, _) = split_removed(&members.learners, state);
    // Removing a learner needs no successor. This matters because a broker that has failed permanently must be
    // removable.
    if !voters.contains(&broker) || learners.iter().any(|id| is_alive(*id)) {
        return None;
    }
    let left = voters.len() - 1;
    let is_short = left < voters_wanted(left + learners.len());
    learners.first().copied().filter(|_| is_short)
}

impl Facts<'_> {
    /// Removes one voter whose broker was removed from the cluster.
    fn replace_removed_voter(
        &self,
        leaving: &[BrokerId],
        voters: &[BrokerId],
        learners: &[BrokerId],
        wanted: usize,
    ) -> Option<MembershipStep> {
        let next = self.candidates(learners, voters);
        let is_short = voters.len() < wanted;
        // Remove unreachable voters first, because they do not vote anyway.
        let others = leaving.iter().copied().filter(|id| *id != self.leader);
        let Some(goes) = others.min_by_key(|id| (self.is_alive)(*id)) else {
            if voters.iter().any(|id| (self.is_alive)(*id)) {
                return Some(MembershipStep::TransferLeadership);
            }
            // The leader itself has to leave, but no other voter could lead instead, so promote a learner first.
            return next
                .first()
                .map(|id| MembershipStep::Change(vec![MemberChange::AddVoter(member_id(*id))]));
        };

        let takes_its_place = next.first().copied().filter(|_| is_short);
        // There are two reasons to wait for a successor. If a learner is reachable, it will catch up soon. If all
        // learners are unreachable, keep the departing voter as long as it is reachable and makes the number of voters
        // odd. Without that voter, the group would survive one failure fewer.
        let is_soon = learners.iter().any(|id| (self.is_alive)(*id));
        let are_odd = !(leaving.len() + voters.len()).is_multiple_of(2);
        let is_needed = !learners.is_empty() && are_odd && (self.is_alive)(goes);
        if is_short && takes_its_place.is_none() && (is_soon || is_needed) {
            return None;
        }

        let stay = leaving.iter().chain(voters).copied().filter(|id| *id != goes);
        let left: Vec<BrokerId> = stay.chain(takes_its_place).collect();
        // A majority of the remaining voters must be alive. Otherwise the group could not commit anything afterwards,
        // not even a change that undoes this one.
        if !is_majority_alive(&left, self.is_alive) {
            return None;
        }
        let add = takes_its_place.map(|id| MemberChange::AddVoter(member_id(id)));
        Some(MembershipStep::Change(
            add.into_iter().chain([MemberChange::Remove(member_id(goes))]).collect(),
        ))
    }

    /// Learners that can become voters now. Those in racks with the fewest voters come first. Drained learners come
    /// last, because an operator is about to stop them. They are used only to replace a removed voter.
    pub(crate) fn candidates(&self, learners: &[BrokerId], voters: &[BrokerId]) -> Vec<BrokerId> {
        let mut could: Vec<BrokerId> =
            learners.iter().copied().filter(|id| self.works(*id)).collect();
        could.sort_by_key(|id| (self.state.is_draining(*id), self.in_rack(*id, voters), *id));
        could
    }

    /// True if the broker is reachable, and has every committed entry.
    pub(crate) fn works(&self, id: BrokerId) -> bool {
        (self.is_alive)(id) && (self.is_caught_up)(id)
    }

    /// Number of these voters in the broker's rack. 0 for a broker without a rack.
    pub(crate) fn in_rack(&self, of: BrokerId, voters: &[BrokerId]) -> usize {
        let rack = |id: BrokerId| self.state.broker(id).map_or("", |record| &record.rack);
        voters.iter().filter(|id| !rack(of).is_empty() && rack(**id) == rack(of)).count()
    }
}

/// Splits members into remaining brokers and removed ones.
fn split_removed(ids: &[ReplicaId], state: &State) -> (Vec<BrokerId>, Vec<BrokerId>) {
    // Every member id is a broker id.
    let brokers = ids.iter().copied().filter_map(broker_of);
    brokers.partition(|id| !state.is_removed(*id))
}

pub(crate) fn is_majority_alive(voters: &[BrokerId], is_alive: impl Fn(BrokerId) -> bool) -> bool {
    2 * voters.iter().filter(|id| is_alive(**id)).count() > voters.len()
}

/// A broker's member id, which has the same number as its broker id. The member id does not change when empty disks
/// replace lost ones.
pub fn member_id(id: BrokerId) -> ReplicaId {
    ReplicaId(u64::from(id.0))
}

/// The broker with this member id, or `None` if the number is not a valid broker id.
pub fn broker_of(id: ReplicaId) -> Option<BrokerId> {
    u32::try_from(id.0).ok().map(BrokerId)
}

#[cfg(test)]
mod tests;
