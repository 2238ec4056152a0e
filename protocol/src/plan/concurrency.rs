//! Chooses the steps of a plan that may run at the same time.
//!
//! The copy rate applies per lane, so the number of concurrent replica copies per broker is limited. This bounds the
//! load on the broker's disks and network.

use std::collections::{BTreeMap, BTreeSet};

use super::{Standing, is_on_dead_disk, standing};
use crate::ids::{BrokerId, LaneId};
use crate::message::{ClusterStatusReply, LaneStatus, Operation, ReplicaStatus};

/// Maximum number of lanes that start a step together. Each lane pauses briefly when its step finishes.
pub const STEPS_AT_ONCE_MAX: usize = 16;

/// Maximum number of replica copies that a broker sends concurrently. The same limit applies to those it receives.
const COPIES_PER_BROKER_MAX: usize = 2;

/// The steps that may start now, in addition to the replica copies in progress.
///
/// Only replica copies run concurrently, and only the first step of each lane is eligible. Any other kind of step runs
/// alone, once it is first in the plan.
#[must_use]
pub fn steps_to_begin<'a>(
    steps: &'a [Operation],
    status: &ClusterStatusReply,
) -> Vec<&'a Operation> {
    let mut copies = Copies::running(status);
    let mut seen: BTreeSet<LaneId> = BTreeSet::new();
    let mut chosen = Vec::new();

    for (at, step) in steps.iter().enumerate() {
        let (id, targets) = match *step {
            // A step that leaves the lane with exactly two replicas is part of moving a single-replica lane. Such steps
            // are excluded here, because a plan finishes one such move before it starts the next.
            Operation::Replace { lane, ref replicas } if replicas.len() != 2 => {
                let is_new =
                    |id: &BrokerId| status.lane(lane).is_some_and(|it| it.replica(*id).is_none());
                (lane, replicas.iter().copied().filter(is_new).collect())
            }
            Operation::MoveReplica { lane, broker, .. } => (lane, vec![broker]),
            _ if at == 0 => return vec![step],
            Operation::Transfer { lane, .. } => {
                seen.insert(lane);
                continue;
            }
            _ => break,
        };

        let is_waiting = matches!(standing(step, status), Standing::InProgress { .. });
        let Some(lane) = status.lane(id).filter(|_| seen.insert(id) && !is_waiting) else {
            continue;
        };
        if chosen.len() < STEPS_AT_ONCE_MAX && copies.has_room(lane, &targets) {
            copies.add(lane, &targets);
            chosen.push(step);
        }
    }
    chosen
}

/// The number of lanes that each broker sends and receives.
struct Copies {
    sent: BTreeMap<BrokerId, usize>,
    received: BTreeMap<BrokerId, usize>,
    /// Size threshold for a small lane. A lane up to this size is copied within a second, so it does not count toward
    /// the limit.
    small_bytes: u64,
}

impl Copies {
    fn running(status: &ClusterStatusReply) -> Self {
        let small_bytes = status.copy_bytes_per_second;
        let mut copies = Self { sent: BTreeMap::new(), received: BTreeMap::new(), small_bytes };
        for lane in &status.lanes {
            let is_moving = |replica: &&ReplicaStatus| replica.files.moving_to_disk.is_some();
            let replicas = lane.replicas.iter().filter(is_moving).chain(&lane.adding);
            let targets: Vec<BrokerId> = replicas.map(|replica| replica.broker).collect();
            copies.add(lane, &targets);

            // A replica that is being rebuilt on another disk also copies the lane, so count every replica that is not
            // caught up. Count the copy only against the receiving broker. If it counted against the leader too, one
            // follower that never catches up would block all repairs.
            for replica in lane.replicas.iter().filter(|replica| !replica.is_caught_up) {
                if !copies.is_free(lane, &[replica.broker]) && !is_on_dead_disk(status, replica) {
                    *copies.received.entry(replica.broker).or_default() += 1;
                }
            }
        }
        copies
    }

    fn is_free(&self, lane: &LaneStatus, targets: &[BrokerId]) -> bool {
        targets.is_empty() || lane.bytes().is_some_and(|bytes| bytes <= self.small_bytes)
    }

    fn has_room(&self, lane: &LaneStatus, targets: &[BrokerId]) -> bool {
        let is_below = |counts: &BTreeMap<BrokerId, usize>, broker: &BrokerId| {
            counts.get(broker).is_none_or(|count| *count < COPIES_PER_BROKER_MAX)
        };
        let can_send = lane.leader.iter().all(|leader| is_below(&self.sent, leader));
        let can_receive = targets.iter().all(|target| is_below(&self.received, target));
        self.is_free(lane, targets) || can_send && can_receive
    }

    fn add(&mut self, lane: &LaneStatus, targets: &[BrokerId]) {
        if self.is_free(lane, targets) {
            return;
        }
        if let Some(leader) = lane.leader {
            *self.sent.entry(leader).or_default() += 1;
        }
        for target in targets {
            *self.received.entry(*target).or_default() += 1;
        }
    }
}
