//! The partitions of a fetch whose next batch is only in the bucket.
//!
//! A pass takes the batches that the logs have loaded, and waits for none. So live partitions do not wait for the bucket,
//! unless their client is too slow to find a load that it has begun.
//! A fetch that has found nothing runs again when a load has ended, like a long poll when a record has come.

use corelog_base::io::jobs::JobId;

use super::{FetchHandler, FetchWait};
use crate::lanes::lane::ReadOwner;
use crate::{Cx, LaneIndex};

#[derive(Debug, Default)]
pub(super) struct BucketReads {
    /// The lanes that load a partition of this pass.
    lanes: Vec<LaneIndex>,
    /// The partitions of this pass that are being loaded.
    loading_count: usize,
    /// The client fetches so rarely that a load was dropped before it came back.
    is_slow: bool,
    /// This pass has got batches from the bucket.
    has_batches: bool,
    /// The end of a load may bring the fetch batches.
    is_waiting: bool,
}

impl BucketReads {
    pub fn on_loading(&mut self, lane: LaneIndex, was_missed: bool) {
        self.loading_count += 1;
        self.is_slow |= was_missed;
        if !self.lanes.contains(&lane) {
            self.lanes.push(lane);
        }
    }

    pub fn on_batches(&mut self) {
        self.has_batches = true;
    }

    pub fn has_loads(&self) -> bool {
        self.loading_count > 0
    }

    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }
}

impl FetchHandler<'_> {
    /// Lets the loads of a complete pass wake the fetch. False if the pass is void, and will be made again.
    pub(super) fn await_bucket(&mut self, cx: &mut Cx<'_>, id: JobId) -> bool {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return true };
        let BucketReads { lanes, loading_count, is_slow, has_batches, .. } =
            std::mem::take(&mut job.bucket);
        let Some(&first_lane) = lanes.first().filter(|_| !self.lifecycle.is_stopping()) else {
            return true;
        };
        let has_result = job.bytes > 0 || job.has_error || job.cold.has_records_elsewhere();

        // A client that does not wait would ask again at once, and again, until the load has ended.
        let is_polling = job.fetch.wait_max_ms == 0 || job.fetch.bytes_min == 0;
        // A slow client waits for one of its loads, and not for all: meanwhile it would miss its other ones.
        let is_starving = is_slow && !has_batches;
        let blocks = is_starving || is_polling && !has_result && loading_count == job.found.len();
        if !blocks && (has_result || is_polling || job.is_forced) {
            return true;
        }

        job.bucket.is_waiting = true;
        for lane in lanes {
            self.lanes[lane].postpone_read(ReadOwner::Fetch(id));
        }
        if blocks {
            job.drop_pass(cx);
            job.waiting = FetchWait::Disk(first_lane, None);
        }
        !blocks
    }
}
