//! Returns freed heap memory to the kernel when the process is about to outgrow its memory budget.
//!
//! After a burst of small allocations, glibc keeps the freed pages resident, because a few long-lived allocations lie
//! between them. A large buffer does not fit into these holes and gets new pages, so the process would hold the freed
//! pages and the new buffers at the same time.

use std::sync::Mutex;
use std::time::Instant;

/// All shards share one heap, so they share one trimmer. Otherwise each of them would trim for the same growth.
static TRIMMER: Mutex<HeapTrimmer> = Mutex::new(HeapTrimmer::new());

/// Trims the heap if the process is larger than `budget_bytes`, the sum of the budgets of this broker's shards.
///
/// A trim locks each malloc arena in turn, which can take milliseconds, so we trim only above the budget. A process
/// that also contains other brokers or an application gets there sooner.
pub fn trim_if_needed(budget_bytes: usize) {
    // A shard that holds the lock is making the same check, so there is no need to wait for it.
    if let Ok(mut trimmer) = TRIMMER.try_lock() {
        trimmer.trim_if_needed(budget_bytes, resident_bytes, trim);
    }
}

/// Makes glibc keep 16 MiB of freed memory in each arena, instead of 128 KiB. Records that cross shards are copied to the
/// heap, and faulting its pages in again for each reply would cost more than the rest of the fetch.
///
/// glibc raises its thresholds when it frees a large mapped block. Unlike `mallopt`, that respects the operator's tunables.
pub fn keep_freed_pages() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(8 << 20)));
}

struct HeapTrimmer {
    /// The resident size of the process after the last trim, or 0 before the first.
    bytes_after_trim: usize,
}

impl HeapTrimmer {
    const fn new() -> Self {
        Self { bytes_after_trim: 0 }
    }

    fn trim_if_needed(
        &mut self,
        budget_bytes: usize,
        resident_bytes: impl Fn() -> usize,
        trim: impl FnOnce(),
    ) {
        // Indexes and producer tables are outside the budget, so the process may exceed it even after a trim. Another
        // trim is then useless until the process has grown again.
        let threshold_bytes = budget_bytes.max(self.bytes_after_trim + budget_bytes / 16);
        let bytes_before = resident_bytes();
        if bytes_before <= threshold_bytes {
            return;
        }

        let started = Instant::now();
        trim();
        let (took, bytes_after) = (started.elapsed(), resident_bytes());
        self.bytes_after_trim = bytes_after;
        tracing::info!(
            bytes_before,
            bytes_after,
            ?took,
            "trimmed the heap, because the process exceeded the memory budget"
        );
    }
}

/// Returns 0 if `/proc` cannot be read.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = field.and_then(|field| field.trim_end_matches("kB").trim().parse::<usize>().ok());
    kib.unwrap_or(0) << 10
}

fn trim() {
    // SAFETY: the function is thread-safe, and affects only memory that has been freed.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn heap_is_trimmed_above_the_budget_and_again_only_after_growth() {
        let mut trimmer = HeapTrimmer::new();
        let mut trims = |before: usize, after: usize| {
            let has_trimmed = Cell::new(false);
            let resident = || if has_trimmed.get() { after } else { before };
            trimmer.trim_if_needed(1_600, resident, || has_trimmed.set(true));
            has_trimmed.get()
        };

        assert!(!trims(1_600, 0));
        assert!(trims(1_601, 500));
        assert!(!trims(1_600, 0));
        assert!(trims(2_500, 2_000));
        assert!(!trims(2_100, 0));
        assert!(trims(2_101, 500));
        assert!(trims(1_601, 500));
    }
}
