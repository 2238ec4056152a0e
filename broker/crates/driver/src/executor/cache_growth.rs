//! Prepares pages for a growing tail cache, in the time that the shard can spare.
//!
//! Touching a new page can cost more than receiving and writing its records. A large cache therefore grows only into
//! pages that the thread pool has touched, and otherwise reuses its oldest buffers.
//! Buffers that are not on huge pages have a fixed limit, because the heap does not return their memory, and because
//! there could be millions of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use corelog_runtime::{Buffer, huge_pages, spawn};

/// Up to this size, the caches grow at once. Consumers at the end of the log then need no disk read, even on a shard that
/// is never idle.
const UNPREPARED_BYTES_MAX: usize = 48 << 20;
/// Limit on the cached buffers that are on the heap.
const HEAP_BYTES_MAX: usize = 96 << 20;
/// The tolerance of the reserve and of the limit. The pool keeps this much of the buffers that it has just freed.
const SLACK_BYTES: usize = 8 << 20;
/// The reserve of prepared pages covers the writes of about this many samples.
const SAMPLES: usize = 256;
/// A shard that is never idle may still spend this much time per sample on new pages, about 1 %.
const TIME_MIN: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub struct CacheGrowth {
    /// Size of the cached buffers on the heap, and on huge pages.
    heap_bytes: usize,
    mapped_bytes: usize,
    /// The limit on `mapped_bytes` until the next sample. Only prepared pages raise it.
    mapped_bytes_max: usize,
    /// How much the caches on huge pages would have grown without that limit, decaying with each sample.
    recent_bytes: usize,
    /// How long the last pages took beyond their allotted time. Later samples pay for it.
    overdrawn: Rc<Cell<Duration>>,
}

impl CacheGrowth {
    /// Whether the caches must reuse their buffers.
    #[inline]
    pub fn must_pause(&self) -> bool {
        self.heap_bytes > HEAP_BYTES_MAX || self.lacks_pages()
    }

    #[inline]
    fn lacks_pages(&self) -> bool {
        self.mapped_bytes > self.mapped_bytes_max.max(UNPREPARED_BYTES_MAX)
    }

    /// Whether new buffers of 32 and 64 KiB should be on huge pages. A Kafka producer's default batches make write groups
    /// of these sizes, which would reach the limit of the heap in seconds.
    pub fn wants_medium_on_huge_pages(&self) -> bool {
        self.heap_bytes + self.mapped_bytes > HEAP_BYTES_MAX / 2
    }

    pub fn on_cached(&mut self, buffer: &Buffer) {
        let buffer_bytes = buffer.len();
        if buffer.is_on_huge_pages() {
            self.mapped_bytes += buffer_bytes;
            self.recent_bytes += buffer_bytes;
        } else {
            self.heap_bytes += buffer_bytes;
        }
    }

    pub fn on_freed(&mut self, buffer: &Buffer) {
        let buffer_bytes = buffer.len();
        if buffer.is_on_huge_pages() {
            if !self.lacks_pages() {
                self.recent_bytes = self.recent_bytes.saturating_sub(buffer_bytes);
            }
            self.mapped_bytes -= buffer_bytes;
        } else {
            self.heap_bytes -= buffer_bytes;
        }
    }

    /// Adjusts the reserve. The caches may grow by `room_bytes`, and new pages may take `spare_time`.
    pub fn on_sample(&mut self, room_bytes: usize, spare_time: Duration) {
        self.recent_bytes -= self.recent_bytes.div_ceil(SAMPLES);
        let is_growing = self.mapped_bytes > UNPREPARED_BYTES_MAX / 2 && self.recent_bytes > 0;
        let wanted_bytes = match is_growing {
            true => self.recent_bytes.max(2 * SLACK_BYTES).min(room_bytes),
            false => 0,
        };

        // The budget does not count the reserve, so the reserve must not keep memory that requests have taken since.
        while huge_pages::prepared_bytes() >= (2 * wanted_bytes).min(room_bytes) + SLACK_BYTES {
            huge_pages::release_region();
        }

        let regrown_bytes = self.mapped_bytes_max.min(self.mapped_bytes + SLACK_BYTES);
        self.mapped_bytes_max = regrown_bytes.max(self.mapped_bytes + huge_pages::prepared_bytes());

        let (allotted, overdrawn) = (TIME_MIN.max(spare_time), self.overdrawn.get());
        self.overdrawn.set(overdrawn.saturating_sub(allotted));
        if allotted > overdrawn && huge_pages::prepared_bytes() < wanted_bytes {
            let deadline = Instant::now() + allotted.saturating_sub(overdrawn);
            spawn(prepare(wanted_bytes, deadline, Rc::clone(&self.overdrawn)));
        }
    }
}

async fn prepare(wanted_bytes: usize, deadline: Instant, overdrawn: Rc<Cell<Duration>>) {
    while Instant::now() < deadline && huge_pages::prepared_bytes() < wanted_bytes {
        if huge_pages::prepare().await.is_none() {
            break;
        }
    }
    overdrawn.update(|before| before + deadline.elapsed());
}
