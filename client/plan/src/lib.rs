//! Plans for changes of a cluster, and the progress of their operations. All are pure functions of the cluster's status.
//!
//! The client, the crate `corelog`, exports them in its module `cluster`, and carries the plans out.

mod operation;
mod plan;

pub use operation::{PlannedTransfer, Standing, bytes_left, planned_transfers, standing};
pub use plan::{
    NoPlan, plan_balance, plan_disk_drain, plan_move_of_only_copy, plan_removal, plan_replicas,
};
