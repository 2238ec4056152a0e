//! Splits a pass across several turns if it covers thousands of partitions.
//!
//! A partition may grow between two slices, after the pass has read it. At the end of each slice, the fetch therefore
//! joins the waiter lists of the slice's partitions, as a long poll does.

use corelog_base::io::jobs::JobId;
use corelog_base::limits::SLICE_WORK;
use corelog_step::Cx;
use corelog_step::work::cost;

use super::FetchHandler;

/// A pass yields after it has visited this many partitions in one turn.
pub(super) const SLICE_PARTITIONS: u64 = SLICE_WORK / cost::PARTITION;

impl FetchHandler<'_> {
    /// Queues a fetch for the next slice of its pass.
    pub(super) fn yield_pass(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return };

        // The account's other fetches run in the meantime. They must not use up the memory that this fetch needs for
        // the records it has already found.
        job.reserve_for_read(cx, job.bytes);

        // Join the waiter lists even if the fetch's reply is due, because the fetch may still end up waiting for a
        // load.
        if job.bytes < job.fetch.bytes_min.max(1) as usize {
            let count = job.found.len();
            self.enter_waiter_lists(id, count);
        }
        self.fetches.ready.push_back(id);
    }
}
