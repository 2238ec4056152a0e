//! Operating a cluster: its status, operations that change it, and plans of several operations.
//!
//! [`Admin::cluster`](crate::Admin::cluster) returns a [`ClusterStatusReply`]. [`planned_transfers`] and [`standing`]
//! tell from it what an [`Operation`] would change and how far it is. The `plan_` functions are plans for
//! [`Admin::carry_out_plan`](crate::Admin::carry_out_plan).

mod operation;
mod plan;

pub use corelog_protocol::message::{
    BrokerStatus, ClusterStatusReply, DiskStatus, FailedPrecondition, Finding, HealthReply,
    LaneLoad, LaneStatus, Operation, Peer, ReplicaFiles, ReplicaStatus, Severity,
};
pub use operation::{PlannedTransfer, Standing, bytes_left, planned_transfers, standing};
pub use plan::{
    NoPlan, plan_balance, plan_disk_drain, plan_move_of_only_copy, plan_removal, plan_replicas,
};

pub use crate::thread::PlanProgress;
