//! Tests the next membership change for given members, brokers and broker states.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::random::Random;

use super::*;
use crate::{BrokerRecord, Command, LaneReplica};

/// Brokers 1 to `count`, except those in `removed`, and one lane.
fn state(count: u32, removed: &[u32]) -> State {
    with_racks(count, removed, |_| "")
}

fn with_racks(count: u32, removed: &[u32], rack: impl Fn(u32) -> &'static str) -> State {
    let mut state = State::default();
    for id in 1..=count {
        let record = BrokerRecord::for_test(BrokerId(id), 1);
        let record = BrokerRecord { rack: rack(id).into(), ..record };
        state.apply(&Command::BrokerRegister { record });
    }
    let stays = (1..=count).find(|id| !removed.contains(id)).expect("one stays");
    let replica = LaneReplica { broker: BrokerId(stays), directory: DirectoryId(0) };
    state.apply(&Command::Boot { lanes: vec![Arc::from([replica])] });
    for &id in removed {
        state.apply(&Command::BrokerRemove { id: BrokerId(id) });
        assert!(state.is_removed(BrokerId(id)));
    }
    state
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
    Members { voters: ids(voters), learners: ids(learners), ..Members::default() }
}

/// Returns the next step that broker 1 takes as leader.
fn next(
    state: &State,
    members: &Members,
    silent: &[u32],
    behind: &[u32],
) -> Option<MembershipStep> {
    next_step(&Facts {
        leader: BrokerId(1),
        members,
        state,
        is_alive: &|id| !silent.contains(&id.0),
        is_caught_up: &|id| !behind.contains(&id.0),
    })
}

fn change(changes: &[MemberChange]) -> Option<MembershipStep> {
    Some(MembershipStep::Change(changes.to_vec()))
}

fn add(id: u64) -> MemberChange {
    MemberChange::AddVoter(ReplicaId(id))
}

fn learn(id: u64) -> MemberChange {
    MemberChange::AddLearner(ReplicaId(id))
}

fn remove(id: u64) -> MemberChange {
    MemberChange::Remove(ReplicaId(id))
}

#[test]
fn registered_broker_becomes_learner_and_is_promoted_when_caught_up_and_needed() {
    let three = members(&[1, 2, 3], &[]);
    assert_eq!(next(&state(3, &[]), &three, &[], &[]), None);
    assert_eq!(next(&state(4, &[]), &three, &[], &[]), change(&[learn(4)]));
    // Four voters survive no more failures than three.
    assert_eq!(next(&state(4, &[]), &members(&[1, 2, 3], &[4]), &[], &[]), None);
    // Five brokers need two more voters, which are added in one step.
    let five = state(5, &[]);
    assert_eq!(next(&five, &members(&[1, 2, 3], &[4]), &[], &[]), change(&[learn(5)]));
    let all = members(&[1, 2, 3], &[4, 5]);
    assert_eq!(next(&five, &all, &[], &[]), change(&[add(4), add(5)]));
    assert_eq!(next(&five, &all, &[], &[5]), None, "it lacks something");
    assert_eq!(next(&five, &all, &[4], &[]), None, "the broker is unreachable");
    assert_eq!(next(&five, &members(&[1, 2, 3, 4, 5], &[]), &[3, 4], &[]), None);
    // A cluster that grows from one broker.
    let two = state(2, &[]);
    assert_eq!(next(&two, &members(&[1], &[2]), &[], &[]), None);
    assert_eq!(next(&two, &members(&[1, 2], &[]), &[], &[]), None);
    let three = state(3, &[]);
    assert_eq!(next(&three, &members(&[1], &[2, 3]), &[], &[]), change(&[add(2), add(3)]));
    assert_eq!(next(&three, &members(&[1, 2], &[3]), &[], &[]), change(&[add(3)]));
}

#[test]
fn no_step_before_lanes_exist_or_during_a_joint_majority() {
    let early = State::with_brokers(2);
    // The third broker is configured, but has not registered yet.
    assert_eq!(next(&early, &members(&[1, 2, 3], &[]), &[], &[]), None);
    assert_eq!(next(&state(2, &[]), &members(&[1, 2, 3], &[]), &[3], &[]), None, "it may come");
    let mut joint = members(&[1, 2, 4], &[]);
    joint.voters_outgoing = [1, 2, 3].map(ReplicaId).to_vec();
    assert_eq!(next(&state(5, &[3]), &joint, &[], &[]), None);
}

