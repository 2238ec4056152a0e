//! Retention for records that exist only in the bucket. Computes the log start offsets from the age and size limits.

use std::ops::Range;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::catalog::Part;
use crate::{Index, try_join_all};

/// Number of partitions that are searched concurrently. Their catalog pages are adjacent, so the searches share bucket
/// requests.
const PARTITIONS_AT_ONCE: usize = 256;

/// A partition with a retention limit.
#[derive(Clone, Copy, Debug)]
pub struct Expiring {
    pub partition: PartitionId,
    pub log_start: Offset,
    pub age_ms: Option<u64>,
    /// The size limit. A record expires only once the remote log has this many bytes of later records. Bytes that have
    /// not been uploaded yet do not count.
    pub bytes: Option<u64>,
}

/// The arguments are an LSN range of batches, the latest append time of those batches, and an age in ms. Returns
/// whether all of the batches are older than that age.
pub type AgeTest<'a> = &'a dyn Fn(Range<Lsn>, i64, u64) -> bool;

/// Returns each partition's log start offset, which may be unchanged.
///
/// # Errors
/// If an object is missing or damaged, or a bucket request fails.
pub async fn find_log_starts(
    index: &Index,
    partitions: &[Expiring],
    is_older: AgeTest<'_>,
) -> Result<Vec<Offset>, BucketError> {
    let mut starts = Vec::new();
    for group in partitions.chunks(PARTITIONS_AT_ONCE) {
        let searches = group.iter().map(|expiring| find_log_start(index, expiring, is_older));
        starts.extend(try_join_all(searches).await?);
    }
    Ok(starts)
}

async fn find_log_start(
    index: &Index,
    expiring: &Expiring,
    is_older: AgeTest<'_>,
) -> Result<Offset, BucketError> {
    let Expiring { partition, log_start, age_ms, bytes } = *expiring;
    let Some(last) = index.last_part(partition).await? else { return Ok(log_start) };

    let has_expired = |lsns: Range<Lsn>, append_time: i64, bytes_so_far: u64| {
        let later_bytes = last.bytes_so_far.saturating_sub(bytes_so_far);
        bytes.is_some_and(|kept| later_bytes >= kept)
            || age_ms.is_some_and(|age_ms| is_older(lsns, append_time, age_ms))
    };

    let root = index.root().await?;
    let first = index.first_catalog(&root, partition, |part| part.next > log_start).await?;
    let mut start = log_start;

    for catalog in &root.remote_log[first..] {
        let table = index.table(catalog).await?;
        let Some(part) = table.part(partition).filter(|part: &&Part| part.bytes > 0) else {
            continue;
        };
        if has_expired(table.lsns(), part.latest.append_time.0, part.bytes_so_far) {
            start = part.next;
            if start == last.next {
                break;
            }
            continue;
        }

        let page = index.page(catalog, &table, part).await?;
        let mut bytes_so_far = part.bytes_so_far - part.bytes;
        for extent in &page.extents {
            bytes_so_far += u64::from(extent.bytes);
            let lsns = table.packs[usize::from(extent.pack)].lsns();
            if extent.next > start && !has_expired(lsns, extent.latest.append_time.0, bytes_so_far)
            {
                return Ok(start);
            }
            start = start.max(extent.next);
        }
    }
    Ok(start)
}
