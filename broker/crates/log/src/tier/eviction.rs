//! Evicts records from the local disks. The leader advances local starts in a lane checkpoint, and each replica's
//! cleaner frees the space below them, just as it does below a log start offset. A record is evicted only once a
//! committed root lists it, and the leader has just read it back from the bucket (I27).
//!
//! A partition's local start is its first offset on the disks. The local start advances past the partition's batches in
//! a sealed segment when those batches are old enough, when they exceed the local size limit, or when a disk is low on
//! space. Consumers then read them from the bucket.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_remote_log::OffsetRanges;

use super::evicted_times;
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::state::partitions::Partition;
use crate::step::{BucketAccess, Common, Tiering};

/// Returns the offsets that should leave the disks now, for each partition that has any.
pub fn due<'a>(
    common: &Common,
    log: LogView<'a>,
    image: &'a TierImage,
    access: &BucketAccess,
    now: Wall,
) -> impl Iterator<Item = (PartitionId, Range<Offset>)> + use<'a> {
    let forced_end = forced_eviction_end(common, log);
    let local_age_ms = access.local_age_ms;

    log.partitions.existing().filter_map(move |partition| {
        let Tiering::Evicted { age_ms, bytes } = partition.tiering else { return None };

        // A record may be evicted only if it is in the remote log and its transaction has ended.
        let listed = image.partition(partition.id);
        let limit = listed.remote_log_end.min(log.tail.transactions.stable_end(partition));
        let start = listed.local_start.max(partition.restorable_start());
        if limit <= start {
            return None;
        }

        let cutoff = now.0.saturating_sub_unsigned(age_ms.unwrap_or(local_age_ms));
        let end = due_end(log, partition, cutoff, bytes, forced_end).min(limit);
        (start < end).then_some((partition.id, start..end))
    })
}

/// Advances the local starts in `image` past offsets that have been read back.
pub fn evict(log: LogView<'_>, image: &mut TierImage, verified: OffsetRanges) {
    for (id, offsets) in verified.into_iter().filter(|(_, offsets)| !offsets.is_empty()) {
        // The topic may have been deleted or altered during the read-back.
        let is_evicted = |partition: &&Partition| {
            !partition.deleted && matches!(partition.tiering, Tiering::Evicted { .. })
        };
        let (Some(partition), Some(listed)) =
            (log.partitions.get(id).filter(is_evicted), image.partitions.get_mut(&id))
        else {
            continue;
        };

        listed.evicted_times =
            evicted_times::after_eviction(log.segments, partition, listed, offsets.end);
        listed.local_start = offsets.end;
    }
}

/// Returns the offset below which the partition's batches are due for eviction. Only sealed segments are considered.
fn due_end(
    log: LogView<'_>,
    partition: &Partition,
    cutoff: i64,
    kept_bytes: Option<u64>,
    forced_end: Lsn,
) -> Offset {
    let mut rest = partition.bytes.saturating_sub(partition.expiry.bytes);
    let mut end = Offset(0);

    for (sealed, part) in log.segments.parts_from(partition) {
        // `part` is the partition's batches in this segment, and `rest` is the partition's live bytes in all later
        // segments. If `rest` alone reaches the local size limit, the part may be evicted.
        rest = rest.saturating_sub(part.bytes - part.expired_bytes);
        let is_due = part.time_max < cutoff
            || kept_bytes.is_some_and(|kept| rest >= kept)
            || sealed.end_lsn <= forced_end;
        if !is_due {
            break;
        }
        end = Offset(part.next);
    }
    end
}

/// Returns the end LSN of a forced eviction, or 0 if disk space is not low. When disk space is low, the oldest quarter
/// of the segments that have evictable records is evicted regardless of age.
fn forced_eviction_end(common: &Common, log: LogView<'_>) -> Lsn {
    if !log.is_disk_low(common) {
        return Lsn(0);
    }
    let is_evictable = |id: PartitionId, next: u64| {
        log.partitions.get(id).is_some_and(|partition| {
            matches!(partition.tiering, Tiering::Evicted { .. }) && next > partition.expired_end()
        })
    };

    let sealed = log.segments.sealed().iter();
    let ends: Vec<Lsn> = sealed
        .filter(|sealed| sealed.parts.iter().any(|part| is_evictable(part.partition, part.next)))
        .map(|sealed| sealed.end_lsn)
        .collect();
    ends.get(ends.len() / 4).copied().unwrap_or_default()
}
