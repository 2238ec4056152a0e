//! Lane leaders and replica sets, which implement rules 5 to 7 of `model/README.md`.
//!
//! A command is built from an earlier state, so each function here checks that the command is still valid for the
//! current state and rejects it otherwise.

use std::sync::Arc;

use corelog_base::limits::CLUSTER_VERSION_0_7;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Position, TopicId};
use corelog_protocol::message::{FailedPrecondition, LANES_MAX};
use corelog_protocol::pool::PoolName;

use super::{Outcome, State};
use crate::Command;
use crate::lane::{
    LaneLeader, LaneRecord, LaneReplica, LeaderTransfer, REPLICAS_MAX, is_valid_replica_set,
};

impl State {
    /// A random number that tells this cluster from others with the same configured id. It is 0 if the cluster was
    /// founded below cluster version 6, and never changes.
    pub fn founding(&self) -> u64 {
        self.founding
    }

    pub(super) fn boot(&mut self, founding: u64, lanes: &[Arc<[LaneReplica]>]) -> Outcome {
        if !self.lanes.is_empty() {
            return Outcome::Invalid;
        }
        match self.add_lanes(None, LaneId(1), lanes) {
            Outcome::Applied => {
                self.first_lanes = lanes.len() as u32;
                let supported = self.brokers.iter().map(|broker| broker.cluster_version).min();
                self.settings.version = supported.unwrap_or(self.settings.version);
                if self.settings.version >= CLUSTER_VERSION_0_7 {
                    self.founding = founding;
                }
                Outcome::Done(TopicId(0))
            }
            refused => refused,
        }
    }

    pub(super) fn add_lanes(
        &mut self,
        pool: Option<PoolName>,
        first: LaneId,
        lanes: &[Arc<[LaneReplica]>],
    ) -> Outcome {
        let are_sets =
            lanes.iter().all(|set| is_valid_replica_set(set) && self.are_on_known_brokers(set));
        let before = self.lanes.len();
        if self.lane(first).is_some() {
            return Outcome::PreconditionFailed(FailedPrecondition::LaneExists { lane: first });
        }
        if first.0 as usize != before + 1 || lanes.is_empty() || !are_sets {
            return Outcome::Invalid;
        }
        if before + lanes.len() > LANES_MAX {
            return Outcome::LimitReached;
        }
        let class = self.class_of_next_lane(pool);
        let record = |(set, id): (&Arc<[LaneReplica]>, u32)| LaneRecord {
            class,
            ..LaneRecord::new(LaneId(id), Arc::clone(set))
        };
        Arc::make_mut(&mut self.lanes).extend(lanes.iter().zip(first.0..).map(record));
        self.partition_counts.resize(self.lanes.len(), 0);
        Outcome::Applied
    }

    /// Whether all replicas are on registered brokers. A standalone broker is not registered, and its lanes have one
    /// replica.
    pub(super) fn are_on_known_brokers(&self, replicas: &[LaneReplica]) -> bool {
        if self.brokers.is_empty() {
            return replicas.len() == 1;
        }
        replicas.iter().all(|replica| self.broker(replica.broker).is_some())
    }

    /// Returns the lane if it is replicated. A single-replica lane never changes its leader.
    fn replicated(&self, id: LaneId) -> Option<&LaneRecord> {
        self.lane(id).filter(|lane| lane.is_replicated())
    }

    pub(super) fn change(&mut self, id: LaneId, change: impl FnOnce(&mut LaneRecord)) -> Outcome {
        change(&mut Arc::make_mut(&mut self.lanes)[id.0 as usize - 1]);
        self.end_inheritance_of_former_replicas(id);
        Outcome::Applied
    }

    /// Begins a new epoch without a leader. Rule 5.
    pub(super) fn fence_lane(&mut self, id: LaneId, epoch: Epoch) -> Outcome {
        match self.replicated(id) {
            Some(lane) if epoch > lane.epoch => self.change(id, |lane| {
                lane.epoch = epoch;
                if lane.is_leaving_one_replica() {
                    // The lane still has only one voting replica. If it has no leader, this fence only skips the epochs
                    // that the log has already used. If it has a leader, that leader has failed and no other replica
                    // can be elected, so cancel the reassignment.
                    if lane.leader.is_some() {
                        lane.cancel_transfer();
                    }
                    return;
                }
                lane.target_replicas = None;
                // The target of a transfer remains the desired leader for one epoch. If no leader could be appointed in
                // that epoch, the transfer is over.
                if lane.leader.take().is_none() {
                    lane.transfer = None;
                }
            }),
            _ => Outcome::Invalid,
        }
    }

