//! Derives the settings of a lane's log, such as sizes and memory shares, from the settings of its shard.

use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::{
    BLOCK_BYTES, BODY_BYTES_HARD, LANES_PER_SHARD_DEFAULT, METADATA_BODY_BYTES_MAX,
    METADATA_SEGMENT_BYTES, PRODUCER_BYTES, PRODUCER_IMAGE_BYTES, RESERVE_BYTES_MAX,
    SEGMENT_BYTES_FIRST, UNCOMMITTED_BYTES, WRITE_GROUP_BYTES_TARGET,
};
use corelog_controller::View;
use corelog_log::LogConfig;
use corelog_protocol::batch::RECORDS_PER_BATCH_MAX;
use corelog_protocol::ids::LaneId;

use super::config::ShardConfig;

/// The data lanes that share the memory of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneCounts {
    /// Lanes with a replica on the shard.
    hosted: usize,
    /// The number of those lanes that the shard would lead if leaderships were spread evenly. The actual number is not
    /// used, so that a failover never shrinks a producer table.
    led: usize,
}

impl LaneCounts {
    pub fn of(shard: &ShardConfig, view: &View) -> Self {
        let hosted = view.lanes_of(shard.shard, shard.layout()).count();
        Self { hosted, led: hosted / usize::from(view.state().new_topic_replicas()) }
    }
}

pub fn log_config(
    shard: &ShardConfig,
    id: LaneId,
    directory: DirectoryId,
    owner: u16,
    counts: LaneCounts,
) -> LogConfig {
    let mut config =
        LogConfig::new(&shard.log, id, directory, shard.files_cluster, shard.incarnation, owner);
    let is_metadata = id == LaneId::METADATA;
    // In a cluster, the metadata is restored from the other brokers. A standalone broker never continues if its
    // metadata has a missing range, because new topics would reuse the ids of lost topics and inherit their records.
    config.accepts_lost_files =
        if is_metadata { shard.may_copy_metadata() } else { shard.accepts_lost_files };
    let metadata_bytes = metadata_segment_bytes(shard);
    if is_metadata {
        config.segment_bytes = metadata_bytes;
    }
    config.body_bytes_max = match is_metadata {
        // Metadata segments keep their regular size, because the metadata's disk reserve is counted in such segments.
        // An entry must therefore fit into one segment.
        true => METADATA_BODY_BYTES_MAX.min(metadata_bytes as usize - 8 * BLOCK_BYTES),
        false => shard.frame_bytes_max.min(BODY_BYTES_HARD),
    } as u32;
    config.segment_bytes_first = config.segment_bytes.min(SEGMENT_BYTES_FIRST as u64);
    config.records_per_entry_max = RECORDS_PER_BATCH_MAX;
    let led_lanes = match shard.log.lanes_per_shard {
        0 => counts.led.max(LANES_PER_SHARD_DEFAULT.into()),
        configured => counts.led.max(configured as usize),
    };
    let lanes = counts.hosted.max(led_lanes) as u64;
    // The lane's own part of the tail cache stays when memory is short. A consumer at the end of the log needs only
    // milliseconds of it.
    config.tail_cache_bytes = match is_metadata {
        true => 0,
        false => (shard.working_bytes() / 32 / lanes as usize).max(4 * BLOCK_BYTES),
    };
    config.keeps_cache_surplus = shard.lends_idle_memory && !is_metadata;
    // Use an eighth of the memory for disk reads, so that lagging consumers do not crowd out producers.
    config.read_bytes_max = shard.memory_bytes / 8 / lanes as usize;
    // If the budget is small, write groups must still leave memory for everything else.
    let share = shard.memory_bytes / 4 / lanes as usize;
    // A write group is never larger than its segment.
    let write_group_bytes = WRITE_GROUP_BYTES_TARGET.min(config.segment_bytes as usize);
    config.write_groups_in_flight_max =
        (share / write_group_bytes).clamp(1, config.write_groups_in_flight_max);
    config.write_backlog_bytes = share;
    config.key_table_bytes = shard.working_bytes() / 16 / lanes as usize;
    config.retention_every = shard.retention_every;
    config.gather_bytes = shard.gather_bytes;
    if is_metadata {
        config.scrub_bytes_per_second = 0;
    }
    config.disk_bytes =
        shard.volumes.get(usize::from(directory.0)).and_then(|volume| volume.total_bytes);
    // A checkpoint of the producer table must fit into an eighth of a segment, and the table itself must fit into a
    // fifth of the memory. While this replica is the leader, its limit on the table size applies to all replicas.
    let producers = (config.segment_bytes as usize / 8 / PRODUCER_IMAGE_BYTES)
        .min(shard.memory_bytes / 5 / led_lanes / PRODUCER_BYTES);
    config.producers_max = config.producers_max.min(producers).max(16);
    // The transaction table may use a sixteenth of the memory, and its checkpoint may use a sixteenth of a segment. An
    // item takes up to 128 bytes.
    let items =
        (config.segment_bytes as usize / 16 / 40).min(shard.memory_bytes / 16 / led_lanes / 128);
    config.transaction_items_max = shard.transactions.lane_items_max.min(items.max(256));
    // The memory for uncommitted batches comes from the quarter of the budget that clients cannot fill with data.
    let uncommitted = shard.memory_bytes / 4 / led_lanes / UNCOMMITTED_BYTES;
    config.uncommitted_max = config.uncommitted_max.min(uncommitted).max(1_000);
    if !is_metadata {
        (config.reserve_least_bytes, config.reserve_bytes) =
            (metadata_reserve_bytes(shard), reserve_bytes(shard));
    }
    config
}

/// The number of bytes that new records must leave free in a data directory.
pub fn reserve_bytes(shard: &ShardConfig) -> u64 {
    let for_segments = (8 * shard.log.segment_bytes).min(2 * (RESERVE_BYTES_MAX as u64 / 3));
    (metadata_reserve_bytes(shard) + for_segments).max(shard.free_bytes_min)
}

fn metadata_reserve_bytes(shard: &ShardConfig) -> u64 {
    (4 * metadata_segment_bytes(shard)).min(RESERVE_BYTES_MAX as u64 / 3)
}

fn metadata_segment_bytes(shard: &ShardConfig) -> u64 {
    match shard.has_small_metadata {
        true => shard.log.segment_bytes.min(METADATA_SEGMENT_BYTES as u64),
        false => METADATA_SEGMENT_BYTES as u64,
    }
}
