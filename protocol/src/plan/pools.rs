//! Moves the replicas and leaders of a pool's lanes to the brokers that have the pool.

use std::collections::BTreeSet;

use super::{Lane, Model};
use crate::ids::{BrokerId, LaneId};
use crate::message::BrokerStatus;
use crate::pool::{PoolName, ShardLayout};

impl Model {
    pub(super) fn layout(&self, broker: BrokerId) -> ShardLayout<'_> {
        self.brokers.get(&broker).map_or(ShardLayout::plain(1), BrokerStatus::layout)
    }

    /// The sets of cores that are balanced separately: the ordinary ones as `None`, and each pool.
    pub(super) fn pools(&self) -> impl Iterator<Item = Option<PoolName>> + use<> {
        self.lanes.values().map(|lane| lane.pool).collect::<BTreeSet<_>>().into_iter()
    }

    pub(super) fn ordinary_lanes(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.values().filter(|lane| lane.pool.is_none())
    }

    /// Like [`Self::per_core`], for the broker's cores in a pool.
    pub(super) fn per_core_of(
        &self,
        pool: Option<PoolName>,
        count: usize,
        broker: BrokerId,
    ) -> u64 {
        ((count as u64) << 40) / u64::from(self.layout(broker).shard_count(pool).max(1))
    }

    /// Whether the broker would run the lane on the shards of the lane's pool. Always true for an ordinary lane.
    pub(super) fn is_in_pool(&self, id: LaneId, broker: BrokerId) -> bool {
        let pooled = self.lanes.get(&id).filter(|lane| lane.pool.is_some());
        pooled.is_none_or(|lane| self.layout(broker).pool_running(id, lane.class) == lane.pool)
    }

    /// Finds a replica whose broker lacks the lane's pool, and returns the move as lane, source and target. The move
    /// never worsens the lane's spread across racks.
    pub(super) fn next_move_into_pool(&self) -> Option<(LaneId, BrokerId, BrokerId)> {
        for (&id, lane) in self.lanes.iter().filter(|(_, lane)| lane.pool.is_some()) {
            for &from in &lane.replicas {
                let has_successor =
                    lane.replicas.len() == 1 || self.next_leader(id, from).is_some();
                if self.is_in_pool(id, from) || !self.candidates.contains(&from) || !has_successor {
                    continue;
                }

                let in_rack = |broker| self.in_rack(lane, Some(from), broker);
                if let Some(to) = self.best_target(id, Some(from))
                    && self.is_in_pool(id, to)
                    && self.has_room(lane, to)
                    && in_rack(to) <= in_rack(from)
                {
                    return Some((id, from, to));
                }
            }
        }
        None
    }

    /// Next lane whose preferred leader lacks the lane's pool, together with a follower that has the pool.
    pub(super) fn next_transfer_into_pool(&self) -> Option<(LaneId, BrokerId)> {
        self.lanes.iter().find_map(|(&id, lane)| {
            let from = lane.replicas.first().filter(|from| !self.is_in_pool(id, **from))?;
            let to = self.next_leader(id, *from)?;
            self.is_in_pool(id, to).then_some((id, to))
        })
    }
}
