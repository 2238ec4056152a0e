//! Eviction: the leader moves local starts in a lane checkpoint, and the cleaner of each replica frees the space as it
//! does below a log start. A record leaves the disks only when a committed root lists it (I27).
//!
//! A partition's *local start* is its first offset on the disks. It moves past the partition's
//! batches in a sealed segment when those are old enough, exceed the local size, or a disk is low.
//! Consumers then read them from the bucket.
//!
//! The *root* is the lane's top index in the bucket, and the *image* is the part of a lane
//! checkpoint that names it. The *history* is the uploaded records that consumers can read there.

use std::sync::Arc;

use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::evicted_times;
use super::uploader::Uploader;
use super::view::LogView;
use crate::format::tier::TierImage;
use crate::state::partitions::Partition;
use crate::step::{BucketAccess, Common, Tiering};

/// The image for the leader's next lane checkpoint: with the result of an upload, and with new local starts.
#[derive(Default)]
pub struct NextImage {
    pub image: Option<Arc<TierImage>>,
    /// Records are due, and may leave once the uploader has seen that the root still exists.
    pub awaits_root_check: bool,
}

/// `time` is the lane's time.
pub fn next_tier_image(
    uploader: &Uploader,
    common: &Common,
    log: LogView<'_>,
    time: i64,
    now: Monotonic,
) -> NextImage {
    let Some(mut image) = uploader.proposed().or(log.tail.upkeep.tier.as_ref()).cloned() else {
        return NextImage::default();
    };

    // An upload in progress has a copy of the image, which would take the local starts back.
    // The founder names a bucket: an image of another bucket allows no eviction.
    let may_evict = |access: &&BucketAccess| {
        access.may_evict && access.founder == image.founder && !uploader.is_uploading()
    };
    let Some(access) = common.config.bucket.as_ref().filter(may_evict) else {
        return NextImage { image: Some(image), awaits_root_check: false };
    };

    let forced_end = forced_eviction_end(common, log);
    for partition in log.partitions.existing() {
        let Tiering::Evicted { age_ms, bytes } = partition.tiering else { continue };

        // A record may leave only if the history has it, and its transaction has ended.
        let listed = image.partition(partition.id);
        let limit = listed.history_end.min(log.tail.transactions.stable_end(partition));
        let start = listed.local_start.max(partition.log_start);
        if limit <= start {
            continue;
        }

        let cutoff = time.saturating_sub_unsigned(age_ms.unwrap_or(access.local_age_ms));
        let due = due_for_eviction(log, partition, cutoff, bytes, forced_end).min(limit);
        if due > start {
            // A store may lose its newest objects. So records leave only if the leader has recently
            // read or written the root, and knows of no missing or damaged object. `trusts_root`
            // has the exception for a low disk.
            if !uploader.trusts_root(common, log, now) {
                return NextImage { image: Some(image), awaits_root_check: true };
            }
            let listed = Arc::make_mut(&mut image).partitions.entry(partition.id).or_default();
            let times = evicted_times::after_eviction(log.segments, partition, listed, due);
            listed.evicted_times = times.filter(|_| access.may_list_times);
            listed.local_start = due;
            listed.history_end = listed.history_end.max(due);
            listed.end = listed.end.max(due);
        }
    }
    NextImage { image: Some(image), awaits_root_check: false }
}

/// End of the partition's batches in the sealed segments that it need not keep.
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
        // `part` is the partition's batches in this segment, and `rest` its live bytes in all later
        // segments. If those alone reach the local size, the part may go.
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

/// On a low disk: the end of the oldest quarter of the segments that have records to evict. Otherwise 0.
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
