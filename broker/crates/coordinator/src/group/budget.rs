//! [`WorkBudget`] is the groups' portion of a shard's metered work (I25).
//!
//! A client chooses its pattern and the size of its subscription, but must not control how long a step takes. If the
//! budget is spent, a group continues its work in a later turn, and its members keep their partitions meanwhile.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::limits::{GROUP_SLICE_WORK, SLICE_WORK};

/// Cost of looking up one topic or partition, including the permission check.
pub const ITEM_UNITS: usize = 500;
/// Cost of scanning one entry of an in-memory table.
pub const CHECK_UNITS: usize = 50;

/// The groups' work budget on one shard. Clones draw on the same budget.
#[derive(Clone, Debug, Default)]
pub struct WorkBudget(Rc<Meter>);

#[derive(Debug, Default)]
struct Meter {
    slice_units: Cell<u64>,
    has_backlog: Cell<bool>,
    uncounted: Cell<Work>,
}

/// Work that the shard has yet to count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Work {
    /// Amount of work. A unit is about a nanosecond in the worst case.
    pub units: u64,
    /// Number of topic names that were matched against a pattern.
    pub matches: u64,
    /// How many times a group's target assignment was computed.
    pub assignments: u64,
}

impl WorkBudget {
    /// Whether the current time slice has used up its budget. Callers check this before each piece of work, so a slice
    /// exceeds the budget by at most one piece.
    #[inline]
    pub fn is_spent(&self) -> bool {
        // Normally the slice is long, so that most joins finish within a single slice. While groups are waiting,
        // however, every slice is used in full, and long slices would delay all records on the shard.
        let units_max = if self.has_backlog() { SLICE_WORK } else { GROUP_SLICE_WORK };
        self.spent_units() >= units_max
    }

    /// Whether the last turn left groups waiting.
    #[inline]
    pub fn has_backlog(&self) -> bool {
        self.0.has_backlog.get()
    }

    pub fn set_backlog(&self, has_backlog: bool) {
        self.0.has_backlog.set(has_backlog);
    }

    /// Begins the next slice.
    pub fn refill(&self) {
        self.0.slice_units.set(0);
    }

    /// Returns the work done since the last call, without ending the slice.
    pub fn take_work(&self) -> Work {
        self.0.uncounted.take()
    }

    /// The work since the last refill.
    #[inline]
    pub(super) fn spent_units(&self) -> u64 {
        self.0.slice_units.get()
    }

    pub(super) fn spend(&self, units: usize) {
        let units = units as u64;
        self.0.slice_units.update(|spent| spent + units);
        self.0.uncounted.update(|work| Work { units: work.units + units, ..work });
    }

    pub(super) fn count_match(&self) {
        self.0.uncounted.update(|work| Work { matches: work.matches + 1, ..work });
    }

    pub(super) fn count_assignment(&self) {
        self.0.uncounted.update(|work| Work { assignments: work.assignments + 1, ..work });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_is_short_while_groups_wait() {
        let budget = WorkBudget::default();
        budget.spend(SLICE_WORK as usize);
        assert!(!budget.is_spent());

        budget.set_backlog(true);
        assert!(budget.is_spent());
    }
}
