//! Chooses leadership transfers by the load that lanes put on the cores of their leaders.

use std::collections::BTreeMap;

use super::{Lane, Model};
use crate::ids::{BrokerId, LaneId};

/// Load differences per core below this are ignored: 64 KiB per second, or 16 requests per second.
const LOAD_NOISE: u64 = 64 << 10;

impl Model {
    /// Broker that a lane's load counts for: its preferred leader, or the current one while that broker cannot lead.
    fn load_bearer(&self, lane: &Lane) -> Option<BrokerId> {
        lane.replicas.first().copied().filter(|id| self.candidates.contains(id)).or(lane.leader)
    }

    /// Total load of each broker that may get more.
    fn loads(&self) -> BTreeMap<BrokerId, u64> {
        let mut loads: BTreeMap<BrokerId, u64> =
            self.candidates.iter().map(|id| (*id, 0)).collect();
        for lane in self.lanes.values() {
            let total = self.load_bearer(lane).and_then(|id| loads.get_mut(&id));
            if let (Some(total), Some(load)) = (total, lane.load) {
                *total = total.saturating_add(load);
            }
        }
        loads
    }

    /// Whether the cluster is loaded at all. Uses the mean, which no transfer changes.
    pub(super) fn is_loaded(&self) -> bool {
        let total = self.loads().into_values().fold(0, u64::saturating_add);
        total > LOAD_NOISE * self.candidates.len() as u64
    }

    /// A lane with a leader and an unknown load. Ignores lanes with a single replica, which cannot be transferred.
    pub(super) fn lane_without_load(&self) -> Option<LaneId> {
        let is_measured =
            |lane: &Lane| lane.load.is_some() || lane.replicas.len() < 2 || lane.leader.is_none();
        self.lanes.iter().find(|(_, lane)| !is_measured(lane)).map(|(id, _)| *id)
    }

    /// Next transfer that relieves one of the most loaded brokers. The higher load per core of the two brokers must
    /// fall by at least a tenth of the maximum. So no transfer is undone by the next, and the sequence ends.
    pub(super) fn next_load_transfer(&self) -> Option<(LaneId, BrokerId)> {
        let loads = self.loads();
        let by_core = loads.iter().map(|(id, load)| (load / self.cores(*id), *id));
        let mut by_load: Vec<(u64, BrokerId)> = by_core.collect();
        by_load.sort_by_key(|(load, id)| (std::cmp::Reverse(*load), *id));
        let most = by_load.first()?.0;
        let tenth = most.div_ceil(10).max(LOAD_NOISE);
        // Includes brokers with nearly the maximum load: if two share the maximum, each gives away a lane.
        let most_loaded = by_load.into_iter().filter(|(load, _)| most - load < tenth);
        most_loaded.into_iter().find_map(|(load_now, from)| {
            let (after, lane, to) = self.best_transfer_from(from, &loads)?;
            (load_now.saturating_sub(after) >= tenth).then_some((lane, to))
        })
    }

    /// Best transfer away from `from`: the one with the lowest resulting load per core on the more loaded of the two
    /// brokers. Returns that load, the lane and the target.
    fn best_transfer_from(
        &self,
        from: BrokerId,
        loads: &BTreeMap<BrokerId, u64>,
    ) -> Option<(u64, LaneId, BrokerId)> {
        let load_now = *loads.get(&from)?;
        let led = self.lanes.iter().filter(|(_, lane)| lane.replicas.first() == Some(&from));
        let transfers = led.flat_map(|(id, lane)| {
            let load = lane.load.unwrap_or(0);
            let others = lane.replicas.iter().skip(1);
            others.filter_map(move |to| {
                let target_load = loads.get(to)?.saturating_add(load) / self.cores(*to);
                Some((target_load.max(load_now.saturating_sub(load) / self.cores(from)), *id, *to))
            })
        });
        transfers.min()
    }
}
