//! Randomized tests over many seeds, with crashes, broken connections, slow disks, checkpoints and membership changes.
//! At the end all faults are healed, and the members must agree.

use std::panic::{AssertUnwindSafe, catch_unwind};

use corelog_base::planted::{self, Bug};

use super::rig::{Rig, id, mix};
use crate::raft::{MemberChange, Members};

const SEEDS: u64 = 400;

#[derive(Default, Debug)]
struct Totals {
    acknowledged: u64,
    leaders: u64,
    installs: u64,
    step_downs: u64,
    members: u64,
    crashes: u64,
    lost: u64,
}

fn members_of(rig: &Rig) -> Members {
    let newest = rig.nodes.values().filter_map(|node| node.group.as_ref());
    newest.max_by_key(|group| group.applied()).map(|group| group.members().clone()).unwrap()
}

fn act(rig: &mut Rig) {
    let node = 1 + rig.random.below(rig.nodes.len() as u64);
    let runs = rig.runs(node);
    match rig.random.below(1_000) {
        0..=7 if runs => rig.crash(node),
        8..=9 => (1..=rig.nodes.len() as u64).for_each(|node| rig.crash(node)),
        10..=49 if !runs => rig.start(node),
        50..=54 => {
            // Partitions the nodes into two sides, sometimes in one direction only.
            let is_one_way = rig.random.chance(1, 3);
            let sides = rig.random.next_u64();
            for from in 1..=rig.nodes.len() as u64 {
                for to in 1..=rig.nodes.len() as u64 {
                    let (a, b) = (sides >> from & 1, sides >> to & 1);
                    if a != b && (!is_one_way || a > b) {
                        rig.cut.insert((from, to));
                    }
                }
            }
        }
        55..=64 => rig.cut.clear(),
        65..=99 if runs => rig.checkpoint(node),
        100..=104 => {
            if let Some(leader) = rig.leader() {
                _ = rig.group(leader).transfer_leader(id(node));
            }
        }
        105..=114 => change_members(rig, node),
        115..=300 => {
            if let Some(leader) = rig.leader() {
                for _ in 0..1 + rig.random.below(3) {
                    rig.propose(leader);
                }
            }
        }
        _ => {}
    }
}

fn change_members(rig: &mut Rig, node: u64) {
    let Some(leader) = rig.leader() else { return };
    let mut changes = Vec::new();
    for at in 0..1 + rig.random.below(2) {
        let node = id(1 + (node + at) % rig.nodes.len() as u64);
        let voters = rig.group(leader).members().voters.len();
        changes.push(match rig.random.below(3) {
            0 => MemberChange::AddLearner(node),
            1 if voters > 2 => MemberChange::Remove(node),
            _ => MemberChange::AddVoter(node),
        });
    }
    _ = rig.change(leader, &changes);
}

fn live(seed: u64) -> (Rig, u64) {
    let mut random = corelog_base::io::random::Random::new(seed);
    let nodes = 3 + random.below(4);
    let voters = [1, 3, 3, 5][random.below(4) as usize].min(nodes);
    let mut rig = Rig::new(seed, nodes, voters);
    rig.is_disk_instant = false;
    rig.delay_max = 1 + random.below(6);
    rig.drop_percent = random.below(15);
    rig.double_percent = random.below(15);
    let disk_percent = 10 + random.below(90);
    let steps = 1_000 + random.below(1_000);
    for _ in 0..steps {
        rig.now += 1;
        rig.deliver();
        act(&mut rig);
        for node in 1..=nodes {
            if rig.runs(node) && rig.random.chance(9, 10) {
                rig.tick(node);
            }
            if rig.random.chance(disk_percent, 100) {
                let count = 1 + rig.random.below(4) as usize;
                rig.make_durable(node, count);
            }
        }
        if rig.random.chance(1, 20) {
            (1..=nodes).for_each(|node| rig.check_records(node));
        }
    }
    converge(&mut rig);
    let trace = rig.trace;
    (rig, trace)
}

/// Heals all faults. Within a bounded time there must be a leader that commits a command on all members.
fn converge(rig: &mut Rig) {
    rig.cut.clear();
    (rig.drop_percent, rig.double_percent, rig.delay_max) = (0, 0, 1);
    rig.is_disk_instant = true;
    for node in rig.nodes.keys().copied().collect::<Vec<_>>() {
        if !rig.runs(node) {
            rig.start(node);
        }
        rig.make_durable(node, usize::MAX);
    }
    let (mut proposed, mut proposer) = (None, None);
    for _ in 0..3_000 {
        rig.run(1);
        // A leader that is removed from the group never learns the outcome of its last proposals.
        if let Some(leader) = rig.leader()
            && (proposer != Some(leader)
                || proposed.is_none_or(|command| rig.seen.lost.contains(&command)))
        {
            (proposed, proposer) = (rig.propose(leader), Some(leader));
        }
        let members = members_of(rig);
        let is_acknowledged = proposed.is_some_and(|command| rig.is_acknowledged(command));
        if is_acknowledged && !members.is_joint() && rig.agreement(&members.all()).is_some() {
            rig.check_lost();
            for node in rig.nodes.keys().copied().collect::<Vec<_>>() {
                rig.check_records(node);
            }
            return;
        }
    }
    let status: Vec<_> = rig.nodes.values().map(|node| (&node.group, node.chain)).collect();
    panic!("no agreement after all was healed: {:?} {status:?}", members_of(rig));
}

#[test]
fn committed_commands_are_never_lost_reordered_or_duplicated() {
    let mut totals = Totals::default();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let (rig, _) = live(seed);
        let seen = rig.seen;
        totals.acknowledged += seen.acknowledged;
        totals.leaders += seen.leaders.len() as u64;
        totals.installs += seen.installs;
        totals.step_downs += seen.step_downs;
        totals.members += seen.members;
        totals.crashes += seen.crashes;
        totals.lost += seen.lost.len() as u64;
    }
    println!("{SEEDS} seeds: {totals:?}");
    assert!(totals.acknowledged > 20_000 && totals.leaders > 2_000, "{totals:?}");
    assert!(totals.installs > 200 && totals.members > 500, "{totals:?}");
    assert!(totals.crashes > 2_000 && totals.lost > 50, "{totals:?}");
}

#[test]
fn two_runs_of_a_seed_are_equal() {
    for seed in 0..20 {
        assert_eq!(live(seed).1, live(seed).1, "seed {seed}");
    }
    assert_ne!(mix(live(1).1, 0), mix(live(2).1, 0));
}

/// The first seed that detects the bug.
fn caught(bug: Bug) -> Option<u64> {
    let fails =
        |seed: &u64| planted::with(bug, || catch_unwind(AssertUnwindSafe(|| live(*seed))).is_err());
    (0..SEEDS).find(fails)
}

#[test]
fn every_planted_consensus_bug_is_caught() {
    for &bug in Bug::CONSENSUS {
        let seed = caught(bug);
        println!("{bug:?}: caught with seed {seed:?}");
        assert!(seed.is_some(), "{bug:?} was not caught");
    }
}
