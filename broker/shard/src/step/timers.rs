//! Deadlines of a shard, reported to the driver as one wake-up time.
//!
//! Precise deadlines, such as those of long polls, are sorted by time. Imprecise ones (a missing hello, an incomplete
//! frame, a client that does not read) are counted in ticks of 1 s, only for the connections concerned. So an idle
//! connection costs nothing, and a process that was paused does not time out its clients.

use corelog_base::io::time::Monotonic;

#[derive(Debug)]
pub(crate) struct Timers {
    pub tick_at: Monotonic,
    /// Next tick of the metadata's Raft group.
    pub metadata_tick_at: Monotonic,
    /// Next tick of the replicas, which repeat messages that may have been lost.
    pub replica_tick_at: Monotonic,
    /// Deadline that the driver knows.
    pub wake_at: Monotonic,
    /// `Effect::Turn` was ordered, and its event has not come yet.
    pub is_turn_requested: bool,
}

impl Default for Timers {
    fn default() -> Self {
        let never = Monotonic(u64::MAX);
        Self {
            tick_at: never,
            metadata_tick_at: never,
            replica_tick_at: never,
            wake_at: never,
            is_turn_requested: false,
        }
    }
}
