//! Adds up the bytes of each partition under a root. It reads the table of every catalog, so it runs only on request.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_protocol::ids::PartitionId;

use crate::{Bucket, LaneFolder, ObjectRef, Root, Table, try_join_all};

const TABLES_AT_ONCE: usize = 8;

/// Bytes in packs, with the dead records that no repack or renewal has dropped yet. The state of a
/// partition's queues counts for that partition.
pub type Usage = BTreeMap<PartitionId, u64>;

/// # Errors
/// The root or a catalog is unreadable, or the bucket fails.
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
