//! Lends a shard's idle memory to the tail caches of its lanes, so that a consumer or follower that is seconds or
//! minutes behind needs no disk read.
//!
//! Each lane has a small cache of its own. Write groups beyond that size are surplus. This file evicts them when they
//! are old or have no readers, when the shard needs the memory, or when the pool could only grow by making the shard
//! wait for new pages. The oldest go first, across all lanes.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_step::Cx;

use super::lane::Lane;
use super::lane_set::LaneSet;

/// An idle broker returns the memory after this time.
const SURPLUS_AGE_MAX: Nanos = Nanos::from_secs(15 * 60);
/// Old and unreadable write groups are evicted in small increments, so that no step has to free many of them. An idle
/// shard still has about twenty steps a second.
const EXPIRED_AT_ONCE_MAX: usize = 32;
const EXPIRE_EVERY: Nanos = Nanos::from_millis(5);
/// One step evicts at most this much, even if readers pin the evicted buffers. It is more than a step allocates.
const EVICTED_BYTES_MAX: usize = 128 << 20;

#[derive(Debug, Default)]
pub(super) struct CacheLoan {
    /// Each lane's cache usage, by lane index. Thanks to these copies, a step does not have to visit inactive lanes.
    caches: Vec<CacheUse>,
    /// The total over all entries of `caches`.
    list_bytes: usize,
    expire_at: Monotonic,
}

#[derive(Clone, Copy, Debug, Default)]
struct CacheUse {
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
        }

        let mut bytes_left = EVICTED_BYTES_MAX;
        while bytes_left > 0 && self.is_too_large(cx) {
            let caches = self.caches.iter().enumerate();
            let oldest = caches.filter_map(|(at, cache)| Some((cache.oldest_surplus?, at))).min();
            let Some((written_at, at)) = oldest else { break };
            let bytes_before = lanes[at].log().cached_bytes();
            self.evict(cx, lanes, at, written_at);
            bytes_left = bytes_left.saturating_sub(bytes_before - lanes[at].log().cached_bytes());
        }
    }

    #[inline]
    fn recount(&mut self, lanes: &[Lane], at: usize) {
        let log = lanes[at].log();
        let new = CacheUse {
            list_bytes: log.cache_list_bytes(),
            oldest_surplus: log.oldest_cache_surplus(),
        };
        let old = std::mem::replace(&mut self.caches[at], new);
        self.list_bytes = self.list_bytes + new.list_bytes - old.list_bytes;
    }

    #[inline]
    fn is_too_large(&self, cx: &Cx<'_>) -> bool {
        cx.used_bytes() + self.list_bytes
            > cx.config.caching_bytes_max() + cx.memory.spare().free_bytes
            || cx.memory.needs_cached_slots()
    }

    fn expire(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        self.expire_at = cx.now.monotonic + EXPIRE_EVERY;

        let mut evictions_left = EXPIRED_AT_ONCE_MAX;
        for at in 0..lanes.len() {
            while evictions_left > 0
                && let Some(written_at) = self.caches[at].oldest_surplus
                && (written_at + SURPLUS_AGE_MAX <= cx.now.monotonic
                    || !may_have_readers(&lanes[at], cx.now.monotonic)
                    || !lanes[at].log().is_oldest_cached_useful())
            {
                self.evict(cx, lanes, at, written_at);
                evictions_left -= 1;
            }
        }
    }

    /// Evicts surplus write groups from one lane's cache. An eviction creates no work for the lane, so the lane may
    /// stay inactive.
    fn evict(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane], at: usize, written_until: Monotonic) {
        lanes[at].log_mut().evict_cache_surplus(cx.memory, written_until);
        self.recount(lanes, at);
    }
}

/// Consumers read from the leader unless they name a rack, so a follower's cache is usually never read.
fn may_have_readers(lane: &Lane, now: Monotonic) -> bool {
    !lane.is_led_elsewhere() || lane.served_at().is_some_and(|at| now < at + SURPLUS_AGE_MAX)
}
