//! The plans that the controller runs automatically: rebuilding lost replicas, and giving a broker its fair share of
//! replicas.
//!
//! These plans choose brokers the same way as operator plans do, but leave a tenth of each disk free, because no
//! operator is watching.

use std::collections::BTreeSet;

use super::{Model, NoPlan, STEPS_AT_ONCE_MAX, plan_brokers};
use crate::ids::{BrokerId, LaneId};
use crate::message::{ClusterStatusReply, LaneStatus, Operation, ReplicaStatus};

/// The steps that rebuild lost replicas. They do not depend on each other.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Repair {
    /// At most one step for each lane.
    pub steps: Vec<Operation>,
    /// If a lane has a lost replica but no step could be planned for it, this is the reason.
    pub obstacle: Option<NoPlan>,
}

/// Plans a replacement for each lost replica: on another broker, or else on another disk of the same broker.
///
/// A lane that is being copied gets no additional step. The lanes that have lost the most replicas come first.
///
/// # Errors
/// [`NoPlan::ControllerUnreachable`].
pub fn plan_repair(
    status: &ClusterStatusReply,
    lost: &BTreeSet<(LaneId, BrokerId)>,
) -> Result<Repair, NoPlan> {
    let mut model = Model::with_headroom(status)?;
    model.count_running_copies(status);

    let lost_of = |lane: &LaneStatus| -> Vec<BrokerId> {
        let brokers = lane.replicas.iter().map(|replica| replica.broker);
        brokers.filter(|broker| lost.contains(&(lane.lane, *broker))).collect()
    };
    let mut lanes: Vec<&LaneStatus> = status.lanes.iter().collect();
    lanes.sort_by_cached_key(|lane| std::cmp::Reverse(lost_of(lane).len()));

    let mut repair = Repair::default();
    for lane in lanes {
        let Some(&broker) = lost_of(lane).first() else { break };

        let is_moving = lane.replica(broker).is_some_and(|it| it.files.moving_to_disk.is_some());
        if lane.is_reassigning() || is_moving && model.candidates.contains(&broker) {
            continue;
        }

        match model.rebuild(lane, broker) {
            Ok(step) => repair.steps.push(step),
            // An operator can always fix a lack of space, so this reason takes precedence over all others.
            Err(reason @ NoPlan::NoRoom { .. }) => repair.obstacle = Some(reason),
            Err(reason) => repair.obstacle = repair.obstacle.or(Some(reason)),
        }
    }
    Ok(repair)
}

/// Whether the replica's disk has failed, or its broker runs without that disk.
#[must_use]
pub fn is_on_dead_disk(status: &ClusterStatusReply, replica: &ReplicaStatus) -> bool {
    let Some(broker) = status.broker(replica.broker).filter(|it| !it.disks.is_empty()) else {
        return false;
    };
    broker.disks.iter().find(|disk| disk.disk == replica.files.disk).is_none_or(|it| it.has_failed)
}

/// Whether the replicas are so unbalanced that the controller should rebalance them automatically.
///
/// True if a lane could span one more rack or move into its pool. Also true if a broker has less than two thirds of its
/// fair share and could take more. Smaller imbalances may be the operator's choice. Single-replica lanes only move on
/// an operator's command.
#[must_use]
pub fn is_share_due(status: &ClusterStatusReply) -> bool {
    let Ok(model) = Model::with_headroom(status) else { return false };
    if !are_all_replicated(status) {
        return false;
    }

    let counts = model.count_replicas(|lane| lane.pool.is_none());
    let copies_of = |id: BrokerId| counts.get(&id).copied().unwrap_or(0) as u64;
    let copies: u64 = model.candidates.iter().map(|id| copies_of(*id)).sum();
    let cores: u64 = model.candidates.iter().map(|id| model.cores(*id)).sum();
    let is_short = |id: BrokerId| 3 * copies_of(id) * cores < 2 * copies * model.cores(id);
    let may_level = model.candidates.iter().any(|id| is_short(*id));
    let is_outside_pool =
        model.next_move_into_pool().is_some() || model.next_transfer_into_pool().is_some();
    is_outside_pool
        || model.next_rack_move().is_some()
        || may_level && model.next_leveling_move(None, is_short).is_some()
}

/// The next steps of [`plan_balance`](super::plan_balance), excluding moves between a broker's disks.
///
/// # Errors
/// As for `plan_balance`.
pub fn plan_share(status: &ClusterStatusReply) -> Result<Vec<Operation>, NoPlan> {
    if !are_all_replicated(status) {
        return Ok(Vec::new());
    }
    plan_brokers(Model::with_headroom(status)?, status, STEPS_AT_ONCE_MAX)
}

fn are_all_replicated(status: &ClusterStatusReply) -> bool {
    status.lanes.iter().all(|lane| lane.replicas.len() >= 3)
}

impl Model {
    fn with_headroom(status: &ClusterStatusReply) -> Result<Self, NoPlan> {
        let mut model = Self::of(status)?;
        for disk in model.disks.values_mut().flat_map(|disks| &mut disks.0) {
            let sizes = disk.replicas.iter().map(|(_, bytes)| *bytes);
            let room = sizes.fold(disk.free_bytes, u64::saturating_add);
            disk.free_bytes = disk.free_bytes.saturating_sub(room / 10);
        }
        Ok(model)
    }

    /// Counts the replicas that are being copied as if they were complete, because the reported free space may not
    /// account for all of their data.
    fn count_running_copies(&mut self, status: &ClusterStatusReply) {
        for lane in &status.lanes {
            for new in &lane.adding {
                self.lanes.entry(lane.lane).and_modify(|it| it.replicas.push(new.broker));
                if let Some(disks) = self.disks.get_mut(&new.broker) {
                    disks.place(lane.lane, lane.bytes().unwrap_or(0), new.files.disk);
                }
            }
        }
    }

    /// The step that replaces the lane's replica on this broker.
    fn rebuild(&mut self, known: &LaneStatus, broker: BrokerId) -> Result<Operation, NoPlan> {
        let lane = known.lane;
        if known.replicas.len() < 3 {
            return Err(NoPlan::OnlyCopy { lane, broker });
        }
        let others = known.replicas.iter().filter(|replica| replica.broker != broker);
        let has_quorum = others.filter(|it| it.is_caught_up).count() > known.replicas.len() / 2;
        if !has_quorum || !known.is_serving || known.leader == Some(broker) {
            return Err(NoPlan::NoQuorum { lane });
        }

        // Prefer another broker, because the old replica is then kept until its replacement is complete.
        let target = self.best_target(lane, Some(broker)).ok_or(NoPlan::NoPlace { lane, broker });
        match target.and_then(|target| self.take_space(lane, target).map(|()| target)) {
            Ok(target) => {
                let at = known.replicas.iter().take_while(|it| it.broker != broker).count();
                self.put(lane, at, target);
                Ok(self.replace(lane))
            }
            Err(reason) => self.rebuild_on_other_disk(known, broker).ok_or(reason),
        }
    }

    fn rebuild_on_other_disk(&mut self, known: &LaneStatus, broker: BrokerId) -> Option<Operation> {
        let (lane, bytes) = (known.lane, known.bytes().unwrap_or(0));
        let disks = self.disks.get_mut(&broker).filter(|_| self.candidates.contains(&broker))?;
        let disk = disks
            .best_for(known.class.purpose.pool(), bytes)
            .filter(|disk| disk.lacks(bytes) == 0)?
            .number;
        disks.place(lane, bytes, disk);
        Some(Operation::MoveReplica { lane, broker, disk })
    }
}
