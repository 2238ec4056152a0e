//! Randomized runs of three replicas over many seeds, with crashes, torn writes, one corrupt entry and late messages.
//! Then all faults are healed, and the lane must commit entries again.

use std::panic::{AssertUnwindSafe, catch_unwind};

use corelog_base::io::time::Nanos;
use corelog_base::lane_log::LaneLog;
use corelog_base::planted::{self, Bug};
use corelog_protocol::ids::{BrokerId, Epoch};

use super::world::{Totals, World};

const SEEDS: u64 = 3_000;
const STEPS: u64 = 400;

fn act(world: &mut World) {
    let id = world.any();
    let is_up = world.is_up(id);
    match world.random.below(100) {
        0..=1 if is_up => {
            world.crash(id);
            if world.random.chance(1, 6) {
                world.corrupt(id);
            }
        }
        2 if world.random.chance(1, 4) => {
            for id in world.ids() {
                world.crash(id);
            }
        }
        3..=9 if !is_up => world.start(id),
        10..=12 if world.random.chance(1, 3) => world.enter(),
        13..=20 => world.name(),
        21..=34 => world.see(id),
        35..=50 => world.complete(id),
        51..=62 => world.flush(id),
        63..=70 => produce(world, id),
        71..=72 => tick(world, id),
        73 if !world.net.is_empty() => {
            let at = world.random.below(world.net.len() as u64) as usize;
            world.net.swap_remove(at);
        }
        _ if !world.net.is_empty() => {
            // Seven of eight messages are delivered in order, as on a connection.
            let is_any = world.random.chance(1, 8);
            let at = if is_any { world.random.below(world.net.len() as u64) as usize } else { 0 };
            let keeps = world.random.chance(1, 20);
            world.deliver(at, keeps);
        }
        _ => {}
    }
}

fn tick(world: &mut World, id: BrokerId) {
    world.now = world.now + Nanos::from_millis(100);
    for peer in world.ids() {
        world.with(id, |replica, _, now| replica.on_contact(peer, now));
    }
    world.with(id, |replica, disk, now| replica.on_tick(disk, now));
}

fn produce(world: &mut World, id: BrokerId) {
    let serving = world.nodes[&id].replica.as_ref().and_then(|replica| replica.serving_epoch());
    if let Some(epoch) = serving {
        world.append(id, epoch);
        world.with(id, |_, _, _| {});
    }
}

/// Starts all replicas and delivers every message. The lane must get a leader and commit entries.
fn heal(world: &mut World) {
    world.net.clear();
    for id in world.ids() {
        if !world.is_up(id) {
            world.start(id);
        }
    }
    let before = world.committed();
    for round in 0..400 {
        if world.committed() > before + 2 {
            break;
        }
        // The controller enters another epoch if this one gets no leader.
        if round % 80 == 79 {
            world.enter();
        }
        for id in world.ids() {
            world.see(id);
            for _ in 0..2 {
                world.complete(id);
                world.flush(id);
            }
            produce(world, id);
            tick(world, id);
        }
        for _ in 0..world.net.len() {
            world.deliver(0, false);
        }
        world.name();
    }
    assert!(world.committed() > before + 2, "I14: nothing is committed with all replicas there");
    // All logs must become equal.
    for _ in 0..200 {
        for id in world.ids() {
            world.see(id);
            world.complete(id);
            world.flush(id);
            tick(world, id);
        }
        for _ in 0..world.net.len() {
            world.deliver(0, false);
        }
    }
    let ends: Vec<_> = world.nodes.values().map(|node| node.disk.readable_end()).collect();
    assert!(ends.iter().all(|end| *end == ends[0]), "the logs differ: {ends:?}");
}

fn live(seed: u64) -> Totals {
    let mut world = World::new(seed);
    world.tears = seed.is_multiple_of(3);
    for _ in 0..STEPS {
        act(&mut world);
    }
    heal(&mut world);
    world.totals
}

#[test]
fn random_faults_lose_no_committed_entry_and_lane_recovers() {
    let mut sum = Totals::default();
    for seed in 0..SEEDS {
        let totals = catch_unwind(AssertUnwindSafe(|| live(seed)));
        let totals = totals.unwrap_or_else(|_| panic!("seed {seed}"));
        sum.committed += totals.committed;
        sum.epochs += totals.epochs;
        sum.crashes += totals.crashes;
        sum.reopened += totals.reopened;
        sum.corrupted += totals.corrupted;
    }
    assert!(sum.committed > 4 * SEEDS && sum.epochs > 2 * SEEDS && sum.corrupted > SEEDS / 20);
    assert!(sum.crashes > 5 * SEEDS && sum.reopened > 3 * SEEDS);
}

#[test]
fn planted_bugs_are_caught() {
    for &bug in Bug::REPLICA {
        let is_caught = |seed: &u64| {
            planted::with(bug, || catch_unwind(AssertUnwindSafe(|| live(*seed))).is_err())
        };
        let caught = (0..20_000).find(is_caught);
        assert!(caught.is_some(), "{bug:?} is not noticed");
    }
}

#[test]
fn first_epoch_gets_a_leader_without_another_epoch() {
    let mut world = World::new(7);
    heal(&mut world);
    assert_eq!(world.view.epoch, Epoch(1));
    assert!(world.nodes.values().all(|node| node.disk.readable_end().epoch == Epoch(1)));
}
