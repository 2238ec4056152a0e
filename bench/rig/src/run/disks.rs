//! The disk limits of a run: `broker.write_iops` for all brokers, and the faults that slow down or stall one disk.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use crate::brokers::{Throttle, WriteLimit};
use crate::scenario::Scenario;

/// Holds the brokers' cgroups. All limits end when this is dropped.
pub struct Disks {
    /// The limit of every broker outside of faults.
    usual: WriteLimit,
    /// Keyed by process id.
    throttles: BTreeMap<u32, Throttle>,
}

impl Disks {
    pub fn new(scenario: &Scenario) -> Self {
        let usual = scenario.broker.write_iops.map_or(WriteLimit::None, WriteLimit::Iops);
        Self { usual, throttles: BTreeMap::new() }
    }

    /// Gives each of these processes the usual limit. Call it at the start and after each fault, because a broker that
    /// has restarted or joined is a new process.
    pub fn reset(&mut self, processes: &[u32]) -> Result<()> {
        let limited = if self.usual == WriteLimit::None { &[] } else { processes };
        let ended = self.throttles.extract_if(.., |process, _| !limited.contains(process));
        for (process, throttle) in ended {
            if !throttle.has_seen_writes() {
                anstream::eprintln!(
                    "warning: the disk limit had no effect on process {process}, which wrote to no disk. \
                     It may not fsync, or it may not be the broker."
                );
            }
        }
        limited.iter().try_for_each(|process| self.limit(*process, self.usual))
    }

    /// Limits one process until the next [`Self::reset`].
    pub fn limit(&mut self, process: u32, limit: WriteLimit) -> Result<()> {
        let throttle =
            self.throttles.remove(&process).map_or_else(|| Throttle::attach(process), Ok)?;
        throttle.set(limit).with_context(|| format!("the disk limit of process {process}"))?;
        self.throttles.insert(process, throttle);
        Ok(())
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        _ = self.reset(&[]);
    }
}
