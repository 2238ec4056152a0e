//! Measures how long each data directory takes to make a write durable, so that the broker can compare its disks with
//! those of the other brokers (`control-plane/src/degraded/slowness.rs`).
//!
//! The delay includes the wait for an IOPS limit. It excludes the time in a leader's backlog, which depends on the load
//! rather than on the disk.

use std::collections::BTreeMap;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::REPLICA_TICK_MS;
use corelog_log::WriteTimes;

#[derive(Debug, Default)]
pub(super) struct DiskDelays(BTreeMap<DirectoryId, DirectoryDelay>);

#[derive(Debug, Default)]
struct DirectoryDelay {
    /// The total delay and the number of writes since the last sample.
    total: Nanos,
    writes: u64,
    /// Identifies the latest write, because each lane reports its part of a journal write separately.
    last_submitted_at: Monotonic,
    /// Consecutive ticks that found entries waiting for this directory, without a completed write in between.
    waiting_ticks: u64,
}

impl DiskDelays {
    #[inline]
    pub fn on_write(&mut self, directory: DirectoryId, times: WriteTimes) {
        let delay = self.0.entry(directory).or_default();
        delay.waiting_ticks = 0;
        if std::mem::replace(&mut delay.last_submitted_at, times.submitted_at) != times.submitted_at
        {
            delay.total.0 += (times.durable_at - times.submitted_at).0;
            delay.writes += 1;
        }
    }

    /// Called when the next write has to wait this long for the disk's IOPS limit.
    pub fn on_paced(&mut self, directory: DirectoryId, wait: Nanos) {
        self.0.entry(directory).or_default().total.0 += wait.0;
    }

    /// `is_waiting` says whether a lane in the given directory has entries that are not durable yet.
    pub fn on_tick(&mut self, is_waiting: impl Fn(DirectoryId) -> bool) {
        for (directory, delay) in &mut self.0 {
            delay.waiting_ticks = if is_waiting(*directory) { delay.waiting_ticks + 1 } else { 0 };
        }
    }

    /// How long this directory has had entries to write without completing any. The time is counted in ticks, so a pause
    /// of the whole process is not mistaken for a stall.
    pub fn stalled_for(&self, directory: DirectoryId) -> Nanos {
        self.0.get(&directory).map_or(Nanos(0), DirectoryDelay::stalled_for)
    }

    /// Returns the slowest directory's mean delay since the last call, or `None` if there was nothing to write.
    pub fn take_sample(&mut self) -> Option<Nanos> {
        let sample_of = |delay: &mut DirectoryDelay| {
            let (total, writes) =
                (std::mem::take(&mut delay.total), std::mem::take(&mut delay.writes));
            let stall = Some(delay.stalled_for()).filter(|stall| *stall > Nanos(0));
            total.0.checked_div(writes).map(Nanos).max(stall)
        };
        self.0.values_mut().filter_map(sample_of).max()
    }
}

impl DirectoryDelay {
    fn stalled_for(&self) -> Nanos {
        // The first tick may have come just after the write began.
        Nanos::from_millis(self.waiting_ticks.saturating_sub(1) * REPLICA_TICK_MS)
    }
}
