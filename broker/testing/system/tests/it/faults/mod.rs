//! Kills, pauses, network partitions, full disks and hostile clients.

mod bank;
mod cleaning;
mod cluster;
mod conditional;
mod deadlines;
mod full_disk;
mod groups;
pub mod hostile;
mod kill;
mod storm;

use corelog_broker::config::Config;
use corelog_rig::brokers::base_config;

/// Settings of a broker with one lane, which all topics share.
fn one_lane(segment_bytes: u64) -> Config {
    let mut config = base_config(1);
    config.log.lanes_per_shard = 1;
    config.log.segment_bytes = segment_bytes;
    config.memory.io_bytes = 4 << 20;
    config
}
