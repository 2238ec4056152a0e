//! Lends the idle memory of a shard to the tail caches of its lanes, so that a consumer that is a few seconds behind
//! needs no read from the disk.
//!
//! Each lane has a small cache of its own. Commits beyond it are *surplus*, and this file decides when they leave:
//!
//! - when they are old,
//! - when the shard needs the memory or the caches are at their limit, oldest first, whichever lane has them,
//! - at once, while the shard writes more in a second than it can lend. A large cache would not reach a second back,
//!   and a small one makes such writes faster (decision 5).

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::LaneId;

use super::lane::Lane;
use crate::step::admission::admitted_bytes;
use crate::{Cx, ShardConfig};

const SURPLUS_AGE_MAX: Nanos = Nanos::from_secs(5);
/// Old commits leave in small portions, so that no step frees many of them.
const EXPIRE_EVERY: Nanos = Nanos::from_millis(5);
const MEASURE_EVERY: Nanos = Nanos::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct CacheLoan {
    expire_at: Monotonic,
    /// Heap bytes of the caches at the last expiry. With tiny batches they reach a third of the slots.
    list_bytes: usize,
    measured_at: Monotonic,
    /// Bytes that all lanes had written at `measured_at`.
    written_bytes: u64,
}

impl CacheLoan {
    /// Runs at the end of each step. It needs no timer: a shard without events needs no memory either.
    #[inline]
    pub fn on_step_end(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        if cx.now.monotonic >= self.expire_at {
            self.expire(cx, lanes);
            self.follow_write_rate(cx, lanes);
            self.list_bytes = lanes.iter().map(|lane| lane.log().cache_list_bytes()).sum();
        }

        while self.is_too_large(cx, lanes) {
            let with_surplus = lanes
                .iter_mut()
                .filter_map(|lane| Some((lane.log().oldest_cache_surplus()?, lane)));
            let Some((written_at, lane)) = with_surplus.min_by_key(|(written_at, _)| *written_at)
            else {
                break;
            };
            lane.log_mut().evict_cache_surplus(cx.memory, written_at);
        }
    }

    #[inline]
    fn is_too_large(&self, cx: &Cx<'_>, lanes: &[Lane]) -> bool {
        let used_bytes = cx.used_bytes() + self.list_bytes;
        let cached_bytes_max = cached_bytes_max(cx.config);
        // The caches are part of the used bytes, so most steps need no look at the lanes.
        if used_bytes <= cached_bytes_max {
            return false;
        }

        let cached_bytes: usize = lanes.iter().map(|lane| lane.log().cached_bytes()).sum();
        used_bytes > used_bytes_max(cx.config) || cached_bytes > cached_bytes_max
    }

    fn expire(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        self.expire_at = cx.now.monotonic + EXPIRE_EVERY;

        let Some(written_until) = cx.now.monotonic.0.checked_sub(SURPLUS_AGE_MAX.0) else { return };
        for lane in lanes {
            lane.log_mut().evict_cache_surplus(cx.memory, Monotonic(written_until));
        }
    }

    fn follow_write_rate(&mut self, cx: &Cx<'_>, lanes: &mut [Lane]) {
        let elapsed = cx.now.monotonic - self.measured_at;
        if elapsed < MEASURE_EVERY {
            return;
        }

        // The counters of a reopened log begin with 0, so the sum may fall.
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

/// Surplus stays only while the shard uses at most so many bytes: half of the part that clients can fill.
///
/// The other half takes the requests of one step. It holds three copies of the largest batch that a topic may allow.
/// So surplus causes no refusal of a batch. A shard whose budget is small for its frames lends less.
#[inline]
fn used_bytes_max(config: &ShardConfig) -> usize {
    let admitted = admitted_bytes(config.memory_bytes);
    (admitted / 2).min(admitted.saturating_sub(4 * config.frame_bytes_max))
}

/// Limit of all tail caches together. Without it, a burst of writes would touch gigabytes of a large budget.
#[inline]
fn cached_bytes_max(config: &ShardConfig) -> usize {
    used_bytes_max(config).min(config.working_bytes() / 8 * 3)
}
