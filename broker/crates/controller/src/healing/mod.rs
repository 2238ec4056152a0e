//! Self-healing: the controller leader rebuilds the replicas of dead brokers and disks, and rebalances onto new
//! brokers. This is pure logic that takes a cluster status and returns operations. These must meet the same
//! preconditions as an operator's commands.
//!
//! ```text
//! broker or disk absent ──30 s──► its vote moves (`votes.rs`) ──`replace_after`──► its replicas are lost, and rebuilt
//! broker new or back ──the cluster is steady for a fifth of `replace_after`──► replicas and leaders are spread
//! ```
//! This file decides when to act, and `corelog_protocol::plan` decides where each replica goes. Healing never removes a
//! broker, and never touches a drained one. All its timers are in memory, so a new controller leader restarts every
//! wait from zero. Stored times would need a command for each absence, and clocks that agree.
//!
//! An operator's plan runs in the client, so it is recognized only by its steps. Each step postpones rebalancing, and
//! one that replaces an absent broker also delays the rebuild.

mod absences;
mod votes;

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{
    ClusterStatusReply, HealingState, HealingStatus, LaneStatus, Operation, ReplicaStatus,
};
use corelog_protocol::plan::{
    NoPlan, is_on_dead_disk, is_share_due, plan_repair, plan_share, steps_to_begin,
};

use self::absences::Absences;
use crate::membership::Facts;
use crate::raft::MemberChange;

const CHECK_EVERY: Nanos = Nanos::from_secs(1);
/// Once a broker has been absent for this long, it loses its vote, and any replica copy that targets it is canceled. A
/// restart takes less time than this. A broker that has been back for this long counts as recovered.
const VOTE_PATIENCE: Nanos = Nanos::from_secs(30);
/// A canceled or dropped step is retried after this time. Each attempt may pause the affected lane.
const RETRY_AFTER: Nanos = Nanos::from_secs(30);
/// An operator's command counts as finished once this much time has passed without it starting a new step.
const OPERATOR_PATIENCE: Nanos = Nanos::from_secs(30);

/// Heals the cluster as described in the module docs. Acts only while this broker is the controller leader.
#[derive(Clone, Debug)]
pub struct Healer {
    replace_after: Nanos,
    next_check: Monotonic,
    absences: Absences,
    /// No replica is moved for rebalancing before this time. Every disruption postpones it.
    steady_at: Monotonic,
    /// Set when a rebalance is due, and kept until the cluster is balanced.
    is_sharing: bool,
    /// The lane in which an operator last replaced an absent broker, and the last time at which that replacement was
    /// seen to be running.
    operator: Option<(LaneId, Monotonic)>,
    /// The steps that are running, or that were started or running within the last `RETRY_AFTER`.
    begun: Vec<(Operation, Monotonic)>,
    status: HealingStatus,
}

/// The result of a check: the steps to take, and the state to report.
struct Verdict {
    state: HealingState,
    steps: Vec<Operation>,
    /// When the work will begin, if it is waiting for a timer.
    begins_at: Option<Monotonic>,
}

impl Verdict {
    fn of(state: HealingState) -> Self {
        Self { state, steps: Vec::new(), begins_at: None }
    }
}

impl Healer {
    /// Creates a healer for a broker that has just become the controller leader.
    pub fn new(replace_after: Nanos, now: Monotonic) -> Self {
        let mut healer = Self {
            replace_after,
            next_check: now,
            absences: Absences::default(),
            steady_at: now,
            is_sharing: false,
            operator: None,
            begun: Vec::new(),
            status: HealingStatus { state: HealingState::Idle, ..HealingStatus::default() },
        };
        healer.on_disturbance(now);
        healer
    }

    /// Called when this broker becomes the controller leader. Restarts all timers.
    pub fn on_elected(&mut self, now: Monotonic) {
        let absences = std::mem::take(&mut self.absences).restart();
        *self = Self { absences, ..Self::new(self.replace_after, now) };
    }

    /// Called when the link to a broker is lost. Also called on followers, because any of them may be the next leader.
    pub fn on_link_lost(&mut self, broker: BrokerId, now: Monotonic) {
        self.absences.on_link_lost(broker, now);
    }

    pub fn on_link_up(&mut self, broker: BrokerId) {
        self.absences.on_link_up(broker);
    }

    pub fn is_check_due(&self, now: Monotonic) -> bool {
        now >= self.next_check
    }

    /// The result of the last check. The healer does not know whether an operator has paused healing.
    pub fn status(&self) -> HealingStatus {
        self.status
    }

