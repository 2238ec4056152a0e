//! The lane's side of a repair. A repair builds a new root after objects were lost. This module determines which
//! records the remote log must have, and adopts the new root into the tiering state. `corelog_remote_log::Repair` does
//! the actual work.
//!
//! The lost objects may have held records that are still on the disks. The repair then moves the remote log's end
//! offsets back, and a backup renewal uploads all later batches, as it does after a policy change.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{LaneId, Lsn, Offset, PartitionId};
use corelog_remote_log::{LogStarts, Needed, Repair, Repaired, Times, Upload};

use super::scan::{Uploaded, publish};
use super::view::LogView;
use crate::format::housekeeping::CompactionOffset;
use crate::format::tier::{Renewal, TierImage};
use crate::step::RepairRequest;

/// Plans the repair of the lane's root. Returns `None` if the lane has uploaded nothing.
pub fn plan(
    log: LogView<'_>,
    lane: LaneId,
    image: &TierImage,
    request: &RepairRequest,
    generation: u64,
) -> Option<Repair> {
    let now = Wall(log.tail.append_time);
    let mut partitions = BTreeMap::new();

    for partition in log.partitions.existing() {
        let listed = image.partition(partition.id);
        if listed.remote_log_end <= partition.log_start {
            continue;
        }
        // `aborted` may be incomplete, because the lane forgets an aborted transaction once its records are evicted or
        // compacted away (though never before its marker is uploaded). `aborted_from` is the offset from which the list
        // of abort markers is known to be complete.
        let compacted_end = Offset(log.tail.housekeeping.compacted_end(partition.id));
        let compaction = log.tail.housekeeping.compaction(partition.id);
        let needed = Needed {
            log_start: partition.log_start,
            local_start: listed.local_start,
            remote_log_end: listed.remote_log_end,
            compacted_end,
            holes: image.holes_of(partition.id),
            has_all_markers: compaction.is_none_or(CompactionOffset::has_all_markers),
            aborted: log
                .tail
                .transactions
                .aborted_in(partition.id)
                .map(|range| range.range())
                .collect(),
            aborted_from: listed.local_start.max(compacted_end).min(listed.end),
            latest: listed.evicted_times.unwrap_or(Times { append_time: now, timestamp: now }),
        };
        partitions.insert(partition.id, needed);
    }

    Some(Repair {
        lineage: image.lineage(lane),
        root: image.root?,
        generation,
        uploaded_end: image.uploaded_end,
        partitions,
        starts: LogStarts(
            log.partitions
                .existing()
                .map(|partition| (partition.id, partition.log_start))
                .collect(),
        ),
        suspects: request.suspects.iter().copied().collect(),
    })
}

/// Runs the repair. Returns `None` if the root is unchanged. For `open`, see [`LogView::open_transactions`].
pub async fn run(
    repair: Repair,
    mut upload: Upload,
    mut image: TierImage,
    open: Vec<(PartitionId, Offset)>,
) -> Result<Option<Uploaded>, BucketError> {
    let generation = repair.generation;
    let lane = repair.lineage.folder.lane;
    // A repair does not search for trimmed records, so the next restore point may lack them.
    if let Some(starts) = &mut image.restorable_starts {
        starts.clone_from(&repair.starts.0);
    }
    let Some(Repaired { mut root, rewound, needs_renewal, has_other_packs }) =
        repair.run(&mut upload).await?
    else {
        return Ok(None);
    };

    for (partition, end) in &rewound {
        image
            .partitions
            .entry(*partition)
            .and_modify(|listed| listed.remote_log_end = listed.remote_log_end.min(*end));
    }
    if needs_renewal {
        // Mark the backup as belonging to an earlier generation. A restore point never uses such a backup, so restore
        // points now wait for the renewal.
        image.backup.generation = generation - 1;
        image.begin_renewal(Renewal { position: Lsn(0), generation, erased: image.backup.erased });
    }
    // The repaired root lists different packs, and those may still contain data of deleted topics. The data may be from
    // an erasure in progress or, if the bucket was rolled back, from an earlier one. `erased` is the number of the last
    // completed erasure, so lowering it makes the erasure run again.
    if has_other_packs {
        let erased = image.backup.erased.saturating_sub(1);
        root.owes_erasure |= image.backup.erased > 0;
        image.backup.erased = erased;
        image.renewal.iter_mut().for_each(|renewal| renewal.erased = erased);
    }

    root.open = Some(open);
    publish(&mut upload, &mut image, &root).await?;
    tracing::warn!(
        lane = lane.0,
        partitions_uploaded_again = rewound.len(),
        renews_backup = needs_renewal,
        unreadable_packs = root.unreadable.len(),
        "rebuilt the lane's index in the bucket"
    );
    Ok(Some(Uploaded { image: Arc::new(image), point: None }))
}
