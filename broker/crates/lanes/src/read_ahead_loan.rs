//! Lends a shard's idle memory to the read-ahead caches of its lanes, where loaded batches wait for their consumers.
//!
//! A shard cannot distinguish a slow consumer from one that is gone, so unread batches stay until their memory is
//! needed:
//!
//! - If requests need the memory, the oldest batches are evicted immediately.
//! - If other consumers need the memory for read-ahead, one old byte is evicted for every 32 bytes that those consumers
//!   fetch. Consumers that compete for memory therefore cause at most 3 % more reads, and the batches of departed
//!   consumers are still evicted eventually.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::ColdSource;
use corelog_step::admission::admitted_bytes;
use corelog_step::{Cx, ShardConfig};

use super::lane::Lane;

const FETCHED_BYTES_PER_DROPPED: usize = 32;
/// Batches younger than this are evicted only when requests need the memory, because a consumer is probably about to
/// fetch these batches.
const IDLE_AFTER: Nanos = Nanos::from_secs(1);
/// Batches older than this are evicted whenever anything else needs their memory. By default, Kafka consumers leave
/// their group after a pause this long.
const ABANDONED_AFTER: Nanos = Nanos::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct ReadAheadLoan {
    /// Bytes that consumers must fetch before their read-ahead may evict more batches.
    owed_bytes: usize,
    review_at: Monotonic,
}

impl ReadAheadLoan {
    /// Returns the bytes that one fetch may read ahead from the disks. Half of the free memory is left to other consumers.
    pub fn read_ahead_room(cx: &Cx<'_>, lanes: &[Lane]) -> usize {
        let promised_bytes: usize = lanes.iter().map(|lane| lane.log().loading_bytes()).sum();
        let in_read_ahead = ahead_bytes_max(cx.config).saturating_sub(unread_bytes(lanes));

        // The tail caches give up their surplus before the read-ahead caches have to shrink.
        let surplus_of = |lane: &Lane| {
            lane.log().cached_bytes().saturating_sub(lane.log().config().tail_cache_bytes)
        };
        let surplus_bytes: usize = lanes.iter().map(surplus_of).sum();
        let surplus_bytes = surplus_bytes.saturating_sub(cx.memory.spare().used_bytes);
        let in_budget = (used_bytes_max(cx.config) + surplus_bytes).saturating_sub(cx.used_bytes());

        in_read_ahead.min(in_budget).saturating_sub(promised_bytes) / 2
    }

    /// Called when a consumer has fetched this many cold bytes, and its next loads are about to start.
    pub fn on_cold_fetch(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane], fetched_bytes: usize) {
        self.owed_bytes = self.owed_bytes.saturating_sub(fetched_bytes);

        // Enforce an upper limit here. A fetch without records always gets a load, but its client might never come back
        // for the loaded batches.
        shrink(cx, lanes, |cx, lanes| unread_bytes(lanes) > ahead_bytes_max(cx.config) * 3 / 2);
    }

    /// Evicts old batches to make space for a consumer's read-ahead.
    pub fn make_room(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane], source: ColdSource) {
        while filled_percent(cx, lanes, source) > 25
            && drop_oldest(cx, lanes, source, ABANDONED_AFTER).is_some()
        {}

        if self.owed_bytes == 0
            && filled_percent(cx, lanes, source) > 75
            && let Some(bytes) = drop_oldest(cx, lanes, source, IDLE_AFTER)
        {
            self.owed_bytes = bytes * FETCHED_BYTES_PER_DROPPED;
        }
    }

    /// Runs at the end of each step. No timer is needed, because a shard without events needs no additional memory.
    #[inline]
    pub fn on_step_end(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        if cx.used_bytes() > cx.config.memory_bytes / 4 {
            self.give_back(cx, lanes);
        }
    }

    #[inline(never)]
    fn give_back(&mut self, cx: &mut Cx<'_>, lanes: &mut [Lane]) {
        let is_short = |cx: &Cx<'_>| cx.used_bytes() > used_bytes_max(cx.config);
        if is_short(cx) {
            for lane in &mut *lanes {
                lane.log_mut().drop_fetched_batches(cx.memory);
            }
            // Keep the most recently loaded batches, since their fetches may simply not have run yet.
            let kept_bytes = cx.config.memory_bytes / 16;
            shrink(cx, lanes, |cx, lanes| is_short(cx) && unread_bytes(lanes) > kept_bytes);
        }

        if cx.now.monotonic >= self.review_at {
            self.review_at = cx.now.monotonic + IDLE_AFTER;
            let age_min = if cx.is_memory_short() { IDLE_AFTER } else { ABANDONED_AFTER };
            for source in [ColdSource::Disk, ColdSource::Bucket] {
                while drop_oldest(cx, lanes, source, age_min).is_some() {}
            }
        }
    }
}

/// The percentage of the read-ahead memory that is in use.
fn filled_percent(cx: &Cx<'_>, lanes: &[Lane], source: ColdSource) -> usize {
    match source {
        ColdSource::Disk => 100 * unread_bytes(lanes) / ahead_bytes_max(cx.config),
        ColdSource::Bucket => 100 * cx.bucket.read_bytes() / cx.bucket.ahead_bytes_max(),
    }
}

/// Keeps dropping the oldest disk-loaded batches while a condition holds.
fn shrink(cx: &mut Cx<'_>, lanes: &mut [Lane], is_too_large: impl Fn(&Cx<'_>, &[Lane]) -> bool) {
    while is_too_large(cx, lanes) && drop_oldest(cx, lanes, ColdSource::Disk, Nanos(0)).is_some() {}
}

/// Drops the oldest unread batches across all lanes, if they have reached this age. Returns the number of bytes freed.
///
/// This creates no work for the lane, so the lane may stay inactive.
fn drop_oldest(
    cx: &mut Cx<'_>,
    lanes: &mut [Lane],
    source: ColdSource,
    age_min: Nanos,
) -> Option<usize> {
    let candidates =
        lanes.iter_mut().filter_map(|lane| Some((lane.log().unread_since(source)?, lane)));
    let (since, lane) = candidates.min_by_key(|(since, _)| *since)?;
    (since + age_min <= cx.now.monotonic).then(|| lane.log_mut().drop_unread(cx.memory, source))
}

fn unread_bytes(lanes: &[Lane]) -> usize {
    lanes.iter().map(|lane| lane.log().unread_bytes()).sum()
}

/// Limit on all read-ahead from disk: 64 MiB out of 256 MiB. Half of this limit is about the size of one response to a
/// Kafka client.
fn ahead_bytes_max(config: &ShardConfig) -> usize {
    (config.memory_bytes / 4).min(config.working_bytes() / 2)
}

/// Unread batches are kept only while the shard uses at most this many bytes. The rest is left for the largest requests
/// of one step.
fn used_bytes_max(config: &ShardConfig) -> usize {
    let admitted = admitted_bytes(config.memory_bytes);
    (config.memory_bytes / 2).min(admitted.saturating_sub(4 * config.frame_bytes_max))
}
