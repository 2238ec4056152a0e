//! Adds lanes, both for pools and as the number of partitions grows. `corelog_controller::add_lanes` decides which
//! lanes to add.

use corelog_base::limits::WRITE_GROUP_BYTES_TARGET;
use corelog_controller::topic::is_internal_name;
use corelog_controller::{Change, Command, Outcome, add_lanes, pools};
use corelog_step::ShardConfig;

use super::registration::own_record;
use super::state::Controller;

#[derive(Debug, Default)]
pub(super) struct LaneGrowth {
    /// The version of the state that was last checked for full lanes.
    checked_version: u64,
    /// While a command to add lanes is in flight, this is the lane count at the time of its proposal.
    growing_from: Option<usize>,
    /// The version of the state that was last compared with the pools.
    pools_checked_version: Option<u64>,
}

impl LaneGrowth {
    /// Forces another check of the pools. Called when a broker or disk space may have become available. The check is
    /// normally triggered by a new metadata version, but neither of these events changes the version.
    pub fn check_pools_again(&mut self) {
        self.pools_checked_version = None;
    }
}

impl Controller {
    /// Whether a command that adds ordinary lanes may be in flight.
    pub(super) fn is_adding_lanes(&self) -> bool {
        let count = self.metadata.state().lanes().len();
        self.lane_growth.growing_from == Some(count)
            && self.group.has_proposals()
            && self.is_leading()
    }

    pub(super) fn on_lanes_proposed(&mut self) {
        self.lane_growth.growing_from = Some(self.metadata.state().lanes().len());
    }

    /// The next command that the brokers' pools call for.
    pub fn due_pool_command(&mut self, config: &ShardConfig) -> Option<Command> {
        let state = self.metadata.state();
        let is_checked = self.lane_growth.pools_checked_version == Some(state.version());
        if is_checked || !self.is_leading() || self.group.has_proposals() {
            return None;
        }
        self.lane_growth.pools_checked_version = Some(state.version());
        pools::next_command(state, self.observed(&own_record(config)), limits(config))
    }

    /// The command that must precede this change, so that its partitions have a lane or reach more cores.
    pub(super) fn lanes_before(&self, config: &ShardConfig, change: &Change) -> Option<Command> {
        let state = self.metadata.state();
        if let Change::MovesPlan { selection } = change {
            let own = own_record(config);
            let lane = add_lanes::for_move(state, self.observed(&own), limits(config), selection);
            return lane.filter(|_| self.is_leading());
        }

        let uncharged = if let Change::Charged { change, .. } = change { change } else { change };
        let (configs, partitions) = match uncharged {
            Change::TopicCreate { name, partitions, configs, beside: None, .. }
                if !is_internal_name(name) =>
            {
                (configs, *partitions)
            }
            Change::TopicAlter { name, changes, .. } => {
                let topic = state.topic(name)?;
                (
                    &topic.configs,
                    changes.partitions.filter(|count| *count > topic.settings.partitions)?,
                )
            }
            _ => return None,
        };
        if configs.pool().is_some() || !self.is_leading() {
            return None;
        }

        let own = own_record(config);
        let lanes = add_lanes::for_topic(state, self.observed(&own), limits(config), partitions)?;
        // Lanes are permanent, so a change that will be rejected must not add any.
        let outcome = state.clone().apply(&change.command(state, None).ok()?);
        matches!(outcome, Outcome::Done(_)).then_some(lanes)
    }

    /// Returns the command that adds lanes for a large number of partitions, if it is due. The command does not wait
    /// for other proposals to finish, because topics are often created back to back for a long time.
    pub fn due_lanes(&mut self, config: &ShardConfig) -> Option<Command> {
        let state = self.metadata.state();
        if !self.group.has_proposals() {
            self.lane_growth.growing_from = None;
        }
        let is_in_flight = self.is_adding_lanes();
        if self.lane_growth.checked_version == state.version() || !self.is_leading() || is_in_flight
        {
            return None;
        }
        self.lane_growth.checked_version = state.version();

        let own = own_record(config);

        let command = add_lanes::for_many_partitions(state, self.observed(&own), limits(config))?;
        self.on_lanes_proposed();
        Some(command)
    }
}

fn limits(config: &ShardConfig) -> add_lanes::LaneLimits {
    add_lanes::LaneLimits {
        led_per_shard: config.log.lanes_per_shard_max as usize,
        // Each log may have one write group in flight, and together those groups may use a quarter of the memory.
        replicas_per_shard: config.memory_bytes / 4 / WRITE_GROUP_BYTES_TARGET,
        // Allow for the four segments that a lane may use in addition to its records (I16).
        bytes_per_replica: 4 * config.log.segment_bytes,
    }
}