#[test]
fn unreachable_voter_is_replaced_only_after_its_removal() {
    let four = members(&[1, 2, 3], &[4]);
    assert_eq!(next(&state(4, &[]), &four, &[3], &[]), None, "it may come back");
    let removed = state(4, &[3]);
    assert_eq!(next(&removed, &four, &[3], &[]), change(&[add(4), remove(3)]));
    assert_eq!(next(&removed, &four, &[3], &[4]), None, "it will have everything soon");
    // The voter leaves without a successor only if the remaining ones are reachable.
    assert_eq!(next(&removed, &four, &[3, 4], &[]), change(&[remove(3)]));
    assert_eq!(next(&removed, &four, &[2, 4], &[]), None, "one of two would be left");
    assert_eq!(next(&state(3, &[3]), &members(&[1, 2, 3], &[]), &[], &[]), change(&[remove(3)]));
    // A learner leaves without a successor.
    assert_eq!(next(&state(4, &[4]), &four, &[], &[]), change(&[remove(4)]));
}

#[test]
fn removed_but_reachable_voter_stays_until_a_successor_is_ready() {
    let four = members(&[1, 2, 3], &[4]);
    let removed = state(4, &[3]);
    assert_eq!(next(&removed, &four, &[4], &[]), None, "1 and 2 alone survive nothing");
    assert_eq!(next(&removed, &four, &[], &[]), change(&[add(4), remove(3)]));
    assert_eq!(next(&removed, &four, &[3, 4], &[]), change(&[remove(3)]), "it was stopped");
    // The group does not wait for a successor that has itself been removed.
    assert_eq!(next(&state(4, &[3, 4]), &four, &[4], &[]), change(&[remove(3)]));
    // Of two departing voters, the unreachable one is removed first. Two voters then remain, and a single one works
    // just as well.
    let both = state(4, &[2, 3]);
    assert_eq!(next(&both, &four, &[4], &[]), None);
    assert_eq!(next(&both, &four, &[3, 4], &[]), change(&[remove(3)]));
    assert_eq!(next(&both, &members(&[1, 2], &[4]), &[4], &[]), change(&[remove(2)]));
}

#[test]
fn removed_leader_transfers_leadership_first() {
    let removed = state(4, &[1]);
    let four = members(&[1, 2, 3], &[4]);
    assert_eq!(next(&removed, &four, &[], &[]), Some(MembershipStep::TransferLeadership));
    // No other voter exists, so a learner is promoted first.
    let two = state(2, &[1]);
    assert_eq!(next(&two, &members(&[1], &[2]), &[], &[]), change(&[add(2)]));
    assert_eq!(
        next(&two, &members(&[1, 2], &[]), &[], &[]),
        Some(MembershipStep::TransferLeadership)
    );
    assert_eq!(next(&two, &members(&[1], &[2]), &[2], &[]), None);
}

#[test]
fn surplus_voters_are_demoted_when_all_are_reachable() {
    let four = members(&[1, 2, 3, 4], &[]);
    assert_eq!(next(&state(4, &[]), &four, &[], &[]), change(&[learn(4)]));
    assert_eq!(next(&state(4, &[]), &four, &[2], &[]), None);
    let seven = members(&[1, 2, 3, 4, 5, 6, 7], &[]);
    assert_eq!(next(&state(7, &[]), &seven, &[], &[]), change(&[learn(7), learn(6)]));
    // After one of five brokers is removed, three voters are enough.
    let five = members(&[1, 2, 3, 4, 5], &[]);
    assert_eq!(next(&state(5, &[2]), &five, &[2], &[]), change(&[remove(2)]));
    let left = members(&[1, 3, 4, 5], &[]);
    assert_eq!(next(&state(5, &[2]), &left, &[], &[]), change(&[learn(5)]));
}

#[test]
fn new_voter_comes_from_a_rack_without_voters() {
    let racks = ["a", "b", "c", "a", "c"];
    let state = with_racks(5, &[3], |id| racks[id as usize - 1]);
    let four = members(&[1, 2, 3], &[4, 5]);
    assert_eq!(next(&state, &four, &[], &[]), change(&[add(5), remove(3)]));
}

#[test]
fn broker_removal_requires_a_reachable_majority_afterwards() {
    let can = |broker, members: &Members, state: &State, silent: &[u32]| {
        can_decide_without(BrokerId(broker), members, state, |id| !silent.contains(&id.0))
    };
    let three = members(&[1, 2, 3], &[]);
    assert!(can(3, &three, &state(3, &[]), &[3]));
    assert!(!can(3, &three, &state(3, &[]), &[2]), "one of two");
    let four = members(&[1, 2, 3], &[4]);
    assert!(can(3, &four, &state(4, &[]), &[2]), "the learner takes its place");
    assert!(!can(3, &four, &state(4, &[]), &[2, 4]));
    assert!(can(4, &four, &state(4, &[]), &[3, 4]));
}

