//! The operator. It inspects the cluster, and transfers lanes and drains brokers at random, even during faults. In a
//! calm run, nothing else moves lanes, and no acknowledged record may be lost at any durability level.

use corelog::cluster::{
    ClusterStatusReply, Operation, Standing, plan_balance, plan_removal, standing,
};
use corelog::engine::{AdminReply, AdminRequest, RequestId};
use corelog::{BrokerId, Error, LaneId};
use corelog_protocol::message::{AdminAnswer, ClusterStatus, Operate, OperateReply};

use crate::world::Cx;

/// The operator stops adding lanes once there are this many.
const LANES_GROWN_MAX: usize = 12;

#[derive(Debug, Default)]
pub struct Operator {
    request: Option<RequestId>,
    /// The most recently reported status.
    status: ClusterStatusReply,
    /// The broker that is being drained and removed, step by step.
    goes: Option<BrokerId>,
    asked: Option<(Operation, bool)>,
    /// The running operation, and the metadata version in which it began.
    begun: Option<(Operation, u64)>,
}

impl Operator {
    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        if cx.is_ending() {
            return;
        }
        let brokers = cx.plan().brokers as u64;
        if self.request.is_some() {
            return;
        }
        let broker = BrokerId(1 + cx.below(brokers) as u32);
        let is_begun = self.begun.is_some();
        let lane = cx.below(self.status.lanes.len().max(1) as u64) as usize;
        // The cluster must keep at least as many brokers as a lane has replicas.
        let may_go = self.status.brokers.len()
            > usize::from(self.status.replicas_wanted).max(cx.plan().replicas);
        if self.goes.is_none() && may_go && cx.chance(1, 32) {
            self.goes = Some(broker);
        }
        // A request to leave everything as it is would cancel a running operation.
        let begins = |steps: Vec<Operation>| {
            let first = steps.into_iter().next()?;
            let now = standing(&first, &self.status);
            (!matches!(now, Standing::InProgress { .. })).then_some(first)
        };
        let next_to_go =
            self.goes.and_then(|goes| plan_removal(&self.status, goes, &[]).ok()).and_then(begins);
        let request = match (cx.below(8), self.status.lanes.get(lane)) {
            (0 | 1, _) | (_, None) => None,
            _ if is_begun && cx.chance(3, 4) => None,
            _ if next_to_go.is_some() && cx.chance(3, 4) => next_to_go,
            (7, Some(_)) if may_go && cx.chance(1, 2) => {
                plan_balance(&self.status).ok().and_then(begins)
            }
            // Replace a random replica with another broker.
            (2 | 3, Some(lane)) if lane.replicas.len() < cx.plan().brokers => {
                let mut replicas: Vec<BrokerId> =
                    lane.replicas.iter().map(|it| it.broker).collect();
                let leaves = cx.below(replicas.len() as u64) as usize;
                replicas[leaves] = broker;
                Some(Operation::Replace { lane: lane.lane, replicas })
            }
            (2..=5, Some(lane)) => Some(Operation::Transfer { lane: lane.lane, to: broker }),
            (6, Some(_)) if self.status.lanes.len() < LANES_GROWN_MAX && cx.chance(1, 6) => {
                let up_to = LaneId((self.status.lanes.len() + 1) as u32);
                Some(Operation::AddLanes { broker, up_to })
            }
            (6, _) => Some(Operation::Drain { broker }),
            _ => Some(Operation::Undrain { broker }),
        };
        let check_only = cx.chance(1, 8);
        self.asked = request.clone().map(|operation| (operation, check_only));
        let request = match request {
            None => AdminRequest::call(ClusterStatus::default()),
            Some(operation) => AdminRequest::call(Operate { operation, check_only, timeout_ms: 0 }),
        };
        self.request = Some(cx.ask(client, request));
    }

    pub fn on_answered(
        &mut self,
        cx: &mut Cx,
        client: usize,
        id: RequestId,
        answer: Result<AdminReply, Error>,
    ) {
        if self.request != Some(id) {
            return;
        }
        let pause = 20_000_000 + cx.below(200_000_000);
        cx.plan_work(client, pause);
        self.request = None;
        let name = match (answer, self.asked.take()) {
            (
                Ok(AdminReply::Call(AdminAnswer::Operate(OperateReply { result: Ok(version) }))),
                Some((operation, false)),
            ) => {
                let name = begun_name(&operation);
                self.begun = Some((operation, version));
                name
            }
            (Ok(AdminReply::Call(AdminAnswer::Operate(_))), _) => {
                "operations asked about and possible"
            }
            (Err(Error::FailedPrecondition(_)), _) => "operations obstructed",
            (Ok(AdminReply::Call(AdminAnswer::ClusterStatus(status))), _) => {
                self.goes.take_if(|goes| status.broker(*goes).is_none());
                self.status = status.clone();
                let begun = self.begun.take_if(|(_, version)| *version <= status.version);
                match begun
                    .map(|(operation, version)| (standing(&operation, &status), operation, version))
                {
                    Some((Standing::Done, operation, _)) => done_name(&operation),
                    Some((Standing::Canceled, ..)) => "operations taken back",
                    Some((Standing::InProgress { .. }, operation, version)) => {
                        self.begun = Some((operation, version));
                        "operations seen under way"
                    }
                    None => "cluster looked at",
                }
            }
            (Ok(_), _) => "answers of the wrong kind",
            (Err(_), _) => "operations failed",
        };
        cx.count(name);
    }
}

pub(super) fn begun_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Transfer { .. } => "transfers begun",
        Operation::Drain { .. } => "drains begun",
        Operation::Undrain { .. } => "drains ended",
        Operation::Replace { .. } => "changes of replicas begun",
        Operation::Remove { .. } => "removals begun",
        Operation::AddLanes { .. } => "additions of lanes begun",
        Operation::SetReplicas { .. } => "changes of the replica count begun",
        Operation::MoveReplica { .. } => "disk moves begun",
        Operation::Erase { .. } => "erasures begun",
        Operation::SetCopyRate { .. } => "changes of the copy rate begun",
        Operation::Upgrade { .. } => "upgrades begun",
        Operation::PauseHealing { .. } => "pauses of healing begun",
    }
}

pub(super) fn done_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Transfer { .. } => "transfers done",
        Operation::Drain { .. } => "drains done",
        Operation::Undrain { .. } => "drains seen to have ended",
        Operation::Replace { .. } => "changes of replicas done",
        Operation::Remove { .. } => "removals done",
        Operation::AddLanes { .. } => "additions of lanes done",
        Operation::SetReplicas { .. } => "changes of the replica count done",
        Operation::MoveReplica { .. } => "disk moves done",
        Operation::Erase { .. } => "erasures done",
        Operation::SetCopyRate { .. } => "changes of the copy rate done",
        Operation::Upgrade { .. } => "upgrades done",
        Operation::PauseHealing { .. } => "pauses of healing done",
    }
}