    /// Called before an operator's operation is proposed. If the operation reassigns a lane, `present` holds that
    /// lane's current replicas.
    pub fn on_operation(&mut self, now: Monotonic, operation: &Operation, present: &[BrokerId]) {
        match operation {
            Operation::PauseHealing { is_paused: false } => return self.absences.accept(now),
            Operation::PauseHealing { is_paused: true }
            | Operation::SetCopyRate { .. }
            | Operation::Erase { .. }
            | Operation::Upgrade { .. } => return,
            Operation::Replace { lane, replicas } => {
                // Stop rebalancing, because the operator has taken over and may want a different layout.
                self.is_sharing = false;
                let mut leaving = present.iter().filter(|broker| !replicas.contains(broker));
                if leaving.any(|broker| self.absences.of_broker(*broker).is_some()) {
                    self.operator = Some((*lane, now));
                }
            }
            _ => {}
        }
        self.on_disturbance(now);
    }

    /// Checks the cluster, and returns the operations to start. `is_possible` checks an operation's preconditions.
    ///
    /// The timers keep running while healing is paused, so that the healer acts immediately when healing is resumed.
    pub fn check(
        &mut self,
        now: Monotonic,
        status: &ClusterStatusReply,
        is_possible: impl Fn(&Operation) -> bool,
    ) -> Vec<Operation> {
        self.next_check = now + self.scaled(CHECK_EVERY, 8);
        self.observe(now, status);

        let absent = self.absences.replicas(status);
        let patience =
            if is_planted(Bug::HealsWithoutWaiting) { Nanos(0) } else { self.replace_after };
        let overdue = absent.iter().filter(|(_, since)| now >= **since + patience);
        let lost: BTreeSet<(LaneId, BrokerId)> = overdue.map(|(replica, _)| *replica).collect();

        let Verdict { state, mut steps, begins_at } = self.decide(now, status, &absent, &lost);
        let wait_ms = begins_at.map_or(0, |at| (at.max(now) - now).as_millis());
        self.status = HealingStatus { state, replicas_lost: lost.len() as u32, wait_ms };

        let mut cancellations = self.cancellations(now, status);
        cancellations.retain(&is_possible);
        if !cancellations.is_empty() {
            return cancellations;
        }

        // The steps of a repair are independent. The steps of a rebalance build on each other, so the later steps must
        // wait for the first.
        let is_ready = |step: &Operation| {
            self.begun.iter().all(|(begun, _)| begun != step) && is_possible(step)
        };
        if state == HealingState::Sharing && !steps.first().is_some_and(is_ready) {
            return Vec::new();
        }
        if state == HealingState::Rebuilding {
            steps.retain(is_ready);
        }
        let chosen = steps_to_begin(&steps, status).into_iter().filter(|step| is_ready(step));
        let chosen: Vec<Operation> = chosen.cloned().collect();
        self.begun.extend(chosen.iter().map(|step| (step.clone(), now)));
        chosen
    }

    /// The change that takes the vote away from a dead broker, or spreads the voters over the racks again.
    pub fn next_vote_change(&self, now: Monotonic, facts: &Facts<'_>) -> Option<Vec<MemberChange>> {
        let patience = self.scaled(VOTE_PATIENCE, 2);
        let is_dead = |id| self.absences.of_broker(id).is_some_and(|since| now >= since + patience);
        let has_lasted =
            |id| self.absences.present_since(id).is_some_and(|since| now >= since + patience);
        votes::next_change(facts, &is_dead, &has_lasted)
    }

    /// Returns the steps that cancel stuck copies. A copy cannot finish if its target is full, has failed or is hung.
    fn cancellations(&self, now: Monotonic, status: &ClusterStatusReply) -> Vec<Operation> {
        let patience = self.scaled(VOTE_PATIENCE, 1);
        let is_stuck = |new: &ReplicaStatus| {
            let mut disks = status.broker(new.broker).into_iter().flat_map(|it| &it.disks);
            let is_full = disks.any(|it| it.disk == new.files.disk && it.free_bytes == Some(0));
            let absence = self.absences.of_broker(new.broker);
            is_full
                || is_on_dead_disk(status, new)
                || absence.is_some_and(|at| now >= at + patience)
        };
        // A reassignment to the current replicas cancels the running one.
        let cancellation = |lane: &LaneStatus| Operation::Replace {
            lane: lane.lane,
            replicas: lane.replicas.iter().map(|replica| replica.broker).collect(),
        };
        status
            .lanes
            .iter()
            .filter(|lane| lane.adding.iter().any(is_stuck))
            .map(cancellation)
            .collect()
    }

    /// Caps a delay at `replace_after / parts`, so that the delays keep their relative order even if `replace_after` is
    /// short.
    fn scaled(&self, delay: Nanos, parts: u64) -> Nanos {
        delay.min(Nanos(self.replace_after.0 / parts))
    }

    /// Postpones rebalancing, which needs a cluster that has been steady for a while. Repairs are not affected.
    pub fn on_disturbance(&mut self, now: Monotonic) {
        self.steady_at = self.steady_at.max(now + Nanos(self.replace_after.0 / 5));
    }

