//! Produces the fetch results for partitions whose entries are corrupt or lost.

use std::ops::Range;

use corelog_base::io::jobs::JobId;
use corelog_log::PartitionBounds;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;

use super::{DamagedRead, FetchHandler};

impl FetchHandler<'_> {
    /// Adds the result of a read that hit damaged entries. `is_led_elsewhere` means that another replica has intact
    /// copies of the entries and serves them.
    pub(crate) fn add_damaged(&mut self, damaged: DamagedRead, is_led_elsewhere: bool) {
        let DamagedRead { fetch, bounds, range, .. } = damaged;
        if !is_led_elsewhere {
            return self.add_lost_range(fetch, bounds, range);
        }
        let Some(job) = self.fetches.jobs.get(fetch) else { return };
        let partition = job.fetch.partitions[job.found.len()].partition;
        self.add_error(fetch, partition, ErrorCode::NotLeader, bounds, None);
    }

    pub(super) fn add_lost_range(
        &mut self,
        id: JobId,
        bounds: PartitionBounds,
        range: Range<Offset>,
    ) {
        let Some(job) = self.fetches.jobs.get(id) else { return };
        let partition = job.fetch.partitions[job.found.len()].partition;
        let range = Some(range).filter(|range| range.start < range.end);
        self.add_error(id, partition, ErrorCode::RangeCorrupt, bounds, range);
    }
}