    /// Starts a leadership transfer to `to`. `None` cancels the transfer or reassignment in progress.
    pub(super) fn set_transfer(
        &mut self,
        id: LaneId,
        epoch: Epoch,
        to: Option<BrokerId>,
    ) -> Outcome {
        let number = self.version;
        match self.replicated(id) {
            Some(lane)
                if lane.epoch == epoch
                    && (lane.leader.is_some() || lane.is_leaving_one_replica())
                    && lane.transfer.is_some() != to.is_some()
                    && to.is_none_or(|to| {
                        lane.replica(to).is_some() && lane.leader_id() != Some(to)
                    }) =>
            {
                let transfer = to.map(|to| LeaderTransfer { to, number, makes_preferred: false });
                self.change(id, |lane| {
                    lane.cancel_transfer();
                    lane.transfer = transfer;
                })
            }
            _ => Outcome::Invalid,
        }
    }

    /// Checks that the metadata allows transferring the lane's leadership to this broker.
    ///
    /// # Errors
    /// Returns the precondition that failed.
    pub fn check_transfer(&self, id: LaneId, to: BrokerId) -> Result<(), FailedPrecondition> {
        let lane = self.lane(id).ok_or(FailedPrecondition::UnknownLane { lane: id })?;
        if !lane.is_replicated() {
            return Err(FailedPrecondition::NotReplicated { lane: id });
        }
        if self.broker(to).is_none() {
            return Err(FailedPrecondition::UnknownBroker { broker: to });
        }
        if lane.replica(to).is_none() {
            return Err(FailedPrecondition::NoReplica { lane: id, broker: to });
        }
        if lane.leader.is_none() {
            return Err(FailedPrecondition::NoLeader { lane: id });
        }
        if lane.transfer.is_some() {
            return Err(FailedPrecondition::MoveInProgress { lane: id });
        }
        Ok(())
    }

    /// Makes a broker the preferred leader. If the broker is already the leader, this takes effect immediately.
    /// Otherwise it takes effect only after a successful leadership transfer.
    pub(super) fn prefer_leader(&mut self, id: LaneId, epoch: Epoch, to: BrokerId) -> Outcome {
        if let Err(failed) = self.check_transfer(id, to) {
            return Outcome::PreconditionFailed(failed);
        }
        let number = self.version;
        match self.lane(id) {
            Some(lane) if lane.epoch == epoch && lane.leader_id() == Some(to) => {
                self.change(id, |lane| lane.set_preferred_leader(to))
            }
            Some(lane) if lane.epoch == epoch => {
                let transfer = LeaderTransfer { to, number, makes_preferred: true };
                self.change(id, |lane| lane.transfer = Some(transfer))
            }
            // The leader has changed since the command was proposed.
            _ => Outcome::PreconditionFailed(FailedPrecondition::NoLeader { lane: id }),
        }
    }

    /// Begins the next epoch once the leader has paused appends and its successor has every entry (rule 5). Rejected if
    /// the transfer was cancelled, because the leader then accepts appends again.
    pub(super) fn finish_transfer(&mut self, id: LaneId, epoch: Epoch, number: u64) -> Outcome {
        let is_it = |lane: &&LaneRecord| {
            let is_moving = lane.transfer.is_some_and(|transfer| transfer.number == number);
            lane.epoch == epoch && lane.leader.is_some() && is_moving
        };
        match self.replicated(id).filter(is_it) {
            // The leader is in both replica sets, and leads the next epoch if it can.
            Some(LaneRecord { target_replicas: Some(next), .. }) => {
                let next = Arc::clone(next);
                self.change(id, |lane| lane.switch_replicas(epoch.next(), &next))
            }
            Some(_) => self.fence_lane(id, epoch.next()),
            None => Outcome::Invalid,
        }
    }

    /// Checks that the metadata allows reassigning the lane's replicas to these brokers.
    ///
    /// # Errors
    /// Returns the precondition that failed.
    pub fn check_reassignment(
        &self,
        id: LaneId,
        brokers: &[BrokerId],
    ) -> Result<(), FailedPrecondition> {
        let lane = self.lane(id).ok_or(FailedPrecondition::UnknownLane { lane: id })?;
        if let Some(broker) = brokers.iter().copied().find(|broker| self.broker(*broker).is_none())
        {
            return Err(FailedPrecondition::UnknownBroker { broker });
        }
        let is_twice = |at: usize| brokers[..at].contains(&brokers[at]);
        if !(1..=REPLICAS_MAX).contains(&brokers.len()) || (0..brokers.len()).any(is_twice) {
            return Err(FailedPrecondition::BadReplicas { lane: id });
        }

        if brokers.len() == lane.replicas.len()
            && brokers.iter().all(|broker| lane.replica(*broker).is_some())
        {
            return Err(FailedPrecondition::SameReplicas { lane: id });
        }

        let leader = lane.leader_id().ok_or(FailedPrecondition::NoLeader { lane: id })?;
        if lane.previous_replicas.is_some() {
            return Err(FailedPrecondition::ReassignmentInProgress { lane: id });
        }
        if lane.transfer.is_some() {
            return Err(FailedPrecondition::MoveInProgress { lane: id });
        }
        if !brokers.contains(&leader) {
            return Err(FailedPrecondition::LeaderNotInNewReplicas { lane: id, broker: leader });
        }
        Ok(())
    }

