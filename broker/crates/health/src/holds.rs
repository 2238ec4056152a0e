//! Times how long each symptom has lasted, so that an election or one late message is not reported as a problem.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{BrokerId, LaneId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Symptom {
    NoReportYet(BrokerId),
    Starting(BrokerId),
    NoLeader(LaneId),
    NoReplica(LaneId, BrokerId),
    ClockOff(BrokerId),
    ForwardedToPool(BrokerId),
    WrongDisk(BrokerId),
    LowSpace(BrokerId, u16),
    FastGrowth(BrokerId, u16),
    UploadsFail(BrokerId),
    NoRestorePoint,
    OldRestorePoint,
}

/// When each symptom began. A symptom ends with the first evaluation that does not mention it.
#[derive(Debug, Default)]
pub struct Holds {
    now: Monotonic,
    previous: BTreeMap<Symptom, Monotonic>,
    current: BTreeMap<Symptom, Monotonic>,
}

impl Holds {
    pub fn begin_evaluation(&mut self, now: Monotonic) {
        self.now = now;
        self.previous = std::mem::take(&mut self.current);
    }

    /// Records that the symptom is present, and returns whether it has been present for `time`.
    pub fn has_lasted(&mut self, symptom: Symptom, time: Nanos) -> bool {
        let since = self.previous.get(&symptom).copied().unwrap_or(self.now);
        self.current.insert(symptom, since);
        self.now - since >= time
    }

    /// Like [`Self::has_lasted`], where the symptom is that a value is below a limit. To prevent flapping, the symptom
    /// clears only when the value is 25% above the limit.
    pub fn has_been_below(
        &mut self,
        symptom: Symptom,
        value: u64,
        limit: u64,
        time: Nanos,
    ) -> bool {
        let margin = if self.previous.contains_key(&symptom) { limit / 4 } else { 0 };
        value < limit.saturating_add(margin) && self.has_lasted(symptom, time)
    }
}