    /// Updates the timers.
    fn observe(&mut self, now: Monotonic, status: &ClusterStatusReply) {
        let changes = self.absences.update(now, status, self.scaled(VOTE_PATIENCE, 30));
        if changes.is_any {
            self.on_disturbance(now);
        }
        // If a broker returns after its replicas were rebuilt elsewhere, it must stay up for `replace_after` before it
        // gets replicas back. Otherwise each repeated failure would cost two replica copies, one to the broker and one
        // away from it.
        if changes.longest_ended >= self.replace_after {
            self.steady_at = now + self.replace_after;
        }
        // If no rebalance is in progress, a running copy must belong to an operator's command or to a repair, and more
        // steps may follow it.
        if !self.is_sharing && status.lanes.iter().any(is_being_copied) {
            self.on_disturbance(now);
        }

        // Keep the timestamp of a running step current, so that the retry delay counts from the step's end. Otherwise a
        // canceled step could be restarted immediately.
        for (step, at) in &mut self.begun {
            if let Operation::Replace { lane, replicas } = step
                && let Some(known) = status.lane(*lane)
                && known.adding.iter().any(|new| replicas.contains(&new.broker))
            {
                *at = now;
            }
        }
        let retry_after = self.scaled(RETRY_AFTER, 1);
        self.begun.retain(|(_, at)| now < *at + retry_after);

        if let Some((lane, seen_at)) = &mut self.operator
            && status.lane(*lane).is_some_and(LaneStatus::is_reassigning)
        {
            *seen_at = now;
        }
        let patience = self.scaled(OPERATOR_PATIENCE, 1);
        self.operator.take_if(|(_, seen_at)| now >= *seen_at + patience);
    }

    /// Decides which steps to take. `absent` holds the replicas on absent brokers and disks, with the start of each
    /// absence. `lost` holds the replicas that have been absent for too long.
    fn decide(
        &mut self,
        now: Monotonic,
        status: &ClusterStatusReply,
        absent: &BTreeMap<(LaneId, BrokerId), Monotonic>,
        lost: &BTreeSet<(LaneId, BrokerId)>,
    ) -> Verdict {
        let Some(first_absence) = absent.values().min() else { return self.share(now, status) };

        if self.absences.are_too_many(status, self.replace_after) {
            return Verdict::of(HealingState::TooManyAbsent);
        }
        if lost.is_empty() {
            let begins_at = Some(*first_absence + self.replace_after);
            return Verdict { begins_at, ..Verdict::of(HealingState::Waiting) };
        }
        if self.operator.is_some() {
            return Verdict::of(HealingState::LeftToOperator);
        }
        repair(status, lost)
    }

    fn share(&mut self, now: Monotonic, status: &ClusterStatusReply) -> Verdict {
        if !self.is_sharing && !is_share_due(status) {
            return Verdict::of(HealingState::Idle);
        }
        if now < self.steady_at {
            let begins_at = Some(self.steady_at);
            return Verdict { begins_at, ..Verdict::of(HealingState::Settling) };
        }
        self.is_sharing = true;

        // A plan does not account for running copies or transfers, so each set of steps waits for the previous one to
        // finish.
        let is_at_rest = |lane: &LaneStatus| {
            lane.is_serving && lane.moving_to.is_none() && !is_being_copied(lane)
        };
        if !status.lanes.iter().all(is_at_rest) {
            return Verdict::of(HealingState::Sharing);
        }
        match plan_share(status) {
            Ok(steps) if !steps.is_empty() => {
                Verdict { steps, ..Verdict::of(HealingState::Sharing) }
            }
            Err(reason) if reason.is_temporary() => Verdict::of(HealingState::Sharing),
            _ => {
                self.is_sharing = false;
                Verdict::of(HealingState::Idle)
            }
        }
    }
}

fn repair(status: &ClusterStatusReply, lost: &BTreeSet<(LaneId, BrokerId)>) -> Verdict {
    let Ok(mut repair) = plan_repair(status, lost) else {
        return Verdict::of(HealingState::NoQuorum);
    };
    if is_planted(Bug::HealingForgetsLane) {
        repair.steps.retain(|step| !matches!(step, Operation::Replace { lane: LaneId(2), .. }));
    }
    if is_planted(Bug::HealingDropsCopyFirst) {
        for step in &mut repair.steps {
            if let Operation::Replace { lane, replicas } = step {
                replicas
                    .retain(|id| status.lane(*lane).is_some_and(|it| it.replica(*id).is_some()));
            }
        }
    }

    let is_at_work = !repair.steps.is_empty() || status.lanes.iter().any(is_being_copied);
    let state = match repair.obstacle.filter(|_| !is_at_work) {
        None => HealingState::Rebuilding,
        Some(NoPlan::NoPlace { .. }) => HealingState::NoBroker,
        Some(NoPlan::NoRoom { .. }) => HealingState::NoRoom,
        Some(_) => HealingState::NoQuorum,
    };
    Verdict { steps: repair.steps, ..Verdict::of(state) }
}

fn is_being_copied(lane: &LaneStatus) -> bool {
    lane.is_reassigning() || lane.replicas.iter().any(|it| it.files.moving_to_disk.is_some())
}

#[cfg(test)]
mod tests;
