//! A simulated operator that executes the client's plans, as the CLI does. A plan changes the replication factor,
//! drains a disk, balances the cluster, or moves a lane's only replica.
//!
//! Some plans are abandoned halfway. All are interleaved with the commands of the operator in `operator.rs`.

use corelog::cluster::{
    ClusterStatusReply, Operation, Standing, plan_balance, plan_disk_drain, plan_move_of_only_copy,
    plan_replicas, standing,
};
use corelog::engine::{AdminReply, AdminRequest};
use corelog::{BrokerId, Error, LaneId};
use corelog_protocol::message::{AdminAnswer, ClusterStatus, Operate, OperateReply};

use super::operator::{begun_name, done_name};
use crate::world::Cx;

#[derive(Clone, Copy, Debug)]
enum Goal {
    Replicas(u8),
    EmptyDisk { broker: BrokerId, disk: u16 },
    OnlyCopyOn { lane: LaneId, broker: BrokerId },
    Balance,
}

#[derive(Debug, Default)]
enum Request {
    #[default]
    None,
    Status,
    Operate(Operation),
}

#[derive(Debug, Default)]
pub struct GrowthOperator {
    request: Request,
    /// The latest status, kept until the next operation is chosen from it.
    status: Option<ClusterStatusReply>,
    goal: Option<Goal>,
    /// The running operation, and the metadata version in which it began.
    begun: Option<(Operation, u64)>,
    /// Number of replicas of each lane in the last status.
    replicas: Vec<usize>,
}

impl GrowthOperator {
    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        if cx.is_ending() || !matches!(self.request, Request::None) {
            return;
        }
        match self.status.take().and_then(|status| self.next_operation(cx, &status)) {
            Some(operation) => {
                self.request = Request::Operate(operation.clone());
                cx.ask(
                    client,
                    AdminRequest::call(Operate { operation, check_only: false, timeout_ms: 0 }),
                );
            }
            None => {
                self.request = Request::Status;
                cx.ask(client, AdminRequest::call(ClusterStatus::default()));
            }
        }
    }

    fn next_operation(&mut self, cx: &mut Cx, status: &ClusterStatusReply) -> Option<Operation> {
        if self.begun.is_some() && cx.chance(15, 16) {
            return None;
        }
        let lane = status.lanes.get(cx.below(status.lanes.len().max(1) as u64) as usize)?;
        let replica = lane.replicas.get(cx.below(lane.replicas.len() as u64) as usize)?.broker;
        let broker = status.brokers.get(cx.below(status.brokers.len().max(1) as u64) as usize)?.id;
        let disk = cx.below(u64::from(cx.plan().directories)) as u16;
        match cx.below(24) {
            // A move to the replica's current disk cancels a move in progress.
            0..=3 => {
                return Some(Operation::MoveReplica { lane: lane.lane, broker: replica, disk });
            }
            4 => return Some(Operation::Erase { lanes: Vec::new() }),
            5 => return Some(Operation::Erase { lanes: vec![lane.lane] }),
            6 => {
                return Some(Operation::SetCopyRate {
                    bytes_per_second: (512 << 10) << cx.below(8),
                });
            }
            7 => self.goal = None,
            _ => {}
        }
        let goal = *self.goal.get_or_insert_with(|| match cx.below(8) {
            0 => Goal::Balance,
            1 if lane.replicas.len() == 1 => Goal::OnlyCopyOn { lane: lane.lane, broker },
            2 => Goal::EmptyDisk { broker, disk },
            _ => Goal::Replicas(1 + 2 * cx.below(status.brokers.len().div_ceil(2) as u64) as u8),
        });
        let steps = match goal {
            Goal::Replicas(count) => plan_replicas(status, count),
            Goal::EmptyDisk { broker, disk } => plan_disk_drain(status, broker, disk),
            Goal::OnlyCopyOn { lane, broker } => plan_move_of_only_copy(status, lane, broker),
            Goal::Balance => plan_balance(status),
        };
        let steps = steps.unwrap_or_default();
        if steps.is_empty() {
            self.goal = None;
        }
        // Skip steps that are already in progress, because sending one again would cancel the running operation.
        steps
            .into_iter()
            .find(|step| !matches!(standing(step, status), Standing::InProgress { .. }))
    }

    pub fn on_answered(&mut self, cx: &mut Cx, client: usize, answer: Result<AdminReply, Error>) {
        let pause = 1 + cx.below(40_000_000);
        cx.plan_work(client, pause);
        match (answer, std::mem::take(&mut self.request)) {
            (
                Ok(AdminReply::Call(AdminAnswer::Operate(OperateReply { result: Ok(version) }))),
                Request::Operate(operation),
            ) => {
                cx.count(begun_name(&operation));
                self.begun = Some((operation, version));
            }
            (Ok(AdminReply::Call(AdminAnswer::ClusterStatus(status))), _) => {
                self.count_progress(cx, &status);
                self.status = Some(status);
            }
            (Err(Error::FailedPrecondition(_)), _) => cx.count("operations obstructed"),
            _ => cx.count("operations failed"),
        }
    }

    fn count_progress(&mut self, cx: &mut Cx, status: &ClusterStatusReply) {
        if let Some((operation, version)) =
            self.begun.take_if(|(_, version)| *version <= status.version)
        {
            match standing(&operation, status) {
                Standing::Done => cx.count(done_name(&operation)),
                Standing::Canceled => cx.count("operations taken back"),
                Standing::InProgress { .. } => self.begun = Some((operation, version)),
            }
        }
        let replicas: Vec<usize> = status.lanes.iter().map(|lane| lane.replicas.len()).collect();
        for (before, now) in
            std::mem::replace(&mut self.replicas, replicas.clone()).into_iter().zip(replicas)
        {
            match (before, now) {
                (1, 2..) => cx.count("lanes that have left one copy"),
                (2.., 1) => cx.count("lanes that are back at one copy"),
                (3, 5) => cx.count("lanes that have grown from three replicas to five"),
                (5, 3) => cx.count("lanes that have shrunk from five replicas to three"),
                _ => {}
            }
        }
    }
}
