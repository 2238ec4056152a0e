use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::random::Random;
use corelog_protocol::ids::{LaneId, Lsn};

use super::*;

const LANE: LaneId = LaneId(5);
const START: Monotonic = Monotonic(1_000);

fn at(epoch: u64, end: u64) -> Position {
    Position { epoch: Epoch(epoch), end: Lsn(end) }
}

fn set(brokers: &[u32]) -> Arc<[LaneReplica]> {
    let replica = |&id: &u32| LaneReplica { broker: BrokerId(id), directory: DirectoryId(0) };
    brokers.iter().map(replica).collect()
}

/// A lane fenced at epoch 9.
fn lane(brokers: &[u32]) -> LaneRecord {
    LaneRecord { epoch: Epoch(9), ..LaneRecord::new(LANE, set(brokers)) }
}

fn answer(readable_end: Position, acked_bound: Position) -> FenceAnswer {
    FenceAnswer {
        lane: LANE,
        epoch: Epoch(9),
        readable_end,
        acked_bound,
        is_repairing: false,
        loss: corelog_replica::Loss::None,
    }
}

/// Builds a fence from these responses: (broker, readable end, acked bound).
fn fence(answers: &[(u32, Position, Position)]) -> Fence {
    let mut fence = Fence::new(Epoch(9), START);
    for (broker, has, perhaps) in answers {
        fence.on_answer(BrokerId(*broker), &answer(*has, *perhaps), START);
    }
    fence
}

/// The elected leader if all brokers are reachable and the wait for the preferred leader is over.
fn named(fence: &Fence, lane: &LaneRecord) -> Option<(u32, Position)> {
    let mut fence = fence.clone();
    _ = fence.decide(lane, START, |_| true, |_| false, &[]);
    named_at(&mut fence, lane, START + PREFERRED_WAIT, |_| true)
}

