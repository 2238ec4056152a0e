//! The interface of the state machine that the driver runs. In production that is always [`Shard`]. The driver's own
//! tests use a simpler state machine.

use corelog_base::io::time::Now;
use corelog_log::LogCounters;
use corelog_shard::Shard;
use corelog_shard::effect::Effects;
use corelog_shard::event::Event;

use super::memory::DmaMemory;

pub trait Machine {
    fn step(&mut self, now: Now, event: Event, memory: &mut DmaMemory, effects: &mut Effects);

    /// Calls `visit` with each counter, in a fixed order.
    fn each_counter(&self, visit: &mut dyn FnMut(&'static str, u64));

    /// Returns the shard, so that it can be observed. Returns `None` for other state machines.
    fn as_shard(&mut self) -> Option<&mut Shard> {
        None
    }
}

impl Machine for Shard {
    fn as_shard(&mut self) -> Option<&mut Shard> {
        Some(self)
    }

    fn step(&mut self, now: Now, event: Event, memory: &mut DmaMemory, effects: &mut Effects) {
        Shard::step(self, now, event, memory, effects);
    }

    fn each_counter(&self, visit: &mut dyn FnMut(&'static str, u64)) {
        self.counters().each(&mut *visit);
        let mut logs = LogCounters::default();
        self.lane_counters().for_each(|(_, counters)| logs.add(counters));
        logs.list().into_iter().for_each(|(name, value)| visit(name, value));
    }
}
