//! The partitions of a fetch whose next batch is only in the bucket.
//!
//! A pass takes the batches that the logs have loaded, and waits for none. So live partitions never wait for the bucket.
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
    /// The end of a load may bring the fetch batches.
    is_waiting: bool,
}

impl BucketReads {
    pub fn on_loading(&mut self, lane: LaneIndex) {
        self.loading_count += 1;
        if !self.lanes.contains(&lane) {
            self.lanes.push(lane);
        }
    }

    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }
}

impl FetchHandler<'_> {
    /// Lets the loads of a complete pass wake the fetch. False if the pass is void, and will be made again.
    pub(super) fn await_bucket(&mut self, cx: &mut Cx<'_>, id: JobId) -> bool {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return true };
        let BucketReads { lanes, loading_count, .. } = std::mem::take(&mut job.bucket);
        let is_answered =
            job.bytes > 0 || job.has_error || job.is_forced || self.lifecycle.is_stopping();
        let Some(&first_lane) = lanes.first().filter(|_| !is_answered) else { return true };

        // A client that does not wait would ask again at once, and again, until the load has ended.
        let is_overdue = job.deadline <= cx.now.monotonic || job.fetch.bytes_min == 0;
        if is_overdue && loading_count < job.found.len() {
            return true;
        }

        job.bucket.is_waiting = true;
        for lane in lanes {
            self.lanes[lane].postpone_read(ReadOwner::Fetch(id));
        }
        if is_overdue {
            job.drop_pass(cx);
            job.waiting = FetchWait::Disk(first_lane, None);
        }
        !is_overdue
    }
}
