//! Describes a fetch to the log by listing its cold partitions. A cold partition's next batch is not in memory, and
//! must be loaded from the disk or the bucket.

use corelog_protocol::ids::{Offset, PartitionId};

use crate::state::partitions::Partition;

/// The partitions whose next batch must be loaded for a fetch. They all belong to the same lane and are loaded from the
/// same source, either the disk or the bucket. One pass of the fetch produces this list.
#[derive(Debug)]
pub struct ColdFetch<'a> {
    /// The partitions, in the order of the fetch request.
    pub partitions: &'a [ColdPartition],
    /// The number of bytes in the reply that these partitions may use.
    pub bytes_max: usize,
    /// Bytes that may be loaded for this fetch itself.
    pub room: usize,
    /// Bytes that may be loaded for the consumer's next fetches.
    pub ahead_room: usize,
    /// Whether the consumer is known to read sequentially. Otherwise the log reads ahead only if the fetch continues an
    /// earlier one.
    pub is_sequential: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct ColdPartition {
    pub partition: PartitionId,
    pub offset: Offset,
    pub bytes_max: u32,
    /// Bytes that the fetch has already found and will send.
    pub found_bytes: u32,
}

/// True if the batch with this offset is readable, but only from the disk.
pub fn is_only_on_disk(partition: &Partition, offset: Offset) -> bool {
    partition.cached.front().is_none_or(|oldest| offset < oldest.base)
        && (partition.disk_start()..partition.high_watermark).contains(&offset)
}
