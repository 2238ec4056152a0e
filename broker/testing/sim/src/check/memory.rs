//! The operator-visible part of I12: a shard's slots never exceed its budget, and no slot or file leaks.

use corelog_base::io::disk::DiskPath;
use corelog_base::io::memory::Memory;
use corelog_base::limits::RECEIVE_BYTES;
use corelog_testkit::SimMemory;

use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct MemoryCheck {
    pub looked: u64,
    pub used_max: usize,
}

impl MemoryCheck {
    /// Called after each step. The shared receive buffer belongs to the driver, and is not part of the budget.
    pub fn on_step(&mut self, memory: &SimMemory, budget: usize) -> Checked {
        self.looked += 1;
        let used = memory.used_bytes() - RECEIVE_BYTES;
        self.used_max = self.used_max.max(used);
        if used > budget {
            let text = format!("a shard holds {used} bytes of a budget of {budget}");
            return Err(Violation::new("I12", text));
        }
        Ok(())
    }

    /// After a clean shutdown, only the receive buffer is left.
    pub fn on_stopped(&mut self, memory: &SimMemory) -> Checked {
        match memory.leaks().as_slice() {
            [_] => Ok(()),
            leaks => {
                Err(Violation::new("I12", format!("slots leak after a stop: {:?}", &leaks[1..])))
            }
        }
    }
}

/// After shutdown, no log has an open file. A vote file stays open if its disk has failed.
pub fn check_closed<'a>(open_files: impl Iterator<Item = Option<&'a DiskPath>>) -> Checked {
    let is_vote =
        |name: &Option<&DiskPath>| name.is_some_and(|name| name.relative.starts_with("votes/"));
    let leaked: Vec<_> = open_files.filter(|name| !is_vote(name)).collect();
    match leaked.is_empty() {
        true => Ok(()),
        false => Err(Violation::new("I12", format!("files are open after a stop: {leaked:?}"))),
    }
}
