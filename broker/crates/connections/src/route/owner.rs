//! Uses the metadata to find the shard that serves a partition.

use corelog_api::Refusal;
use corelog_api::refusal::{METADATA_LOST, NOT_LEADER, RECOVERING, UNKNOWN_PARTITION};
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_step::Cx;

/// For a partition that this shard does not serve, returns the shard on this broker that leads the partition.
///
/// # Errors
/// Another broker leads the partition, or no shard can serve it.
pub fn partition_owner(cx: &Cx<'_>, partition: PartitionId) -> Result<ShardId, Refusal> {
    match cx.view.locate(partition, cx.config.layout()) {
        Some(location) if location.broker != Some(cx.view.me()) => Err(NOT_LEADER),
        Some(location) if location.shard != cx.config.shard => Ok(location.shard),
        _ => Err(unknown_partition(cx, partition)),
    }
}

/// The shard that responds to a reader of a partition. `any_replica` means that a follower may serve the read. If no
/// shard of this broker serves the partition, this shard refuses the read.
pub fn reading_shard(cx: &Cx<'_>, partition: PartitionId, any_replica: bool) -> ShardId {
    let leader = partition_owner(cx, partition).ok();
    let follower =
        || cx.view.local_replica_shard(partition, cx.config.layout()).filter(|_| any_replica);
    leader.or_else(follower).unwrap_or(cx.config.shard)
}

/// Returns the refusal for a partition that is missing from this shard's table.
pub fn unknown_partition(cx: &Cx<'_>, partition: PartitionId) -> Refusal {
    if cx.view.is_incomplete() {
        return METADATA_LOST;
    }
    match cx.view.locate(partition, cx.config.layout()) {
        Some(location) if location.broker != Some(cx.view.me()) => return NOT_LEADER,
        // The partition has moved since the request was routed.
        Some(location) if location.shard != cx.config.shard => return NOT_LEADER,
        None if cx.view.version() > 0 => {}
        // This shard has not opened the partition's lane yet.
        _ => return RECOVERING,
    }
    // Partition ids are never reused, so a deleted partition cannot belong to a newer topic. Any other unknown partition may have
    // been created after this view, so the client should retry.
    if cx.config.is_clustered() && !cx.view.state().is_deleted(partition) {
        return Refusal { message: "this broker does not know the partition yet", ..NOT_LEADER };
    }
    UNKNOWN_PARTITION
}
