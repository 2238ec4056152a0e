//! The processes of the measured brokers. The kernel's counters make Corelog and other brokers comparable.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::Position;
use rustix::fs::{Advice, fadvise};

use super::{ANSWER_TIME_MAX, TICK};
use crate::brokers::Brokers;
use crate::drivers::TopicPlan;
use crate::os;

pub enum Processes<'a> {
    /// The bench has started the brokers.
    Started(&'a mut Brokers),
    /// Process ids of brokers that were already running. Empty if they are unknown, or on other machines.
    Given(&'a [u32]),
}

impl Processes<'_> {
    pub fn started(&mut self) -> Option<&mut Brokers> {
        match self {
            Self::Started(brokers) => Some(brokers),
            Self::Given(_) => None,
        }
    }

    /// User and system time of all currently running processes.
    pub fn cpu_seconds(&self) -> Option<f64> {
        Some(self.ids()?.into_iter().map(os::cpu_seconds_of).sum())
    }

    /// Bytes that these processes have read from disk, including read-ahead. Page cache hits do not count.
    pub fn disk_read_bytes(&self) -> Option<u64> {
        let of = |id: u32| os::field(&format!("/proc/{id}/io"), "read_bytes")?.parse::<u64>().ok();
        self.ids()?.into_iter().map(of).sum()
    }

    /// Divides the increase in [`Self::disk_read_bytes`] by the bytes delivered to readers in the same period.
    pub fn disk_read_per_byte(&self, before: Option<u64>, delivered_bytes: u64) -> Option<f64> {
        let read_bytes = self.disk_read_bytes()?.checked_sub(before?)?;
        (delivered_bytes > 0).then(|| read_bytes as f64 / delivered_bytes as f64)
    }

    /// Makes the next read of these topics go to the disk. Does nothing for unknown processes.
    pub fn empty_caches(&mut self, plan: &TopicPlan) -> Result<()> {
        match self {
            // Corelog bypasses the page cache, and a restart clears its own caches.
            Self::Started(brokers) => restart(brokers, plan),
            Self::Given(ids) => ids.iter().copied().try_for_each(evict_open_files),
        }
    }

    /// # Errors
    /// If a broker has exited by itself. The error says which one, and its cause may quote the broker's log.
    pub fn check(&mut self) -> Result<()> {
        match self {
            Self::Started(brokers) => brokers.check(),
            Self::Given(ids) => ids.iter().try_for_each(|id| {
                // A process that has exited has no command line, even before its parent has reaped it.
                let is_alive = !os::fact(&format!("/proc/{id}/cmdline")).is_empty();
                ensure!(is_alive, "the broker with process id {id} is not running");
                Ok(())
            }),
        }
    }

    /// Process id of a started broker by its index, or of a given broker by its position in the list.
    pub fn id(&self, at: usize) -> Option<u32> {
        match self {
            Self::Started(brokers) => brokers.process(at),
            Self::Given(ids) => ids.get(at).copied(),
        }
    }

    pub fn ids(&self) -> Option<Vec<u32>> {
        let ids: Vec<u32> = match self {
            Self::Started(brokers) => brokers.processes(),
            Self::Given(ids) => ids.to_vec(),
        };
        (!ids.is_empty()).then_some(ids)
    }
}

/// Restarts the brokers and waits until all partitions are served again, so that the recovery does not count toward any
/// reader's time.
fn restart(brokers: &mut Brokers, plan: &TopicPlan) -> Result<()> {
    let failures = brokers.stop_all()?;
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    brokers.start_all()?;

    let client = brokers.admin_client()?;
    let admin = client.admin().timeout(Duration::from_secs(5));
    for (topic, partition) in plan.partitions() {
        let name = plan.name(topic);
        let deadline = Instant::now() + ANSWER_TIME_MAX;
        while let Err(error) = admin.offsets(&name, partition, Position::End) {
            ensure!(Instant::now() < deadline, "{name} is not served after a restart: {error}");
            std::thread::sleep(TICK);
        }
    }
    Ok(())
}

/// Evicts a process's open files from the page cache. This covers all of Kafka's segments, because Kafka keeps them
/// open.
fn evict_open_files(process: u32) -> Result<()> {
    // The kernel evicts only clean pages.
    rustix::fs::sync();

    let folder = format!("/proc/{process}/fd");
    let descriptors = fs::read_dir(&folder).with_context(|| format!("cannot list {folder}"))?;
    for descriptor in descriptors {
        let path = descriptor?.path();
        // Opening a pipe could block, and the process may have closed a file meanwhile.
        if path.is_file()
            && let Ok(file) = File::open(&path)
        {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}
