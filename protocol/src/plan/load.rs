//! Chooses leadership transfers that balance the cores, either by lane load or, in an idle cluster, by lane count.
//!
//! A lane's number determines its shard on each broker, so two busy lanes can share a core while the next core is idle.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::{Lane, Model};
use crate::ids::{BrokerId, LaneId, ShardId};
use crate::pool::PoolName;

/// A difference in load between cores is ignored if it is below this threshold: 64 KiB per second, or 16 requests per
/// second.
const LOAD_NOISE: u64 = 64 << 10;

/// A shard of a broker.
type Core = (BrokerId, ShardId);

/// The possible transfers away from each core: every lane whose preferred leader is on that core, paired with every
/// core that could lead the lane.
type Transfers = BTreeMap<Core, Vec<(LaneId, Core)>>;

impl Model {
    /// The core on which the broker would lead the lane.
    pub(super) fn core(&self, lane: LaneId, broker: BrokerId) -> Core {
        let class = self.lanes.get(&lane).map(|known| known.class).unwrap_or_default();
        (broker, self.layout(broker).shard_of(lane, class))
    }

    /// The broker to which a lane's load is attributed: the lane's preferred leader, or the current leader while the
    /// preferred one cannot lead.
    fn load_bearer(&self, lane: &Lane) -> Option<BrokerId> {
        lane.replicas.first().copied().filter(|id| self.candidates.contains(id)).or(lane.leader)
    }

    /// Total load of each core that leads a lane. Includes only the brokers that may take on more load.
    fn loads(&self) -> BTreeMap<Core, u64> {
        let mut loads: BTreeMap<Core, u64> = BTreeMap::new();
        for (id, lane) in &self.lanes {
            if let Some(broker) = self.load_bearer(lane).filter(|id| self.candidates.contains(id)) {
                let total = loads.entry(self.core(*id, broker)).or_default();
                *total = total.saturating_add(lane.load.unwrap_or(0));
            }
        }
        loads
    }

    /// Whether the cluster is under any load. Uses the mean load, because leadership transfers do not change the mean.
    pub(super) fn is_loaded(&self) -> bool {
        let total = self.loads().into_values().fold(0, u64::saturating_add);
        total > LOAD_NOISE * self.candidates.len() as u64
    }

    /// Returns a lane that has a leader but whose load is unknown. Ignores single-replica lanes, whose leadership
    /// cannot be transferred.
    pub(super) fn lane_without_load(&self) -> Option<LaneId> {
        let is_measured =
            |lane: &Lane| lane.load.is_some() || lane.replicas.len() < 2 || lane.leader.is_none();
        self.lanes.iter().find(|(_, lane)| !is_measured(lane)).map(|(id, _)| *id)
    }

    fn transfers(&self) -> Transfers {
        let mut transfers = Transfers::new();
        for (id, lane) in &self.lanes {
            let Some((from, others)) = lane.replicas.split_first() else { continue };
            let targets = others
                .iter()
                .filter(|to| self.candidates.contains(to) && self.is_in_pool(*id, **to));
            let known = transfers.entry(self.core(*id, *from)).or_default();
            known.extend(targets.map(|to| (*id, self.core(*id, *to))));
        }
        transfers
    }

    /// The next leadership transfer that relieves one of the most loaded cores. Afterwards, the source core and the
    /// target core must each have less load than the source had before. The difference must be at least a tenth of the
    /// busiest core's load. This margin ensures that no transfer is undone by the next one, so the sequence terminates.
    pub(super) fn next_load_transfer(&self, pool: Option<PoolName>) -> Option<(LaneId, BrokerId)> {
        let loads = self.loads();
        let transfers = self.transfers();
        let mut by_load: Vec<(Core, u64)> = loads.clone().into_iter().collect();
        by_load.retain(|((broker, shard), _)| self.layout(*broker).pool_of(*shard) == pool);
        by_load.sort_by_key(|(_, load)| Reverse(*load));
        let most = by_load.first()?.1;
        let tenth = most.div_ceil(10).max(LOAD_NOISE);
        // Keep all cores that are near the maximum load, so that if two share the maximum, each gives up a lane.
        by_load.retain(|(_, load)| most - load < tenth);

        by_load.into_iter().find_map(|(from, load_now)| {
            let outcomes = transfers.get(&from)?.iter().map(|&(lane, to)| {
                let load = self.lanes[&lane].load.unwrap_or(0);
                let target_load = loads.get(&to).copied().unwrap_or(0).saturating_add(load);
                (target_load.max(load_now.saturating_sub(load)), lane, to.0)
            });
            let (after, lane, to) = outcomes.min()?;
            (load_now.saturating_sub(after) >= tenth).then_some((lane, to))
        })
    }

