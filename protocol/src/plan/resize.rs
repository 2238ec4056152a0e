//! Plans that change the replication factor, either for the whole cluster or temporarily in order to move a
//! single-replica lane.

use std::cmp::Reverse;

use super::{Model, NoPlan, cancellation, unfinished_reassignment};
use crate::ids::{BrokerId, LaneId};
use crate::message::{ClusterStatusReply, Operation, ReplicaStatus};

/// Maximum number of voters in the metadata group.
const VOTERS_MAX: usize = 5;

/// Steps that give every lane `count` replicas, one lane at a time. The lanes stay available throughout, and keep their
/// leaders.
///
/// For a new replica, the plan first prefers a rack that holds no replica of the lane, and then the broker with the
/// fewest replicas per core. Replicas are removed from dead and draining brokers first, then from racks with several
/// replicas, then from the brokers with the most replicas.
///
/// # Errors
/// [`NoPlan`] says why there is no plan.
pub fn plan_replicas(status: &ClusterStatusReply, count: u8) -> Result<Vec<Operation>, NoPlan> {
    let (mut model, wanted) = (Model::of(status)?, usize::from(count));
    let mut steps = Vec::new();
    if status.replicas_wanted != count {
        steps.push(Operation::SetReplicas { count });
    }
    for lane in &status.lanes {
        // Cancel a running reassignment if the lane already has enough replicas. The exception is a reassignment that
        // adds just one replica on a live broker: that is a move, and it is allowed to finish.
        let is_down = |new: &ReplicaStatus| {
            status.broker(new.broker).is_none_or(|it| it.is_alive != Some(true))
        };
        let is_pointless = lane.adding.len() > 1 || lane.adding.iter().any(is_down);
        match is_pointless && lane.replicas.len() >= wanted {
            true => steps.push(cancellation(lane)),
            false => steps.extend(unfinished_reassignment(lane)),
        }
    }
    let too_few = NoPlan::TooFewBrokers { wanted, available: model.candidates.len() };
    for lane in &status.lanes {
        let id = lane.lane;
        let adding: Vec<BrokerId> = lane.adding.iter().map(|it| it.broker).collect();
        if lane.replicas.len() == wanted || lane.replicas.len() + adding.len() == wanted {
            continue;
        }
        if let [only] = lane.replicas[..]
            && status.broker(only.broker).is_none_or(|it| it.is_alive != Some(true))
        {
            return Err(NoPlan::OnlyCopy { lane: id, broker: only.broker });
        }
        while model.lanes[&id].replicas.len() < wanted {
            model.add(id, model.best_target(id, None).ok_or(too_few)?)?;
        }
        while let Some(broker) =
            model.spare_replica(id).filter(|_| model.lanes[&id].replicas.len() > wanted)
        {
            model.remove(id, broker);
        }
        steps.push(model.replace(id));
    }
    let lacks_voters = !status.voters.is_empty() && status.voters.len() < wanted.min(VOTERS_MAX);
    if steps.is_empty() && lacks_voters { Err(NoPlan::VotersNotReady) } else { Ok(steps) }
}

/// Steps that move a single-replica lane to another broker. The lane temporarily has two replicas.
///
/// # Errors
/// [`NoPlan`] says why there is no plan.
pub fn plan_move_of_only_copy(
    status: &ClusterStatusReply,
    lane: LaneId,
    to: BrokerId,
) -> Result<Vec<Operation>, NoPlan> {
    status.broker(to).ok_or(NoPlan::UnknownBroker { broker: to })?;
    let mut model = Model::of(status)?;
    // Let the broker report that the lane is unknown.
    let Some(known) = status.lane(lane) else {
        return Ok(vec![Operation::Replace { lane, replicas: vec![to] }]);
    };
    let mut steps: Vec<Operation> = unfinished_reassignment(known).into_iter().collect();
    if known.replica(to).is_none() {
        model.add(lane, to)?;
        steps.push(model.replace(lane));
    }
    if model.lanes[&lane].replicas.len() > 1 {
        steps.extend(model.keep_only(lane, to));
    }
    Ok(steps)
}

impl Model {
    pub(super) fn add(&mut self, id: LaneId, broker: BrokerId) -> Result<(), NoPlan> {
        self.take_space(id, broker)?;
        self.lanes.entry(id).and_modify(|lane| lane.replicas.push(broker));
        Ok(())
    }

    pub(super) fn remove(&mut self, id: LaneId, broker: BrokerId) {
        self.lanes.entry(id).and_modify(|lane| lane.replicas.retain(|it| *it != broker));
    }

    /// Steps that leave the lane with a single replica, on this broker.
    pub(super) fn keep_only(&mut self, id: LaneId, broker: BrokerId) -> Vec<Operation> {
        let transfer = (self.lanes[&id].leader != Some(broker)).then(|| self.transfer(id, broker));
        self.lanes.entry(id).and_modify(|lane| lane.replicas = vec![broker]);
        transfer.into_iter().chain([self.replace(id)]).collect()
    }

    /// Steps that finish interrupted moves of single-replica lanes. Such a lane has two replicas, and keeps the one on
    /// the emptier broker.
    pub(super) fn finish_moves_of_only_copies(&mut self) -> Vec<Operation> {
        let moving: Vec<LaneId> =
            self.lanes.iter().filter(|(_, it)| it.replicas.len() == 2).map(|(id, _)| *id).collect();
        let mut steps = Vec::new();
        for id in moving {
            let able =
                self.lanes[&id].replicas.iter().copied().filter(|it| self.candidates.contains(it));
            if let Some(stays) = able.min_by_key(|it| self.per_core(self.copies(*it), *it)) {
                steps.extend(self.keep_only(id, stays));
            }
        }
        steps
    }

    /// The replica that the lane needs least. Never the leader.
    fn spare_replica(&self, id: LaneId) -> Option<BrokerId> {
        let lane = &self.lanes[&id];
        let leader = lane.leader.or(lane.replicas.first().copied());
        let followers = lane.replicas.iter().copied().filter(|it| Some(*it) != leader);
        followers.min_by_key(|it| {
            (
                self.candidates.contains(it),
                Reverse(self.in_rack(lane, Some(*it), *it)),
                self.is_in_pool(id, *it),
                Reverse((self.per_core(self.copies(*it), *it), *it)),
            )
        })
    }
}
