//! I26: healing never costs a lane a copy, leaves a broker alone that is soon back, and replaces one that is not.
//!
//! That a successor is complete before it counts is checked with the commits, as for an operator's reassignment.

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

/// Checks that no replica moves.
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