#[test]
fn voter_removal_waits_for_its_only_successor() {
    let awaited = |broker, members: &Members, count, silent: &[u32]| {
        let is_alive = |id: BrokerId| !silent.contains(&id.0);
        unreachable_successor(BrokerId(broker), members, &state(count, &[]), is_alive)
    };
    let four = members(&[1, 2, 3], &[4]);
    assert_eq!(awaited(2, &four, 4, &[]), None);
    assert_eq!(awaited(2, &four, 4, &[4]), Some(BrokerId(4)), "1 and 3 alone survive nothing");
    assert_eq!(awaited(2, &four, 4, &[2, 4]), Some(BrokerId(4)), "a dead voter, too");
    assert_eq!(awaited(4, &four, 4, &[4]), None, "that one may go, and then the other");
    assert_eq!(awaited(2, &members(&[1, 2, 3], &[]), 3, &[2]), None, "nobody else will come");
    // After one of five brokers is removed, three voters are enough.
    assert_eq!(awaited(2, &members(&[1, 2, 3, 4, 5], &[]), 5, &[5]), None);
    assert_eq!(awaited(2, &members(&[1, 2, 3, 4, 5], &[6, 7]), 7, &[6]), None);
    let both = awaited(2, &members(&[1, 2, 3, 4, 5], &[6, 7]), 7, &[6, 7]);
    assert_eq!(both, Some(BrokerId(6)));
}

/// In random clusters with removed, unreachable and slow brokers, the steps converge on the desired number of voters.
/// No step turns a reachable majority into an unreachable one.
#[test]
fn random_steps_reach_the_wanted_voters_and_keep_a_reachable_majority() {
    let mut random = Random::new(5);
    let mut steps = 0;
    for round in 0..2_000 {
        let count = 1 + random.below(7) as u32;
        let first = 1 + random.below(u64::from(count)) as u32;
        let mut removed: Vec<u32> = (1..=count).filter(|_| random.below(4) == 0).collect();
        removed.truncate(count as usize - 1);
        let state = state(count, &removed);
        let mut now =
            Members::of_voters(&(1..=u64::from(first)).map(ReplicaId).collect::<Vec<_>>());
        let mut silent: Vec<u32> = (2..=count).filter(|_| random.below(3) == 0).collect();
        for turn in 0..40 {
            if turn == 20 {
                // All remaining brokers are reachable from here on.
                silent.retain(|id| removed.contains(id));
            }
            let is_alive = |id: &ReplicaId| !silent.contains(&(id.0 as u32));
            let has_reachable_quorum = |members: &Members| {
                2 * members.voters.iter().filter(|id| is_alive(id)).count() > members.voters.len()
            };
            // A reachable voter leads. A removed one leads only if there is no other.
            let mut could = now.voters.iter().filter(|id| is_alive(id)).map(|id| id.0 as u32);
            let Some(leader) = could.clone().find(|id| !removed.contains(id)).or(could.next())
            else {
                continue;
            };
            if !has_reachable_quorum(&now) {
                continue;
            }
            let facts = Facts {
                leader: BrokerId(leader),
                members: &now,
                state: &state,
                is_alive: &|id| is_alive(&member_id(id)),
                is_caught_up: &|_| true,
            };
            let Some(MembershipStep::Change(changes)) = next_step(&facts) else { continue };
            steps += 1;
            let mut then = now.clone();
            for change in changes {
                let (MemberChange::AddVoter(id)
                | MemberChange::AddLearner(id)
                | MemberChange::Remove(id)) = change;
                then.voters.retain(|it| *it != id);
                then.learners.retain(|it| *it != id);
                match change {
                    MemberChange::AddVoter(_) => then.voters.push(id),
                    MemberChange::AddLearner(_) => then.learners.push(id),
                    MemberChange::Remove(_) => {}
                }
            }
            then.voters.sort_unstable();
            then.learners.sort_unstable();
            assert!(then.is_valid(), "round {round}: {now:?} → {then:?}");
            assert!(
                has_reachable_quorum(&then),
                "round {round}: {now:?} → {then:?}, silent {silent:?}"
            );
            now = then;
        }
        let stay = count as usize - removed.len();
        let is_there = |id: &ReplicaId| !state.is_removed(BrokerId(id.0 as u32));
        let has_stuck = now.voters.iter().any(|id| !is_there(id));
        if !has_stuck {
            let awaits_third = stay == 2 && now.voters.len() == 1;
            assert!(
                awaits_third || now.voters.len() == voters_wanted(stay),
                "round {round}: {now:?}"
            );
            assert_eq!(now.all().len(), stay, "round {round}: {now:?}");
        }
    }
    assert!(steps > 2_000, "{steps}");
}