fn named_at(
    fence: &mut Fence,
    lane: &LaneRecord,
    now: Monotonic,
    is_alive: impl Fn(BrokerId) -> bool,
) -> Option<(u32, Position)> {
    match fence.decide(lane, now, is_alive, |_| false, &[])? {
        Command::LaneLeader { lane: LANE, epoch: Epoch(9), broker, position } => {
            Some((broker.0, position))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn example_in_the_module_documentation_holds() {
    let (a, b, c) =
        ((1, at(2, 40), at(2, 40)), (2, at(2, 31), at(2, 35)), (3, at(1, 90), at(1, 90)));
    let lane = lane(&[2, 3, 1]);
    assert_eq!(named(&fence(&[a, b, c]), &lane), Some((1, at(2, 40))));
    assert_eq!(named(&fence(&[a, b]), &lane), Some((1, at(2, 40))));
    assert_eq!(named(&fence(&[a, c]), &lane), Some((1, at(2, 40))));
    assert_eq!(named(&fence(&[b, c]), &lane), None, "B may have acknowledged up to (2, 35)");
    assert_eq!(named(&fence(&[a]), &lane), None);
}

#[test]
fn empty_lane_elects_its_preferred_leader() {
    let empty = Position::default();
    let lane = lane(&[3, 1, 2]);
    let mut fence = fence(&[(1, empty, empty), (3, empty, empty)]);
    assert_eq!(named_at(&mut fence, &lane, START, |_| true), Some((3, empty)));
}

#[test]
fn longest_readable_log_leads_after_all_tails_were_torn() {
    let torn = |broker, end| (broker, at(1, end), at(1, 8));
    let lane = lane(&[1, 2, 3]);
    assert_eq!(named(&fence(&[torn(1, 5), torn(2, 6)]), &lane), None);
    assert_eq!(named(&fence(&[torn(1, 5), torn(2, 6), torn(3, 4)]), &lane), Some((2, at(1, 6))));
}

#[test]
fn replica_with_unbounded_corruption_needs_a_quorum_of_the_others() {
    let hole = (1, at(1, 5), at(4, u64::MAX));
    let lane = lane(&[1, 2, 3]);
    let whole = |broker, end| (broker, at(3, end), at(3, end));
    assert_eq!(named(&fence(&[hole, whole(2, 9)]), &lane), None);
    assert_eq!(named(&fence(&[hole, whole(2, 9), whole(3, 9)]), &lane), Some((2, at(3, 9))));
}

#[test]
fn previous_replica_set_counts_until_the_reassignment_is_complete() {
    let mut lane = lane(&[2, 3, 4]);
    lane.previous_replicas = Some(set(&[1, 2, 3]));
    let long = at(2, 50);
    let short = at(2, 40);
    // This is a quorum of the new set only, so brokers 1 and 2 may have committed more.
    let fence = |answers: &[(u32, Position)]| {
        let both = |&(broker, has): &(u32, Position)| (broker, has, has);
        super::tests::fence(&answers.iter().map(both).collect::<Vec<_>>())
    };
    assert_eq!(named(&fence(&[(3, short), (4, short)]), &lane), None);
    assert_eq!(named(&fence(&[(3, short), (4, short), (1, long)]), &lane), None, "1 has left");
    let all = fence(&[(3, short), (4, short), (2, long)]);
    assert_eq!(named(&all, &lane), Some((2, long)));
    lane.previous_replicas = None;
    assert_eq!(named(&fence(&[(3, short), (4, short)]), &lane), Some((3, short)));
}

#[test]
fn preferred_leader_is_awaited_while_reachable_and_for_a_limited_time() {
    let lane = lane(&[1, 2, 3]);
    let answers = [(2, at(2, 7), at(2, 7)), (3, at(2, 5), at(2, 5))];
    let mut open = fence(&answers);
    assert_eq!(named_at(&mut open.clone(), &lane, START, |id| id.0 != 1), Some((2, at(2, 7))));
    assert_eq!(named_at(&mut open, &lane, START, |_| true), None);
    assert_eq!(open.preferred_wait_until(&lane), Some(START + PREFERRED_WAIT));
    // The preferred leader qualifies and is elected immediately, although broker 2 has more entries.
    let mut with_it = open.clone();
    with_it.on_answer(BrokerId(1), &answer(at(2, 6), at(2, 6)), START);
    assert_eq!(named_at(&mut with_it, &lane, START, |_| true), Some((1, at(2, 6))));
    // The preferred leader responds, but cannot lead until it has fetched its missing entries.
    let mut behind = open.clone();
    behind.on_answer(BrokerId(1), &answer(at(2, 4), at(2, 4)), START);
    assert_eq!(named_at(&mut behind, &lane, START, |_| true), None);
    behind.on_answer(BrokerId(1), &answer(at(2, 7), at(2, 7)), START);
    assert_eq!(named_at(&mut behind, &lane, START, |_| true), Some((1, at(2, 7))));
    let late = START + PREFERRED_WAIT;
    assert_eq!(named_at(&mut open, &lane, late, |_| true), Some((2, at(2, 7))));
    assert_eq!(named_at(&mut open, &lane, late, |id| id.0 == 1), None, "who may lead is gone");
}

#[test]
fn failed_leaders_are_elected_last() {
    let lane = lane(&[1, 2, 3]);
    let (own, rest, less) = (at(8, 41), at(7, 40), at(7, 30));
    let decide = |fence: &mut Fence, now, in_vain: &[u32]| {
        let in_vain: Vec<BrokerId> = in_vain.iter().copied().map(BrokerId).collect();
        match fence.decide(&lane, now, |_| true, |_| false, &in_vain) {
            Some(Command::LaneLeader { broker, .. }) => Some(broker.0),
            _ => None,
        }
    };
    // Nothing above (7, 40) is committed, since 2 and 3 do not have it.
    let mut all = fence(&[(1, own, own), (2, rest, rest), (3, rest, rest)]);
    assert_eq!(decide(&mut all, START, &[]), Some(1));
    assert_eq!(decide(&mut all, START, &[1]), Some(2));
    assert_eq!(decide(&mut all, START, &[1, 2]), Some(3));
    assert_eq!(decide(&mut all, START, &[2, 3, 1]), Some(2), "that was the longest ago");
    // Broker 3 is missing entries, and broker 2 has not responded yet.
    let mut some = fence(&[(1, own, own), (3, less, less)]);
    assert_eq!(decide(&mut some, START, &[1]), None);
    assert_eq!(decide(&mut some, START + PREFERRED_WAIT, &[1]), Some(1));
}

#[test]
fn earlier_answers_stay_valid_after_corruption() {
    let lane = lane(&[1, 2, 3]);
    let mut fence = fence(&[(1, at(2, 9), at(2, 9)), (2, at(2, 5), at(2, 5))]);
    // Corruption on broker 2: it can read less, and its new bound covers entries that it previously denied having.
    fence.on_answer(BrokerId(2), &answer(at(2, 3), at(2, u64::MAX)), START);
    assert_eq!(named(&fence, &lane), Some((1, at(2, 9))));
    // Corruption on broker 1: it can no longer be elected on the strength of entries that it could read before.
    fence.on_answer(BrokerId(1), &answer(at(2, 4), at(2, 9)), START);
    assert_eq!(named(&fence, &lane), None);
}

/// Each entry is corrupt on one of three disks. Broker 2, the preferred leader, has the shortest log.
#[test]
fn answers_during_a_repair_do_not_lower_the_readable_end() {
    let lane = lane(&[2, 1, 3]);
    let whole = at(2, 9);
    let repairing = |has| FenceAnswer { is_repairing: true, ..answer(has, whole) };
    let mut fence = fence(&[(2, at(2, 6), at(2, 6))]);
    fence.on_answer(BrokerId(1), &repairing(at(2, 3)), START);
    fence.on_answer(BrokerId(3), &repairing(at(2, 4)), START);
    assert_eq!(named(&fence, &lane), None, "what they have is not known yet");
    fence.on_answer(BrokerId(1), &answer(whole, whole), START);
    fence.on_answer(BrokerId(3), &answer(whole, whole), START);
    assert_eq!(named(&fence, &lane), Some((1, whole)));
}

#[test]
fn answers_of_other_epochs_and_repeated_answers_are_ignored() {
    let lane = lane(&[1, 2, 3]);
    let mut fence = fence(&[(1, at(2, 9), at(2, 9))]);
    let later = START + Nanos::from_secs(1);
    let old = FenceAnswer { epoch: Epoch(8), ..answer(at(1, 1), at(1, 1)) };
    fence.on_answer(BrokerId(2), &old, later);
    fence.on_answer(BrokerId(1), &answer(at(2, 9), at(2, 9)), later);
    assert_eq!((fence.changed_at(), fence.has_quorum(&lane)), (START, false));
    fence.on_answer(BrokerId(2), &answer(at(1, 1), at(1, 1)), later);
    assert_eq!((fence.changed_at(), fence.has_quorum(&lane)), (later, true));
    let other_epoch = LaneRecord { epoch: Epoch(10), ..lane.clone() };
    assert_eq!(named(&fence, &other_epoch), None);
    let leader = crate::LaneLeader { broker: BrokerId(1), position: at(2, 9) };
    assert_eq!(named(&fence, &LaneRecord { leader: Some(leader), ..lane }), None);
}

/// A direct definition of rule 6: returns true if, given these responses, an entry at position `above` may have been
/// committed on this replica set. Such an entry was acknowledged by a quorum, and is readable on at least one replica,
/// because corruption affects only a minority.
fn may_be_committed(
    set: &[LaneReplica],
    answers: &[(u32, Position, Position)],
    above: Position,
) -> bool {
    let of = |broker: BrokerId| answers.iter().filter(move |(from, ..)| *from == broker.0);
    (0..1u32 << set.len()).any(|subset| {
        let chosen = |at: &usize| subset >> at & 1 == 1;
        let quorum: Vec<BrokerId> =
            (0..set.len()).filter(chosen).map(|at| set[at].broker).collect();
        quorum.len() > set.len() / 2
            && quorum.iter().all(|&id| of(id).all(|(_, _, perhaps)| *perhaps >= above))
            && quorum.iter().any(|&id| of(id).all(|(_, has, _)| *has >= above))
    })
}

/// Compares the fence with that definition for many random responses. Returns the first contradiction.
fn contradiction(seed: u64, rounds: u32) -> Option<String> {
    let mut random = Random::new(seed);
    let (mut allowed, mut refused) = (0, 0);
    let universe: Vec<Position> =
        (1..4).flat_map(|epoch| (1..5).map(move |end| at(epoch, end))).collect();
    for _ in 0..rounds {
        let size = 3 + random.below(3) as u32;
        let members: Vec<u32> = (1..=size).collect();
        let mut lane = lane(&members);
        if random.chance(1, 2) {
            let others: Vec<u32> = (0..3).map(|n| n + random.below(3) as u32 * 2 + 1).collect();
            if crate::lane::is_valid_replica_set(&set(&others)) {
                lane.previous_replicas = Some(set(&others));
            }
        }
        let mut answers = Vec::new();
        for _ in 0..random.below(u64::from(size) + 3) {
            let has = universe[random.below(universe.len() as u64) as usize];
            let other = universe[random.below(universe.len() as u64) as usize];
            let perhaps = if random.chance(1, 2) { has } else { has.max(other) };
            answers.push((1 + random.below(u64::from(size) + 2) as u32, has, perhaps));
        }
        let mut fence = fence(&answers);
        let is_odd = sets_of(&lane).all(|set| set.len() % 2 == 1);
        for &position in &universe {
            let lost =
                universe.iter().copied().filter(|above| *above > position).find(|above| {
                    sets_of(&lane).any(|set| may_be_committed(set, &answers, *above))
                });
            let covers = fence.has_all_committed(&lane, position);
            *(if covers { &mut allowed } else { &mut refused }) += 1;
            if covers && lost.is_some() {
                return Some(format!("{lane:?} {answers:?}: {position:?} loses {lost:?}"));
            }
            // The fence must not refuse needlessly either. The last position is exempt, because nothing above it could
            // be lost.
            let is_last = Some(&position) == universe.last();
            if !covers && lost.is_none() && is_odd && !is_last {
                return Some(format!("{lane:?} {answers:?}: {position:?} would lose nothing"));
            }
        }
        let ready = lane.replicas.iter().any(|one| {
            let newest = answers.iter().rev().find(|(from, ..)| *from == one.broker.0);
            newest.is_some_and(|(_, has, _)| fence.has_all_committed(&lane, *has))
        });
        let chosen = named(&fence, &lane);
        assert_eq!(chosen.is_some(), ready, "{lane:?} {answers:?}");
        if let Some((broker, position)) = chosen {
            let newest = answers.iter().rev().find(|(from, ..)| *from == broker).unwrap();
            assert_eq!(newest.1, position, "named for what it has");
            assert!(lane.replica(BrokerId(broker)).is_some(), "of the present set");
            assert!(fence.has_all_committed(&lane, position));
            assert!(
                fence.decide(&lane, START, |_| false, |_| false, &[]).is_none(),
                "nobody is alive"
            );
        }
    }
    assert!(2 * allowed > rounds && refused > rounds, "{allowed} and {refused}: little was tried");
    None
}

fn sets_of(lane: &LaneRecord) -> impl Iterator<Item = &[LaneReplica]> {
    std::iter::once(&lane.replicas[..]).chain(lane.previous_replicas.as_deref())
}

#[test]
fn elected_leader_has_every_entry_that_may_be_committed() {
    for seed in 1..5 {
        println!("seed {seed}");
        assert_eq!(contradiction(seed, 3_000), None);
    }
}

#[test]
fn election_without_the_previous_replicas_contradicts_the_definition() {
    let found =
        corelog_base::planted::with(Bug::PreviousReplicasNotAsked, || contradiction(1, 3_000));
    assert!(found.is_some());
}
