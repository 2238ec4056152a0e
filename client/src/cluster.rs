//! Operating a cluster: its status, operations that change it, and plans of several operations.
//!
//! [`Admin::cluster`](crate::Admin::cluster) returns a [`ClusterStatusReply`]. [`planned_transfers`] and [`standing`]
//! use it to determine what an [`Operation`] would change and how far it has progressed. The `plan_` functions build
//! plans for [`Admin::carry_out_plan`](crate::Admin::carry_out_plan).

pub use corelog_protocol::message::{
    BrokerStatus, ClusterStatusReply, DiskStatus, FailedPrecondition, Finding, HealingState,
    HealingStatus, HealthReply, LaneLoad, LaneStatus, Operation, Peer, ReplicaFiles, ReplicaStatus,
    Severity, TopicLoad,
};
pub use corelog_protocol::plan::{
    NoPlan, PlannedTransfer, Standing, bytes_left, plan_balance, plan_disk_drain,
    plan_move_of_only_copy, plan_removal, plan_replicas, planned_transfers, standing,
};
pub use corelog_protocol::pool::{
    LaneClass, LanePurpose, Pool, PoolName, PoolNameError, ShardLayout,
};

pub use crate::thread::PlanProgress;
