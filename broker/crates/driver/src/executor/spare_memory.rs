//! The host's spare memory, which the tail caches use like a page cache, in addition to a default budget.
//!
//! The kernel cannot reclaim this memory, so the broker watches how much is available. It takes memory only while a
//! quarter of the host or cgroup stays free, and returns it when other programs need it.

use corelog_tuning::Cgroup;

/// Each sample lowers the limit by at most the budget divided by this. Cached bytes beyond the limit count against the
/// budget until they are evicted, so a faster drop could make the shard refuse requests.
const BUDGET_PARTS_PER_SAMPLE: usize = 32;

/// What the host can spare for one shard.
#[derive(Clone, Copy, Debug)]
pub struct Offer {
    /// The limit on the sum of the shard's budget and its spare memory.
    total_bytes_max: usize,
    /// How much more spare memory the shard may take. If negative, how much it must return.
    change_bytes: isize,
}

/// One shard's use of the spare memory.
#[derive(Debug, Default)]
pub struct SpareMemory {
    budget_bytes: usize,
    /// Size of all slots that are or were in a tail cache.
    pub cached_bytes: usize,
    /// How many of those bytes do not count against the budget. Follows `target_bytes`, but falls only gradually.
    bytes_max: usize,
    target_bytes: usize,
}

impl Offer {
    /// Returns `None` if the host does not tell its memory.
    pub fn of(cgroup: &Cgroup, shards: usize) -> Option<Self> {
        let usable = usize::try_from(cgroup.usable_memory_bytes()?).ok()?;
        let available = isize::try_from(cgroup.available_memory_bytes?).ok()?;
        let excess = available - (usable / 4).cast_signed();

        // Take only half of the excess, because other brokers on this host may see the same excess. Return a deficit
        // in full.
        let change_bytes = excess.min(excess / 2) / shards.cast_signed();
        Some(Self { total_bytes_max: usable / 2 / shards, change_bytes })
    }
}

impl SpareMemory {
    pub fn beside(budget_bytes: usize) -> Self {
        Self { budget_bytes, ..Self::default() }
    }

    pub fn accept(&mut self, offer: Offer) {
        let wanted = self.used_bytes().saturating_add_signed(offer.change_bytes);
        self.target_bytes = wanted.min(offer.total_bytes_max.saturating_sub(self.budget_bytes));
        self.bytes_max = self.used_bytes().max(self.target_bytes);
    }

    /// Lowers the limit towards its target. A step must follow, to evict the excess.
    pub fn on_sample(&mut self) {
        let lowered = self.bytes_max.saturating_sub(self.budget_bytes / BUDGET_PARTS_PER_SAMPLE);
        self.bytes_max = lowered.max(self.target_bytes);
    }

    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.cached_bytes.min(self.bytes_max)
    }

    #[inline]
    pub fn free_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.cached_bytes)
    }

    /// The sum of the budget and the spare memory that the shard may use.
    pub fn total_bytes_max(&self) -> usize {
        self.budget_bytes + self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The offer to each of two shards on a host with 1,600 MiB.
    fn offer(available_mib: u64) -> Offer {
        let (host_memory_bytes, available_memory_bytes) =
            (Some(1_600 << 20), Some(available_mib << 20));
        let cgroup = Cgroup { host_memory_bytes, available_memory_bytes, ..Cgroup::default() };
        Offer::of(&cgroup, 2).unwrap()
    }

    #[test]
    fn shards_take_at_most_half_of_the_host_and_leave_a_quarter_available() {
        let limit_mib = |available_mib| {
            let mut spare = SpareMemory::beside(200 * MIB);
            spare.accept(offer(available_mib));
            spare.free_bytes() / MIB
        };
        assert_eq!([1_500, 600, 400, 100].map(limit_mib), [200, 50, 0, 0]);
    }

    #[test]
    fn memory_is_returned_in_small_steps_when_the_host_runs_short() {
        let mut spare = SpareMemory::beside(320 * MIB);
        spare.accept(offer(1_500));
        spare.cached_bytes = 100 * MIB;

        spare.accept(offer(350));
        let used_mib = [(); 5].map(|()| {
            let before = spare.used_bytes() / MIB;
            spare.on_sample();
            before
        });
        assert_eq!(used_mib, [80, 70, 60, 55, 55]);
    }
}
