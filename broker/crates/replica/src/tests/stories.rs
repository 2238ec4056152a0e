//! Individual scenarios in which an incorrect protocol would lose data.

use corelog_base::lane_log::{DiskState, LaneLog};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::world::World;
use crate::LaneMessage;

const A: BrokerId = BrokerId(1);
const B: BrokerId = BrokerId(2);
const C: BrokerId = BrokerId(3);

/// Lets these replicas see the metadata, and completes their disk requests.
fn settle(world: &mut World, ids: &[BrokerId]) {
    for _ in 0..3 {
        for &id in ids {
            world.see(id);
            world.complete(id);
        }
    }
}

/// Fences these replicas and makes `leader` begin its epoch. No follower hears of it yet.
fn lead(world: &mut World, leader: BrokerId, fenced: &[BrokerId]) {
    settle(world, fenced);
    while world.view.leader.is_none_or(|(named, _)| named != leader) {
        world.view.leader = None;
        world.name();
    }
    settle(world, &[leader]);
}

/// Delivers all messages in flight from one replica to another.
fn deliver(world: &mut World, from: BrokerId, to: BrokerId) {
    while let Some(at) = world.net.iter().position(|sent| (sent.from, sent.to) == (from, to)) {
        world.deliver(at, false);
        world.complete(to);
    }
}

/// Figure 8 of the Raft paper: an entry from an earlier epoch is not committed just because it is on a quorum.
#[test]
fn entry_of_older_epoch_on_a_quorum_is_not_committed() {
    let mut world = World::new(1);
    world.batch_max = 1;
    // A begins epoch 1. Only A has its epoch start.
    lead(&mut world, A, &[A, B]);
    world.flush(A);
    world.net.clear();
    // B begins epoch 2, fenced by B and C. Only B has its epoch start.
    world.enter();
    lead(&mut world, B, &[B, C]);
    world.flush(B);
    world.net.clear();
    // A leads epoch 3. C gets only A's first entry, which is from epoch 1.
    world.enter();
    lead(&mut world, A, &[A, C]);
    world.flush(A);
    for _ in 0..2 {
        deliver(&mut world, A, C);
        deliver(&mut world, C, A);
    }
    while world.nodes[&C].disk.next_lsn().0 < 1 {
        deliver(&mut world, A, C);
    }
    world.flush(C);
    if let Some(at) = world.net.iter().position(|sent| (sent.from, sent.to) == (C, A)) {
        world.deliver(at, false);
    }
    world.net.clear();
    // B has an entry from epoch 2, so it may lead epoch 4, and A's entry from epoch 1 is truncated.
    world.enter();
    lead(&mut world, B, &[B, C]);
    assert_eq!(world.view.epoch, Epoch(4));
}

/// The follower could not repair an unreadable entry, so it truncates there and fetches the entries again.
#[test]
fn truncated_follower_counts_only_with_its_remaining_entries() {
    let mut world = World::new(1);
    lead(&mut world, A, &[A, B]);
    world.flush(A);
    for _ in 0..3 {
        deliver(&mut world, A, B);
        world.flush(B);
        deliver(&mut world, B, A);
    }
    let is_whole_at_b = |world: &World| {
        world.nodes[&A].replica.as_ref().is_some_and(|replica| replica.has_complete_follower())
    };
    assert_eq!(world.committed(), 1);
    assert!(is_whole_at_b(&world));
    world.with(A, |replica, disk, now| {
        let cut =
            LaneMessage::ReplicateFrom { next: Lsn(0), durable: Lsn(0), disk: DiskState::HasRoom };
        replica.on_message(B, Epoch(1), cut, disk, now);
    });
    assert!(!is_whole_at_b(&world), "A would give way to it");
    assert_eq!(world.committed(), 1, "what is committed stays so");
}
