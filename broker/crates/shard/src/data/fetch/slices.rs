//! Spreads a pass over thousands of partitions over several turns.
//!
//! A partition may grow between two slices, after the pass has read it. So each slice ends by entering the waiter lists
//! of its partitions, as a long poll does.

use corelog_base::io::jobs::JobId;
use corelog_base::limits::SLICE_WORK;

use super::{FetchHandler, FetchJob};
use crate::Cx;
use crate::step::work::cost;

const SLICE_PARTITIONS: u64 = SLICE_WORK / cost::PARTITION;

impl FetchJob {
    /// Whether the pass yields after it has visited so many partitions in this turn.
    #[inline]
    pub(super) fn is_slice_over(&self, visited_count: u64) -> bool {
        // Only the end of a pass awaits prefetches and loads. It would miss one that has ended between two slices.
        visited_count >= SLICE_PARTITIONS && !self.cold.is_prefetching() && !self.bucket.has_loads()
    }
}

impl FetchHandler<'_> {
    /// Queues a fetch for the next slice of its pass.
    pub(super) fn yield_pass(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return };

        // Other fetches of the account run meanwhile, and must not take the room of the records found so far.
        job.reserve_for_read(cx, job.bytes);

        let may_wait = !job.is_forced && job.bytes < job.fetch.bytes_min as usize;
        if may_wait {
            let count = job.found.len();
            self.enter_waiter_lists(id, count);
        } else {
            // This slice enters no waiter lists. If a cold partition later makes the fetch a long poll, it must repeat its pass.
            job.is_stale = true;
        }
        self.fetches.ready.push_back(id);
    }
}
