//! The delays that a shard measures once a second, and sends to shard 0. `control-plane/src/degraded/` compares them with those of
//! the other brokers.

use corelog_base::io::time::Nanos;
use corelog_base::limits::REPLICA_TICK_MS;

/// One second of a shard or, after [`Self::merge`], of a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DelaySample {
    /// How late the shard's timers fired on average. This reveals a CPU quota, a competing process or a pausing
    /// hypervisor, but not ordinary load, because a step is short.
    pub cpu: Option<Nanos>,
    /// The mean time to make a write durable, or `None` if there was nothing to write.
    pub disk: Option<Nanos>,
    /// Whether a leader has found its disk stalled while its followers' disks were not.
    pub has_disk_stalled: bool,
    /// Bytes of entries that were sent to or received from other brokers.
    pub replicated_bytes: u64,
}

impl DelaySample {
    /// Adds another shard's sample. A broker is as slow as its slowest shard.
    pub fn merge(&mut self, other: Self) {
        self.cpu = self.cpu.max(other.cpu);
        self.disk = self.disk.max(other.disk);
        self.has_disk_stalled |= other.has_disk_stalled;
        self.replicated_bytes += other.replicated_bytes;
    }
}

/// Collects a shard's next sample.
#[derive(Debug, Default)]
pub struct DelaySampler {
    ticks: u64,
    total_lateness: Nanos,
    wake_ups: u64,
    has_disk_stalled: bool,
    /// The shard's count of replicated bytes at the last sample.
    replicated_bytes_before: u64,
}

impl DelaySampler {
    pub fn on_woken(&mut self, lateness: Nanos) {
        self.total_lateness.0 += lateness.0;
        self.wake_ups += 1;
    }

    pub fn on_disk_stalled(&mut self) {
        self.has_disk_stalled = true;
    }

    /// Called on each replica tick. Returns true if a sample is due.
    pub fn on_tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks * REPLICA_TICK_MS >= 1_000
    }

    /// `replicated_bytes` is the shard's total since startup.
    pub fn take_sample(&mut self, disk: Option<Nanos>, replicated_bytes: u64) -> DelaySample {
        let next = Self { replicated_bytes_before: replicated_bytes, ..Self::default() };
        let ended = std::mem::replace(self, next);
        DelaySample {
            cpu: ended.total_lateness.0.checked_div(ended.wake_ups).map(Nanos),
            disk,
            has_disk_stalled: ended.has_disk_stalled,
            replicated_bytes: replicated_bytes - ended.replicated_bytes_before,
        }
    }
}
