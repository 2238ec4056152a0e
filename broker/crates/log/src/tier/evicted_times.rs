//! Keeps [`TierPartition::evicted_times`] up to date. These are the latest append time and the latest timestamp among a
//! partition's evicted records. A lookup for a later time can then skip the bucket.
//!
//! The times have to be stored because producers may choose timestamps in any order, so the timestamps of evicted
//! records cannot be inferred from the records that are still on the disks.

use corelog_base::io::time::Wall;
use corelog_protocol::ids::Offset;
use corelog_remote_log::{Index, Times};

use crate::format::tier::{TierImage, TierPartition};
use crate::state::partitions::Partition;
use crate::store::segments::Segments;

/// Returns the `evicted_times` that a partition will have once its local start has advanced to `end`.
pub fn after_eviction(
    segments: &Segments,
    partition: &Partition,
    listed: &TierPartition,
    end: Offset,
) -> Option<Times> {
    // The previous times no longer matter if all previously evicted records are below the log start offset.
    let has_evicted = listed.local_start > partition.log_start;
    let before = if has_evicted { listed.evicted_times? } else { Times::NONE };

    let parts = segments.parts_from(partition).map(|(_, part)| part);
    let times = parts.take_while(|part| part.first < end.0).map(|part| Times {
        append_time: Wall(part.time_max),
        timestamp: Wall(part.timestamp_max),
    });
    Some(times.fold(before, Times::max))
}

/// Fills in the unknown times from the catalogs. Returns whether `image` changed.
pub async fn fill_in(image: &mut TierImage, index: &Index) -> bool {
    let mut has_changed = false;
    for (id, listed) in &mut image.partitions {
        if listed.evicted_times.is_some() || listed.local_start == Offset(0) {
            continue;
        }
        // Lookups are correct without the times, so after a failure just wait for the next attempt.
        let Ok(latest) = index.latest(*id).await else { break };
        listed.evicted_times = latest;
        has_changed |= latest.is_some();
    }
    has_changed
}
