//! Lends a shard's idle memory to the tail caches of its lanes, so that a consumer that is a few seconds behind needs
//! no disk read.
//!
//! Each lane has a small cache of its own. Write groups beyond that size are surplus, and this file decides when to
//! evict them:
//!
//! - when they are old,
//! - when the shard needs the memory or the caches are at their limit (oldest first, across all lanes),
//! - immediately, while the shard writes more per second than it can lend. At that rate even a large cache would cover
//!   less than a second, and a small cache makes the writes faster.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::LaneId;
use corelog_step::admission::admitted_bytes;
use corelog_step::{Cx, ShardConfig};

use super::lane::Lane;
use super::lane_set::LaneSet;

const SURPLUS_AGE_MAX: Nanos = Nanos::from_secs(5);
/// Old write groups are evicted in small increments, so that no step has to free many of them.
const EXPIRE_EVERY: Nanos = Nanos::from_millis(5);
const MEASURE_EVERY: Nanos = Nanos::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct CacheLoan {
    /// Each lane's cache usage, by lane index. Thanks to these copies, a step does not have to visit inactive lanes.
    caches: Vec<CacheUse>,
    /// Totals over all entries of `caches`.
    cached_bytes: usize,
    list_bytes: usize,
    expire_at: Monotonic,
    measured_at: Monotonic,
    /// Bytes that all lanes had written at `measured_at`.
    written_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct CacheUse {
    cached_bytes: usize,
    /// Heap bytes of the cache's lists. If the batches are tiny, the lists can reach a third of the size of the cached
    /// data.
    list_bytes: usize,
    oldest_surplus: Option<Monotonic>,
}

impl CacheLoan {
    /// Runs at the end of each step. No timer is needed, because a shard without events needs no additional memory.
    #[inline]
    pub fn on_step_end(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane], active: &LaneSet) {
        self.caches.resize(lanes.len(), CacheUse::default());
        for lane in active.iter() {
            self.recount(lanes, usize::from(lane.0));
        }

        if cx.now.monotonic >= self.expire_at {
            self.expire(cx, lanes);
            self.follow_write_rate(cx, lanes);
        }

        while self.is_too_large(cx) {
            let caches = self.caches.iter().enumerate();
            let oldest = caches.filter_map(|(at, cache)| Some((cache.oldest_surplus?, at))).min();
            let Some((written_at, at)) = oldest else { break };
            self.evict(cx, lanes, at, written_at);
        }
    }

    #[inline]
    fn recount(&mut self, lanes: &[Lane], at: usize) {
        let log = lanes[at].log();
        let new = CacheUse {
            cached_bytes: log.cached_bytes(),
            list_bytes: log.cache_list_bytes(),
            oldest_surplus: log.oldest_cache_surplus(),
        };
        let old = std::mem::replace(&mut self.caches[at], new);
        self.cached_bytes = self.cached_bytes + new.cached_bytes - old.cached_bytes;
        self.list_bytes = self.list_bytes + new.list_bytes - old.list_bytes;
    }

    #[inline]
    fn is_too_large(&self, cx: &Cx<'_>) -> bool {
        cx.used_bytes() + self.list_bytes > used_bytes_max(cx.config)
            || self.cached_bytes > cached_bytes_max(cx.config)
    }

    fn expire(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        self.expire_at = cx.now.monotonic + EXPIRE_EVERY;

        let Some(written_until) = cx.now.monotonic.0.checked_sub(SURPLUS_AGE_MAX.0) else { return };
        for at in 0..lanes.len() {
            if self.caches[at].oldest_surplus.is_some_and(|oldest| oldest.0 <= written_until) {
                self.evict(cx, lanes, at, Monotonic(written_until));
            }
        }
    }

    /// Evicts surplus write groups from one lane's cache. An eviction creates no work for the lane, so the lane may
    /// stay inactive.
    fn evict(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane], at: usize, written_until: Monotonic) {
        lanes[at].log_mut().evict_cache_surplus(cx.memory, written_until);
        self.recount(lanes, at);
    }

    fn follow_write_rate(&mut self, cx: &Cx<'_>, lanes: &mut [Lane]) {
        let elapsed = cx.now.monotonic - self.measured_at;
        if elapsed < MEASURE_EVERY {
            return;
        }

        // The counters of a reopened log restart at 0, so the sum may decrease.
        let written_bytes: u64 = lanes.iter().map(|lane| lane.log().counters().bytes_data).sum();
        let bytes_per_second =
            written_bytes.saturating_sub(self.written_bytes) * 1_000 / elapsed.as_millis();
        self.measured_at = cx.now.monotonic;
        self.written_bytes = written_bytes;

        let holds_a_second = bytes_per_second < cached_bytes_max(cx.config) as u64;
        for lane in lanes.iter_mut().filter(|lane| lane.id() != LaneId::METADATA) {
            lane.log_mut().keep_cache_surplus(cx.config.lends_idle_memory && holds_a_second);
        }
    }
}

/// The tail caches keep surplus write groups only while the shard uses at most this many bytes. The limit is half of
/// the memory that clients can fill.
///
/// The other half is kept for one step's requests. It can hold three copies of the largest batch that any topic may
/// allow. The surplus therefore never causes a batch to be refused. If a shard's budget is small relative to its frame
/// size, the shard lends less.
#[inline]
fn used_bytes_max(config: &ShardConfig) -> usize {
    let admitted = admitted_bytes(config.memory_bytes);
    (admitted / 2).min(admitted.saturating_sub(4 * config.frame_bytes_max))
}

/// Size limit for all tail caches together. Without this limit, a burst of writes would touch gigabytes of a large
/// budget.
#[inline]
fn cached_bytes_max(config: &ShardConfig) -> usize {
    used_bytes_max(config).min(config.working_bytes() / 8 * 3)
}
