//! Tracks, for the health report, the offsets in a lane that no replica can read. After a restart, readers rediscover
//! these offsets.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_health::report::Fault;
use corelog_log::Log;
use corelog_protocol::ids::{Offset, PartitionId};

const PARTITIONS_MAX: usize = 16;

/// For each partition, the smallest range that covers its known losses.
#[derive(Debug, Default)]
pub struct LostRanges(BTreeMap<PartitionId, Range<Offset>>);

impl LostRanges {
    pub fn add(&mut self, partition: PartitionId, lost: Range<Offset>) {
        if let Some(known) = self.0.get_mut(&partition) {
            *known = known.start.min(lost.start)..known.end.max(lost.end);
        } else if self.0.len() < PARTITIONS_MAX && !lost.is_empty() {
            self.0.insert(partition, lost);
        }
    }

    /// Forgets the ranges that have expired or were deleted, and returns the rest. Also reports the entries whose
    /// offsets are unknown.
    pub fn faults(&mut self, log: &Log) -> impl Iterator<Item = Fault> {
        if log.is_recovered() {
            self.0.retain(|id, lost| {
                log.partition(*id).is_some_and(|bounds| bounds.log_start < lost.end)
            });
        }
        let is_blocked = log.config().replicated && log.ends_at_corruption() && !log.is_repairing();
        let entries = (is_blocked || log.has_lost_ranges())
            .then(|| Fault::EntriesLost { lane: log.config().lane, is_blocked });
        let records = self.0.iter().map(|(&partition, lost)| Fault::RecordsLost {
            partition,
            first: lost.start,
            last: Offset(lost.end.0 - 1),
        });
        records.chain(entries)
    }
}
