//! An objective's error budget: one record in 100 may be late. Rare stalls can exhaust the budget even if most
//! intervals meet the goal.

/// Intervals per period. With a goal of 2 ms a period lasts 2 s.
const INTERVALS: u32 = 50;

#[derive(Debug, Default)]
pub(super) struct ErrorBudget {
    intervals: u32,
    records: u64,
    late: u64,
    /// Whether the last complete period had too many late records.
    is_spent: bool,
}

impl ErrorBudget {
    pub(super) fn add(&mut self, records: u64, is_late: bool) {
        self.records += records;
        self.late += if is_late { records } else { 0 };
    }

    pub(super) fn end_interval(&mut self) {
        self.intervals += 1;
        if self.intervals == INTERVALS {
            *self = Self { is_spent: self.late * 100 > self.records, ..Self::default() };
        }
    }

    pub(super) fn is_spent(&self) -> bool {
        self.is_spent
    }
}