    /// Starts a reassignment, which is modeled as a transfer in which the leader stays the same and the replica set
    /// changes.
    pub(super) fn reassign_replicas(
        &mut self,
        id: LaneId,
        epoch: Epoch,
        replicas: &Arc<[LaneReplica]>,
    ) -> Outcome {
        let brokers: Vec<BrokerId> = replicas.iter().map(|replica| replica.broker).collect();
        if let Err(failed) = self.check_reassignment(id, &brokers) {
            return Outcome::PreconditionFailed(failed);
        }
        let number = self.version;
        match self.lane(id).and_then(|lane| Some((lane.epoch, lane.leader_id()?))) {
            Some((present, to)) if present == epoch => self.change(id, |lane| {
                if !lane.is_replicated() {
                    // A single-replica lane needs an elected leader before it can have learners, so begin a new epoch
                    // without a leader.
                    (lane.epoch, lane.leader) = (epoch.next(), None);
                }
                lane.transfer = Some(LeaderTransfer { to, number, makes_preferred: false });
                lane.target_replicas = Some(lane.with_present_directories(replicas));
            }),
            _ => Outcome::PreconditionFailed(FailedPrecondition::NoLeader { lane: id }),
        }
    }

    /// Appoints the leader of an epoch. Rule 6: an election is valid only for the epoch in which the replicas replied,
    /// and only while that epoch has no leader.
    pub(super) fn appoint_leader(
        &mut self,
        id: LaneId,
        epoch: Epoch,
        broker: BrokerId,
        position: Position,
    ) -> Outcome {
        match self.replicated(id) {
            Some(lane)
                if lane.epoch == epoch
                    && lane.leader.is_none()
                    && lane.replica(broker).is_some() =>
            {
                self.change(id, |lane| {
                    lane.leader = Some(LaneLeader { broker, position });
                    let is_reassignment = lane.target_replicas.is_some();
                    let transfer = lane.transfer.take_if(|_| !is_reassignment);
                    if transfer
                        .is_some_and(|transfer| transfer.makes_preferred && transfer.to == broker)
                    {
                        lane.set_preferred_leader(broker);
                    }
                })
            }
            _ => Outcome::Invalid,
        }
    }

    /// Builds the command that completes a reassignment, after `leader` has committed an entry in this epoch. `None` if
    /// there is nothing to complete, or the report is outdated.
    pub fn lane_reassigned(&self, leader: BrokerId, id: LaneId, epoch: Epoch) -> Option<Command> {
        let is_due = |lane: &&LaneRecord| {
            let is_current = lane.epoch == epoch && lane.leader_id() == Some(leader);
            is_current && lane.previous_replicas.is_some()
        };
        self.lane(id).filter(is_due).map(|_| Command::LaneReassigned { lane: id, epoch })
    }

    /// Builds the command that lets a lane serve again after an accepted loss. `None` if the report is outdated.
    pub fn lost_offsets_skipped(&self, id: LaneId, epoch: Epoch) -> Option<Command> {
        let is_due = self.lane(id).is_some_and(|lane| lane.has_loss && lane.epoch == epoch);
        is_due.then_some(Command::LaneSetLoss { lane: id, epoch, has_loss: false })
    }

    pub(super) fn set_loss(&mut self, id: LaneId, epoch: Epoch, has_loss: bool) -> Outcome {
        let is_current = self.replicated(id).is_some_and(|lane| lane.epoch == epoch);
        if !is_current || self.settings.version < CLUSTER_VERSION_0_7 {
            return Outcome::Invalid;
        }
        self.change(id, |lane| lane.has_loss = has_loss)
    }

    /// Stops counting the previous replica set toward quorums (rule 7).
    pub(super) fn finish_reassignment(&mut self, id: LaneId, epoch: Epoch) -> Outcome {
        match self.replicated(id) {
            Some(lane)
                if lane.epoch == epoch
                    && lane.leader.is_some()
                    && lane.previous_replicas.is_some() =>
            {
                self.change(id, |lane| lane.previous_replicas = None)
            }
            _ => Outcome::Invalid,
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
