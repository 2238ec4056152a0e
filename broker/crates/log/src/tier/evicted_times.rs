//! Keeps [`TierPartition::evicted_times`] true. Producers choose timestamps in any order, so the
//! records on the disks say nothing about those that have left.
//!
//! These times are the latest append time and timestamp among a partition's evicted records. A
//! lookup of a later time need not ask the bucket. The *catalogs* are the indexes in the bucket.

use corelog_base::io::time::Wall;
use corelog_history::{Index, Times};
use corelog_protocol::ids::Offset;

use crate::format::tier::{TierImage, TierPartition};
use crate::state::partitions::Partition;
use crate::store::segments::Segments;

/// The times of a partition once its local start has moved up to `end`.
pub fn after_eviction(
    segments: &Segments,
    partition: &Partition,
    listed: &TierPartition,
    end: Offset,
) -> Option<Times> {
    // The former times do not matter if all their records are deleted.
    let has_evicted = listed.local_start > partition.log_start;
    let before = if has_evicted { listed.evicted_times? } else { Times::NONE };

    let parts = segments.parts_from(partition).map(|(_, part)| part);
    let times = parts.take_while(|part| part.first < end.0).map(|part| Times {
        append_time: Wall(part.time_max),
        timestamp: Wall(part.timestamp_max),
    });
    Some(times.fold(before, Times::max))
}

/// Takes the times that are unknown from the catalogs. Returns whether the image has changed.
pub async fn fill_in(image: &mut TierImage, index: &Index) -> bool {
    let mut has_changed = false;
    for (id, listed) in &mut image.partitions {
        if listed.evicted_times.is_some() || listed.local_start == Offset(0) {
            continue;
        }
        // Lookups are right without the times, so a failure only waits for the next attempt.
        let Ok(latest) = index.latest(*id).await else { break };
        listed.evicted_times = latest;
        has_changed |= latest.is_some();
    }
    has_changed
}
