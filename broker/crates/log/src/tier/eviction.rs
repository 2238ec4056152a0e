//! Evicts records from the local disks. The leader advances local starts in a lane checkpoint, and each replica's
//! cleaner frees the space below them, just as it does below a log start offset. A record is evicted only once a
//! committed root lists it (I27).
//!
//! A partition's local start is its first offset on the disks. The local start advances past the partition's batches in
//! a sealed segment when those batches are old enough, when they exceed the local size limit, or when a disk is low on
//! space. Consumers then read them from the bucket.

use std::sync::Arc;

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::evicted_times;
use super::uploader::Uploader;
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::state::partitions::Partition;
use crate::step::{BucketAccess, Common, Tiering};

/// The tiering state for the leader's next lane checkpoint. It includes an upload's result and any new local starts.
#[derive(Default)]
pub struct NextImage {
    pub image: Option<Arc<TierImage>>,
    /// Whether records are due for eviction, but must wait until the uploader has confirmed that the root still exists.
    pub awaits_root_check: bool,
}

/// Computes the tiering state for the next lane checkpoint. `time` is the lane's time.
pub fn next_tier_image(
    uploader: &Uploader,
    common: &Common,
    log: LogView<'_>,
    time: i64,
    now: Monotonic,
) -> NextImage {
    let Some(mut image) = uploader.proposed().or(log.tail.housekeeping.tier.as_ref()).cloned()
    else {
        return NextImage::default();
    };

    // Do not evict during an upload. The upload works on its own copy of the tiering state, and publishing that copy
    // would revert the new local starts. Also do not evict if the tiering state refers to a different bucket, that is,
    // one with a different `founder`.
    let may_evict = |access: &&BucketAccess| {
        access.may_evict && access.founder == image.founder && !uploader.is_uploading()
    };
    let Some(access) = common.config.bucket.as_ref().filter(may_evict) else {
        return NextImage { image: Some(image), awaits_root_check: false };
    };

    let forced_end = forced_eviction_end(common, log);
    for partition in log.partitions.existing() {
        let Tiering::Evicted { age_ms, bytes } = partition.tiering else { continue };

        // A record may be evicted only if it is in the remote log and its transaction has ended.
        let listed = image.partition(partition.id);
        let limit = listed.remote_log_end.min(log.tail.transactions.stable_end(partition));
        let start = listed.local_start.max(partition.log_start);
        if limit <= start {
            continue;
        }

        let cutoff = time.saturating_sub_unsigned(age_ms.unwrap_or(access.local_age_ms));
        let due = due_for_eviction(log, partition, cutoff, bytes, forced_end).min(limit);
        if due > start {
            // An object store may lose its newest objects. So records are evicted only if the leader has recently read
            // or written the root, and has not found any object missing or damaged. See `trusts_root` for the exception
            // when disk space is low.
            if !uploader.trusts_root(common, log, now) {
                return NextImage { image: Some(image), awaits_root_check: true };
            }
            let listed = Arc::make_mut(&mut image).partitions.entry(partition.id).or_default();
            let times = evicted_times::after_eviction(log.segments, partition, listed, due);
            listed.evicted_times = times.filter(|_| access.may_list_times);
            listed.local_start = due;
            listed.remote_log_end = listed.remote_log_end.max(due);
            listed.end = listed.end.max(due);
        }
    }
    NextImage { image: Some(image), awaits_root_check: false }
}

/// Returns the offset below which the partition's batches are due for eviction. Only sealed segments are considered.
fn due_for_eviction(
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
