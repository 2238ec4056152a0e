//! Runs in which a broker draws new pools at every startup, so that the brokers rarely agree.

use corelog_base::io::random::Random;
use corelog_protocol::ids::LaneId;
use corelog_protocol::pool::{LanePurpose, Pool};

use super::World;
use super::plan::{FaultKind, Plan, QUIET_START, Theme, Trial};
use crate::check::pools::{check_open_lanes, check_partitions};

/// The pool of every second topic.
pub const TOPIC_POOL: &str = "fast";

impl Plan {
    /// Adds pools, plus two restarts if the run's checks allow additional faults.
    pub fn with_pools(mut self) -> Self {
        // No replica may move while a broker is flapping, but changing the pools requires moves.
        self.has_pools = self.healing.is_none_or(|healing| healing.trial != Trial::Flapping);
        if !self.grows && !matches!(self.theme, Theme::Calm | Theme::Silence) {
            let mut random = Random::new(self.seed ^ 0x9001);
            let earliest = QUIET_START.min(self.end / 2);
            for _ in 0..2 {
                let broker = random.below(self.first() as u64) as usize;
                let restart = FaultKind::Kill { broker, down: 1, shards: self.shards[broker] };
                self.faults.push((earliest + random.below(self.end - earliest), restart));
            }
            self.faults.sort_by_key(|(at, _)| *at);
        }
        self
    }
}

impl World {
    /// Draws the pools of a broker's next process. Their shards are in addition to those in the plan.
    pub(super) fn draw_pools(&mut self) -> Vec<Pool> {
        let mut pools = Vec::new();
        if !self.plan.has_pools {
            return pools;
        }

        // Some of these lanes do not exist, or were created for a pool.
        let mut lanes = (1 + self.random.below(4) as u32..).map(LaneId);
        for (name, quarters) in [("other", 1), (TOPIC_POOL, 3)] {
            if self.random.below(4) >= quarters {
                continue;
            }
            let shards = if self.random.below(4) == 0 { 2 } else { 1 };
            let mut pool = Pool::new(name.parse().expect("a valid name"), shards);
            pool.lanes.extend(lanes.by_ref().take(self.random.below(3) as usize));
            pools.push(pool);
        }

        // Only the checks of a growing cluster expect moves between disks.
        if let Some(pool) = pools.last_mut()
            && self.plan.grows
            && self.plan.directories > 1
            && self.random.below(2) == 0
        {
            pool.disk = Some(1);
        }
        self.counts.one(if pools.is_empty() {
            "starts without pools"
        } else {
            "starts with pools"
        });
        pools
    }

    /// Called when a shard has a new view of the metadata.
    pub(super) fn watch_pools(&mut self, broker: usize, shard: usize) {
        let Some(process) = &self.machines[broker].process else { return };
        let state = process.shards[shard].shard.view().state();
        for lane in state.lanes().iter().filter(|lane| state.partition_count_of(lane.id) > 0) {
            match lane.class.purpose {
                LanePurpose::Ordinary => {}
                LanePurpose::MadeFor(_) => self.counts.one("checked I32 lanes made for pools"),
                LanePurpose::GivenTo(_) => self.counts.one("checked I32 lanes given to pools"),
            }
        }

        let shards = process.shards.iter().map(|sim| &sim.shard);
        let checked = check_partitions(state).and_then(|()| check_open_lanes(shards));
        self.check(checked);
    }
}
