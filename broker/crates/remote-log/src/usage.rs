//! Sums each partition's bytes under a root. This reads every catalog's table, so it runs only on demand.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::PartitionId;

use crate::{Bucket, LaneFolder, ObjectRef, Root, Table, try_join_all};

const TABLES_AT_ONCE: usize = 8;

/// Bytes in packs, including dead records that have not yet been dropped by a repack or a renewal. A partition's queue
/// state counts toward that partition.
pub type Usage = BTreeMap<PartitionId, u64>;

/// # Errors
/// The root or a catalog is unreadable, or a bucket request fails.
pub async fn count(
    bucket: Bucket,
    folder: LaneFolder,
    root: Option<ObjectRef>,
) -> Result<Usage, BucketError> {
    let root = Root::load(&bucket, folder, root).await?;
    let catalogs: Vec<_> = root.catalogs().collect();

    let mut usage = Usage::new();
    for group in catalogs.chunks(TABLES_AT_ONCE) {
        let loads = group.iter().map(|catalog| Table::load(&bucket, folder, catalog));
        for part in try_join_all(loads).await?.into_iter().flat_map(|table| table.parts) {
            let sum = usage.entry(part.partition.without_queue_state()).or_default();
            *sum = sum.saturating_add(part.bytes);
        }
    }
    Ok(usage)
}
