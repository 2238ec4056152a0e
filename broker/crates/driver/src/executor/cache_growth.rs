//! Prepares pages for a growing tail cache, in the time that the shard leaves idle.
//!
//! Touching a new page can cost more than receiving and writing its records. A large cache therefore grows only into
//! pages that the thread pool has touched, and otherwise reuses its oldest buffers. Buffers that are not on huge
//! pages have a fixed limit, because the heap does not return their memory, and because there could be millions of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use corelog_runtime::{huge_pages, spawn};

/// Up to this size, the caches grow at once. Consumers at the end of the log then need no disk read, even on a shard that
/// is never idle.
const UNPREPARED_BYTES_MAX: usize = 48 << 20;
/// Limit on the cached buffers that are on the heap.
const HEAP_BYTES_MAX: usize = 96 << 20;
/// The memory that must be ready for the write groups and the receive buffers of a step.
const READY_BYTES_MIN: usize = 8 << 20;
/// The reserve of prepared pages covers the writes of about this many samples.
const SAMPLES: usize = 256;
/// A shard that is never idle may still spend this much time per sample on new pages, about 1 %.
const TIME_MIN: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub struct CacheGrowth {
    /// Size of the cached buffers on the heap, and on huge pages.
    heap_bytes: usize,
    mapped_bytes: usize,
    /// Bytes on huge pages that were added to the caches, decaying with each sample.
    recent_bytes: usize,
    /// How long the last pages took beyond their allotted time. Later samples pay for it.
    overdrawn: Rc<Cell<Duration>>,
}

impl CacheGrowth {
    /// Whether the caches must reuse their buffers. `idle_bytes` is the size of the pool's free lists.
    #[inline]
    pub fn must_pause(&self, idle_bytes: usize) -> bool {
        self.heap_bytes > HEAP_BYTES_MAX
            || self.mapped_bytes > UNPREPARED_BYTES_MAX
                && !huge_pages::has_prepared(READY_BYTES_MIN.saturating_sub(idle_bytes))
    }

    pub fn on_cached(&mut self, buffer_bytes: usize) {
        if huge_pages::suits(buffer_bytes) {
            self.mapped_bytes += buffer_bytes;
            self.recent_bytes += buffer_bytes;
        } else {
            self.heap_bytes += buffer_bytes;
        }
    }

    pub fn on_freed(&mut self, buffer_bytes: usize) {
        if huge_pages::suits(buffer_bytes) {
            self.mapped_bytes -= buffer_bytes;
        } else {
            self.heap_bytes -= buffer_bytes;
        }
    }

    /// Adjusts the reserve. The caches may grow by `room_bytes`, and the shard was idle for `idle` since the last sample.
    pub fn on_sample(&mut self, room_bytes: usize, idle: Duration) {
        self.recent_bytes -= self.recent_bytes.div_ceil(SAMPLES);
        let is_growing = self.mapped_bytes > UNPREPARED_BYTES_MAX / 2 && self.recent_bytes > 0;
        let wanted_bytes = match is_growing {
            true => self.recent_bytes.max(2 * READY_BYTES_MIN).min(room_bytes),
            false => 0,
        };

        // The budget does not count the reserve, so the reserve must not keep memory that requests have taken since.
        while huge_pages::has_prepared((2 * wanted_bytes).min(room_bytes) + READY_BYTES_MIN) {
            huge_pages::release_region();
        }

        let (allotted, overdrawn) = (TIME_MIN.max(idle / 2), self.overdrawn.get());
        self.overdrawn.set(overdrawn.saturating_sub(allotted));
        if allotted > overdrawn && !huge_pages::has_prepared(wanted_bytes) {
            let deadline = Instant::now() + allotted.saturating_sub(overdrawn);
            spawn(prepare(wanted_bytes, deadline, Rc::clone(&self.overdrawn)));
        }
    }
}

async fn prepare(wanted_bytes: usize, deadline: Instant, overdrawn: Rc<Cell<Duration>>) {
    while Instant::now() < deadline && !huge_pages::has_prepared(wanted_bytes) {
        if huge_pages::prepare().await.is_none() {
            break;
        }
    }
    overdrawn.update(|before| before + deadline.elapsed());
}
