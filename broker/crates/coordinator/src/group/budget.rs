//! [`WorkBudget`]: bounds the work that the groups of a shard do in one step.
//!
//! A client chooses its pattern and the size of its subscription, but not how long a step takes. A group that finds the
//! budget spent continues in a later turn of the shard, and its members keep their partitions meanwhile.

use std::cell::Cell;
use std::rc::Rc;

/// Work of one slice. A unit is about a nanosecond in the worst case.
pub const SLICE_UNITS: usize = 1_000_000;
/// Cost of looking up one topic or partition, with its rights.
pub const ITEM_UNITS: usize = 500;
/// Cost of passing one entry of a table in memory.
pub const CHECK_UNITS: usize = 50;

/// Clones draw on the same budget.
#[derive(Clone, Debug, Default)]
pub struct WorkBudget(Rc<Cell<Work>>);

/// The work since the last refill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Work {
    units: usize,
    /// Topic names that were matched against a pattern.
    pub matches: u64,
    /// Times that the targets of a group were computed.
    pub assignments: u64,
}

impl WorkBudget {
    /// A piece of work may begin unless this holds. So a slice exceeds the budget by one piece at most.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.0.get().units >= SLICE_UNITS
    }

    /// Begins the next slice, and returns the work of the last one.
    pub fn refill(&self) -> Work {
        self.0.take()
    }

    /// The work since the last refill.
    pub fn spent_units(&self) -> usize {
        self.0.get().units
    }

    pub(super) fn spend(&self, units: usize) {
        self.0.update(|work| Work { units: work.units.saturating_add(units), ..work });
    }

    pub(super) fn count_match(&self) {
        self.0.update(|work| Work { matches: work.matches + 1, ..work });
    }

    pub(super) fn count_assignment(&self) {
        self.0.update(|work| Work { assignments: work.assignments + 1, ..work });
    }
}
