//! I26: self-healing never costs a lane a replica, leaves a broker alone if it comes back soon, and replaces it
//! otherwise.
//!
//! The commit checker verifies that a replacement is complete before it counts, as it does for an operator's
//! reassignment.

use corelog_controller::State;
use corelog_protocol::ids::BrokerId;

use crate::trace::{Checked, Violation};

/// Checks that no lane has fewer than `replicas` replicas, or is about to.
pub fn check_copies(state: &State, replicas: usize) -> Checked {
    for lane in state.lanes() {
        let next = lane.target_replicas.as_ref().unwrap_or(&lane.replicas);
        if next.len().min(lane.replicas.len()) < replicas {
            return Err(Violation::new("I26", format!("a lane loses a copy: {lane:?}")));
        }
    }
    Ok(())
}

/// Checks that no replica is being moved.
pub fn check_at_rest(state: &State) -> Checked {
    match state.lanes().iter().find(|lane| lane.target_replicas.is_some()) {
        Some(lane) => Err(Violation::new("I26", format!("a replica moves without need: {lane:?}"))),
        None => Ok(()),
    }
}

/// Checks that no lane depends on the dead broker any more.
pub fn check_replaced(state: &State, dead: BrokerId) -> Checked {
    match state.lanes().iter().find(|lane| lane.replica_in_any_set(dead).is_some()) {
        Some(lane) => {
            Err(Violation::new("I26", format!("broker {dead} is dead, and keeps {lane:?}")))
        }
        None => Ok(()),
    }
}
