//! Adds lanes while partitions are created. `corelog_controller::add_lanes` decides which.

use corelog_base::limits::COMMIT_BYTES_TARGET;
use corelog_controller::{Command, add_lanes};

use super::registration::own_record;
use super::state::Controller;
use crate::ShardConfig;

#[derive(Debug, Default)]
pub(super) struct LaneGrowth {
    /// The version of the state that was last checked for full lanes.
    checked_version: u64,
    /// The number of lanes to which a command in flight adds more.
    growing_from: Option<usize>,
}

impl Controller {
    /// The command that adds lanes for many partitions, if it is due. It does not wait for other proposals: topics
    /// are often created in one long run.
    pub fn due_lanes(&mut self, config: &ShardConfig) -> Option<Command> {
        let state = self.metadata.state();
        let count = state.lanes().len();
        let is_in_flight =
            self.group.has_proposals() && self.lane_growth.growing_from == Some(count);
        if self.lane_growth.checked_version == state.version() || !self.is_leading() || is_in_flight
        {
            return None;
        }
        self.lane_growth.checked_version = state.version();

        let own = own_record(config);
        let limits = add_lanes::LaneLimits {
            led_per_shard: config.log.lanes_per_shard_max as usize,
            // Each log may have one commit in flight, and all of them a quarter of the memory.
            replicas_per_shard: config.memory_bytes / 4 / COMMIT_BYTES_TARGET,
            // The segments that I16 allows a lane besides its records.
            bytes_per_replica: 4 * config.log.segment_bytes,
        };
        let command = add_lanes::for_many_partitions(state, self.observed(&own), limits)?;
        self.lane_growth.growing_from = Some(count);
        Some(command)
    }
}