    /// The next chain of leadership transfers that evens out the lane counts. In a chain, each core passes one lane to
    /// the next core.
    ///
    /// The first core is among those that lead the most lanes, and ends up with one fewer. The last core gains a lane,
    /// but still leads fewer than the first core did. The transfers are ordered so that each core in between gives up a
    /// lane before it receives one. A plan that is recomputed after each step therefore continues the same chain.
    pub(super) fn next_leadership_chain(&self) -> Option<Vec<(LaneId, BrokerId)>> {
        let mut counts: BTreeMap<Core, usize> = BTreeMap::new();
        let mut leads: BTreeMap<BrokerId, usize> = BTreeMap::new();
        for (id, lane) in &self.lanes {
            if let Some(broker) = lane.replicas.first().filter(|id| self.candidates.contains(id)) {
                *counts.entry(self.core(*id, *broker)).or_default() += 1;
                *leads.entry(*broker).or_default() += 1;
            }
        }

        // Only a core that leads more than one lane may give one up. A lane that has a core to itself stays there.
        let mut crowded: Vec<(Core, usize)> = counts.clone().into_iter().collect();
        crowded.retain(|(_, count)| *count > 1);
        crowded.sort_by_key(|(_, count)| Reverse(*count));
        let count_of = |core: Core| counts.get(&core).copied().unwrap_or(0);
        let leads_of = |broker: BrokerId| leads.get(&broker).copied().unwrap_or(0);
        let transfers = self.transfers();

        // Find the lowest lane count of any possible target. A core can start a chain only if its own count is at least
        // two higher, so a balanced cluster needs no search at all.
        let fewest = transfers.values().flatten().map(|(_, to)| count_of(*to)).min()?;
        let mut too_crowded = crowded.iter().take_while(|(_, count)| fewest + 1 < *count);
        let chain = too_crowded.find_map(|&(from, count)| {
            chain_from(&transfers, from, |core| count_of(core) + 1 < count)
        });

        // The cores are balanced, but if the lanes do not divide evenly, some cores lead one extra lane. Spread those
        // extra lanes across the brokers.
        chain.or_else(|| {
            crowded.iter().find_map(|&(from, count)| {
                let most = self.per_core(leads_of(from.0), from.0);
                let (lane, to) = transfers.get(&from)?.iter().copied().find(|&(_, to)| {
                    count_of(to) < count && self.per_core(leads_of(to.0) + 1, to.0) < most
                })?;
                Some(vec![(lane, to.0)])
            })
        })
    }
}

fn chain_from(
    transfers: &Transfers,
    from: Core,
    is_end: impl Fn(Core) -> bool,
) -> Option<Vec<(LaneId, BrokerId)>> {
    // Breadth-first search. For each core reached, record which lane the core receives, and from which core.
    let mut reached: BTreeMap<Core, Option<(LaneId, Core)>> = BTreeMap::from([(from, None)]);
    let mut queue = VecDeque::from([from]);
    while let Some(gives) = queue.pop_front() {
        if is_end(gives) {
            let mut chain = Vec::new();
            let mut at = gives;
            while let Some(Some((lane, before))) = reached.get(&at) {
                chain.push((*lane, at.0));
                at = *before;
            }
            return Some(chain);
        }
        for &(lane, gets) in transfers.get(&gives).into_iter().flatten() {
            reached.entry(gets).or_insert_with(|| {
                queue.push_back(gets);
                Some((lane, gives))
            });
        }
    }
    None
}
