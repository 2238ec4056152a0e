//! I25: no step of a shard does more than a few slices of work, whatever its clients ask for.

use corelog_base::limits::STEP_WORK_MAX;

use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct WorkCheck {
    pub looked: u64,
}

impl WorkCheck {
    /// `work` is the amount that the shard counted in one step.
    pub fn on_step(&mut self, work: u64) -> Checked {
        self.looked += 1;
        if work > STEP_WORK_MAX {
            let text =
                format!("a step has done {work} units of work, above the limit of {STEP_WORK_MAX}");
            return Err(Violation::new("I25", text));
        }
        Ok(())
    }
}
