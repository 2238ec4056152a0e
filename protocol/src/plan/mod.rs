//! Plans: sequences of cluster operations that change the replication factor, remove a broker or a disk, or balance the
//! lanes. Plans are pure functions of a cluster status.
//!
//! A plan is recomputed from each new status, and only its first steps are executed. An interrupted plan therefore
//! resumes from the current state, and adapts to anything that has changed in the meantime. Both the client's
//! `Admin::carry_out_plan` and the controller's self-healing work this way.

mod concurrency;
mod disks;
mod healing;
mod load;
mod pools;
mod resize;
mod standing;

use std::collections::BTreeMap;

pub use concurrency::{STEPS_AT_ONCE_MAX, steps_to_begin};
pub use disks::plan_disk_drain;
pub use healing::{Repair, is_on_dead_disk, is_share_due, plan_repair, plan_share};
pub use resize::{plan_move_of_only_copy, plan_replicas};
pub use standing::{PlannedTransfer, Standing, bytes_left, planned_transfers, standing};

use crate::disk_balance::Disks;
use crate::ids::{BrokerId, LaneId};
use crate::message::{BrokerStatus, ClusterStatusReply, LaneStatus, Operation};
use crate::pool::{FIRST_LANES_MAX, LaneClass, PoolName};

/// Why no plan could be made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NoPlan {
    /// No broker has this id, and no removal is in progress for this id.
    #[error("broker {broker} does not exist")]
    UnknownBroker {
        /// The unknown broker.
        broker: BrokerId,
    },
    /// The metadata leader could not be reached, so it is unknown which brokers are alive. Temporary.
    #[error("the metadata leader cannot be reached, so it is unknown which brokers are alive")]
    ControllerUnreachable,
    /// The cluster is under load, but the load of this lane is unknown. Temporary: the lane's leader reports it after a
    /// few seconds.
    #[error("the load of lane {lane} is not known yet")]
    LoadNotKnown {
        /// The lane without a known load.
        lane: LaneId,
    },
    /// No other broker can take this replica: each one is dead, draining, excluded, or already has a replica of the
    /// lane.
    #[error(
        "no other broker can take the replica of lane {lane} on broker {broker}: it must be alive, not draining, \
         and without a replica of the lane"
    )]
    NoPlace {
        /// Lane of the replica.
        lane: LaneId,
        /// Broker that holds the replica.
        broker: BrokerId,
    },
    /// The lane has a single replica, and its broker is down.
    #[error("broker {broker} has the only replica of lane {lane}, and is not running")]
    OnlyCopy {
        /// The lane.
        lane: LaneId,
        /// Broker that holds the replica.
        broker: BrokerId,
    },
    /// The replica cannot be replaced, because too few of the lane's other replicas are caught up.
    #[error("lane {lane} has no quorum of replicas that are caught up")]
    NoQuorum {
        /// The lane.
        lane: LaneId,
    },
    /// Too few brokers are alive and not draining.
    #[error(
        "{wanted} replicas need {wanted} brokers that are running and not draining, and there are {available}"
    )]
    TooFewBrokers {
        /// The requested replication factor.
        wanted: usize,
        /// Number of brokers that could hold a replica.
        available: usize,
    },
    /// No disk that could take the replica has space for it.
    #[error("broker {broker} has no working disk with room for a replica of lane {lane}")]
    NoRoom {
        /// Lane of the replica.
        lane: LaneId,
        /// The broker that would get the replica.
        broker: BrokerId,
    },
    /// The free space of this broker's disks is unknown. Temporary: a running broker reports it every few seconds.
    #[error("broker {broker} has not reported the space on its disks yet")]
    SpaceNotKnown {
        /// The broker.
        broker: BrokerId,
    },
    /// The lanes have all their replicas, but the metadata group does not have enough voters yet. Temporary: voters are
    /// added automatically.
    #[error("the metadata does not have all its voters yet")]
    VotersNotReady,
}

impl NoPlan {
    /// Whether the condition usually clears within seconds.
    #[must_use]
    pub const fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::ControllerUnreachable
                | Self::LoadNotKnown { .. }
                | Self::SpaceNotKnown { .. }
                | Self::VotersNotReady
        )
    }
}

/// Steps that remove a broker from the cluster. If the broker is alive, it is drained first. Its replicas then move to
/// the brokers `onto` (or to any broker, if `onto` is empty), and finally the broker is removed.
///
/// If possible, a replica goes to a rack that holds no other replica of the lane. Among the brokers in such racks, the
/// one with the fewest replicas per core is chosen. The new replica takes the old replica's place in the leader
/// preference order, so the lanes that the removed broker led are spread over the remaining brokers.
///
/// # Errors
/// [`NoPlan`] says why there is no plan.
pub fn plan_removal(
    status: &ClusterStatusReply,
    broker: BrokerId,
    onto: &[BrokerId],
) -> Result<Vec<Operation>, NoPlan> {
    let remove = Operation::Remove { broker };
    let Some(known) = status.broker(broker) else {
        return match status.is_member(broker) {
            true => Ok(vec![remove]),
            false => Err(NoPlan::UnknownBroker { broker }),
        };
    };
    if let Some(unknown) = onto.iter().find(|id| status.broker(**id).is_none()) {
        return Err(NoPlan::UnknownBroker { broker: *unknown });
    }
    let mut model = Model::of(status)?;
    let is_getting = |lane: &&LaneStatus| lane.adding.iter().any(|new| new.broker == broker);
    let mut steps: Vec<Operation> =
        status.lanes.iter().filter(is_getting).map(cancellation).collect();
    model.candidates.retain(|id| *id != broker && (onto.is_empty() || onto.contains(id)));
    // A single-replica lane first gets a second replica, so that the drain has somewhere to transfer leadership to.
    for lane in status
        .lanes
        .iter()
        .filter(|lane| lane.replicas.len() == 1 && lane.replica(broker).is_some())
    {
        if known.is_alive != Some(true) {
            return Err(NoPlan::OnlyCopy { lane: lane.lane, broker });
        }
        let target = model
            .best_target(lane.lane, Some(broker))
            .ok_or(NoPlan::NoPlace { lane: lane.lane, broker })?;
        model.add(lane.lane, target)?;
        steps.push(unfinished_reassignment(lane).unwrap_or_else(|| model.replace(lane.lane)));
    }
    let leads = status.led_by(broker).next().is_some() || status.metadata_leader == Some(broker);
    if known.is_alive == Some(true) && (leads || !known.is_draining) {
        steps.push(Operation::Drain { broker });
    }
    for lane in &status.lanes {
        let at = lane.replicas.iter().position(|it| it.broker == broker);
        if let Some(wait) =
            unfinished_reassignment(lane).filter(|_| at.is_some() || lane.before.contains(&broker))
        {
            steps.push(wait);
        }
        let Some(at) = at else { continue };
        // A lane with at most two replicas is a single-replica lane that is being moved. The lane keeps its other
        // replica, so the one on this broker needs no replacement.
        if lane.replicas.len() <= 2 {
            model.remove(lane.lane, broker);
        } else {
            let no_place = NoPlan::NoPlace { lane: lane.lane, broker };
            let takes_it = model.best_target(lane.lane, Some(broker)).ok_or(no_place)?;
            model.take_space(lane.lane, takes_it)?;
            model.put(lane.lane, at, takes_it);
        }
        steps.push(model.replace(lane.lane));
    }
    steps.push(remove);
    Ok(steps)
}

/// Steps that balance the cluster:
///
///  1. Replicas: spread over all racks, and then moved until no further move would even out the replicas per core.
///     Among equal brokers, the counts then differ by one at most, as far as racks permit.
///  2. Leadership: lanes are transferred until no transfer relieves one of the busiest cores by a tenth. Load is
///     measured by the lanes' leaders. In an idle cluster, the preferred leaders are spread evenly instead.
///  3. New lanes: if there are fewer lanes than cores, each broker with a core that leads no lane gets one new lane per
///     shard. Only the first eight ordinary cores of a broker count.
///  4. Disks: replicas move between the disks of each broker until the disks are about equally full.
///
/// The lanes of a pool go to the brokers that have that pool, and are balanced among them. Dead and draining brokers
/// keep their replicas and get no new ones.
///
/// # Errors
/// [`NoPlan::ControllerUnreachable`]. [`NoPlan::LoadNotKnown`] if leadership steps are next but a lane's load is
/// unknown. [`NoPlan::SpaceNotKnown`] if disk steps are next but a broker's free space is unknown.
pub fn plan_balance(status: &ClusterStatusReply) -> Result<Vec<Operation>, NoPlan> {
    // A controller that has just lost contact with all other brokers still responds, and reports them as dead. The plan
    // would then find no broker to move replicas to, and would wrongly report the cluster as balanced.
    let live_count = status.brokers.iter().filter(|broker| broker.is_alive == Some(true)).count();
    if live_count == 1 && status.lanes.iter().any(|lane| lane.replicas.len() >= 3) {
        return Err(NoPlan::ControllerUnreachable);
    }

    // Moves between brokers change disk usage, so disk moves are only planned once the moves between brokers are done.
    let steps = plan_brokers(Model::of(status)?, status, usize::MAX)?;
    if steps.is_empty() { disks::plan_disk_balance(status) } else { Ok(steps) }
}

/// Plans the first three kinds of steps in [`plan_balance`]. Stops planning moves once there are `steps_max` steps.
fn plan_brokers(
    mut model: Model,
    status: &ClusterStatusReply,
    steps_max: usize,
) -> Result<Vec<Operation>, NoPlan> {
    let mut steps: Vec<Operation> =
        status.lanes.iter().filter_map(unfinished_reassignment).collect();
    steps.extend(model.finish_moves_of_only_copies());
    while let Some((lane, from, to)) = model.next_move() {
        if steps.len() >= steps_max {
            return Ok(steps);
        }
        if model.lanes[&lane].replicas.len() == 1 {
            model.add(lane, to)?;
            steps.push(model.replace(lane));
            steps.extend(model.keep_only(lane, to));
            continue;
        }
        model.take_space(lane, to)?;
        let at = model.lanes[&lane].replicas.iter().position(|id| *id == from);
        let Some(at) = at else { break };
        if model.lanes[&lane].leader == Some(from) {
            // A reassignment does not change the leader, so transfer leadership away from this replica first.
            let Some(leads) = model.next_leader(lane, from) else { break };
            steps.push(model.transfer(lane, leads));
        }
        let at = model.lanes[&lane].replicas.iter().position(|id| *id == from).unwrap_or(at);
        model.put(lane, at, to);
        steps.push(model.replace(lane));
    }
    while steps.len() < steps_max
        && let Some((lane, to)) = model.next_transfer_into_pool()
    {
        steps.push(model.transfer(lane, to));
    }
    if !model.is_loaded() {
        while steps.len() < steps_max
            && let Some(moves) = model.next_leadership_chain()
        {
            for (lane, to) in moves {
                steps.push(model.transfer(lane, to));
            }
        }
    } else if let Some(lane) = model.lane_without_load() {
        return if steps.is_empty() { Err(NoPlan::LoadNotKnown { lane }) } else { Ok(steps) };
    } else {
        while steps.len() < steps_max
            && let Some((lane, to)) = model.pools().find_map(|pool| model.next_load_transfer(pool))
        {
            steps.push(model.transfer(lane, to));
        }
    }
    while let Some(broker) = model.next_broker_for_lanes() {
        steps.push(model.grow(broker));
    }
    Ok(steps)
}

/// A step that waits for the lane's current reassignment, if there is one.
fn unfinished_reassignment(lane: &LaneStatus) -> Option<Operation> {
    let replicas = lane.replicas.iter().chain(&lane.adding).map(|it| it.broker).collect();
    lane.is_reassigning().then_some(Operation::Replace { lane: lane.lane, replicas })
}

/// A step that cancels the lane's reassignment while its new replicas are still being copied.
fn cancellation(lane: &LaneStatus) -> Operation {
    Operation::Replace {
        lane: lane.lane,
        replicas: lane.replicas.iter().map(|it| it.broker).collect(),
    }
}

/// State of the cluster after the steps planned so far.
struct Model {
    lanes: BTreeMap<LaneId, Lane>,
    brokers: BTreeMap<BrokerId, BrokerStatus>,
    /// Brokers that may get replicas and leadership: alive and not draining.
    candidates: Vec<BrokerId>,
    /// The disks of the brokers that have reported them.
    disks: BTreeMap<BrokerId, Disks>,
}

#[derive(Default)]
struct Lane {
    class: LaneClass,
    /// The lane's pool. `None` for an ordinary lane, or if no broker has the lane's pool any longer.
    pool: Option<PoolName>,
    replicas: Vec<BrokerId>,
    leader: Option<BrokerId>,
    /// Load on the leader in bytes per second, or `None` if unknown.
    load: Option<u64>,
    /// Size of a replica. 0 if unknown.
    bytes: u64,
}

impl Model {
    fn of(status: &ClusterStatusReply) -> Result<Self, NoPlan> {
        if status.brokers.iter().all(|broker| broker.is_alive.is_none()) {
            return Err(NoPlan::ControllerUnreachable);
        }
        let lane = |lane: &LaneStatus| {
            let replicas = lane.replicas.iter().map(|it| it.broker).collect();
            let load = lane.load.map(|load| load.load);
            let exists = |pool: &PoolName| {
                status.brokers.iter().any(|broker| broker.layout().shard_count(Some(*pool)) > 0)
            };
            let pool = lane.class.purpose.pool().filter(exists);
            let bytes = lane.bytes().unwrap_or(0);
            (
                lane.lane,
                Lane { class: lane.class, pool, replicas, leader: lane.leader, load, bytes },
            )
        };
        let may_have =
            status.brokers.iter().filter(|it| it.is_alive == Some(true) && !it.is_draining);
        Ok(Self {
            lanes: status.lanes.iter().map(lane).collect(),
            brokers: status.brokers.iter().map(|broker| (broker.id, broker.clone())).collect(),
            candidates: may_have.map(|it| it.id).collect(),
            disks: status
                .brokers
                .iter()
                .filter_map(|it| Some((it.id, disks::disks_of(status, it)?)))
                .collect(),
        })
    }

    /// `count` per ordinary core of the broker, as a fixed-point number with 40 fractional bits.
    fn per_core(&self, count: usize, broker: BrokerId) -> u64 {
        self.per_core_of(None, count, broker)
    }

    fn cores(&self, broker: BrokerId) -> u64 {
        self.layout(broker).ordinary_shards().into()
    }

    /// Counts each broker's replicas in the chosen lanes, in a single pass for all brokers.
    fn count_replicas(&self, is_chosen: impl Fn(&Lane) -> bool) -> BTreeMap<BrokerId, usize> {
        let mut counts = BTreeMap::new();
        for lane in self.lanes.values().filter(|lane| is_chosen(lane)) {
            for broker in &lane.replicas {
                *counts.entry(*broker).or_default() += 1;
            }
        }
        counts
    }

    fn copies(&self, broker: BrokerId) -> usize {
        self.lanes.values().filter(|lane| lane.replicas.contains(&broker)).count()
    }

    /// Number of replicas on the broker's core for this lane. If the broker has no replica of the lane, uses the core
    /// that would run the lane.
    fn copies_beside(&self, id: LaneId, broker: BrokerId) -> usize {
        let held = self.lanes.iter().filter(|(_, lane)| lane.replicas.contains(&broker));
        held.filter(|(other, _)| self.core(**other, broker) == self.core(id, broker)).count()
    }

    /// Number of ordinary lanes whose preferred leader is this broker. Includes lanes with a single replica.
    fn leads(&self, broker: BrokerId) -> usize {
        self.ordinary_lanes().filter(|lane| lane.replicas.first() == Some(&broker)).count()
    }

    fn rack(&self, broker: BrokerId) -> Option<&String> {
        self.brokers.get(&broker).map(|known| &known.rack).filter(|rack| !rack.is_empty())
    }

    /// Number of the lane's replicas in the rack of `target`, not counting the one on `source`. 0 if `target` has no
    /// rack.
    fn in_rack(&self, lane: &Lane, source: Option<BrokerId>, target: BrokerId) -> usize {
        let Some(rack) = self.rack(target) else { return 0 };
        let others = lane.replicas.iter().filter(|id| Some(**id) != source);
        others.filter(|id| self.rack(**id) == Some(rack)).count()
    }

    /// The best broker for an additional replica of the lane, or for one that replaces the replica on `source`.
    fn best_target(&self, id: LaneId, source: Option<BrokerId>) -> Option<BrokerId> {
        let lane = self.lanes.get(&id)?;
        let copies = self.count_replicas(|other| other.pool == lane.pool);
        let follows = self.count_replicas(|other| other.replicas.first() == lane.replicas.first());
        let free = self.candidates.iter().filter(|place| !lane.replicas.contains(place));
        free.copied().min_by_key(|place| {
            let with_new = self.per_core_of(lane.pool, copies.get(place).unwrap_or(&0) + 1, *place);
            let is_full = !self.has_room(lane, *place);
            (
                is_full,
                self.in_rack(lane, source, *place),
                !self.is_in_pool(id, *place),
                with_new,
                follows.get(place).copied(),
                *place,
            )
        })
    }

    /// Number of lanes that have the same preferred leader as this lane, and have `broker` as a follower. If that
    /// leader fails, `broker` may have to take over all of them.
    fn follows(&self, lane: &Lane, broker: BrokerId) -> usize {
        let of_leader =
            self.lanes.values().filter(|other| other.replicas.first() == lane.replicas.first());
        of_leader.filter(|other| other.replicas.contains(&broker)).count()
    }

    /// False if the broker is known to have no disk with space for the lane.
    fn has_room(&self, lane: &Lane, broker: BrokerId) -> bool {
        let fits = |disks: &Disks| {
            disks.best_for(lane.pool, lane.bytes).is_some_and(|disk| disk.lacks(lane.bytes) == 0)
        };
        self.disks.get(&broker).is_none_or(fits)
    }

    /// Counts a new replica of the lane against the broker's disks.
    fn take_space(&mut self, id: LaneId, broker: BrokerId) -> Result<(), NoPlan> {
        let lane = &self.lanes[&id];
        if !self.has_room(lane, broker) {
            return Err(NoPlan::NoRoom { lane: id, broker });
        }
        if let Some(disks) = self.disks.get_mut(&broker)
            && let Some(number) = disks.best_for(lane.pool, lane.bytes).map(|disk| disk.number)
        {
            disks.place(id, lane.bytes, number);
        }
        Ok(())
    }

    fn put(&mut self, id: LaneId, at: usize, broker: BrokerId) {
        if let Some(place) = self.lanes.get_mut(&id).and_then(|lane| lane.replicas.get_mut(at)) {
            *place = broker;
        }
    }

    fn replace(&self, lane: LaneId) -> Operation {
        Operation::Replace { lane, replicas: self.lanes[&lane].replicas.clone() }
    }

    /// Plans a leadership transfer. Its target becomes the preferred leader.
    fn transfer(&mut self, id: LaneId, to: BrokerId) -> Operation {
        if let Some(lane) = self.lanes.get_mut(&id) {
            lane.leader = Some(to);
            lane.replicas.sort_by_key(|replica| *replica != to);
        }
        Operation::Transfer { lane: id, to }
    }

    /// If there are fewer lanes than cores, returns a broker on which some core leads no lane.
    fn next_broker_for_lanes(&self) -> Option<BrokerId> {
        let copies = self.replicas_per_lane();
        let shards = |id: &BrokerId| self.first_lanes(*id);
        let cores: usize = self.candidates.iter().map(shards).sum();
        if copies == 0 || self.candidates.len() < copies || self.ordinary_lanes().count() >= cores {
            return None;
        }
        self.candidates.iter().copied().find(|id| self.leads(*id) < shards(id))
    }

    /// Number of lanes that the broker should lead even without partitions.
    fn first_lanes(&self, broker: BrokerId) -> usize {
        self.layout(broker).ordinary_shards().min(FIRST_LANES_MAX).into()
    }

    fn replicas_per_lane(&self) -> usize {
        self.lanes.values().map(|lane| lane.replicas.len()).max().unwrap_or_default()
    }

    /// Plans new lanes for a broker. The metadata leader will place them roughly like this.
    fn grow(&mut self, broker: BrokerId) -> Operation {
        let copies = self.replicas_per_lane();
        let mut last = self.lanes.keys().last().copied().unwrap_or(LaneId(0));
        for _ in 0..self.first_lanes(broker) {
            last = LaneId(last.0 + 1);
            self.lanes.insert(
                last,
                Lane { replicas: vec![broker], leader: Some(broker), ..Lane::default() },
            );
            for _ in 1..copies {
                let Some(next) = self.best_target(last, None) else { break };
                if let Some(lane) = self.lanes.get_mut(&last) {
                    lane.replicas.push(next);
                }
            }
        }
        Operation::AddLanes { broker, up_to: last }
    }

    /// The lane's new leader when `source` steps down: the eligible replica that leads the fewest lanes per core.
    fn next_leader(&self, id: LaneId, source: BrokerId) -> Option<BrokerId> {
        let others = self.lanes.get(&id)?.replicas.iter().filter(|it| **it != source);
        let may_lead = others.filter(|it| self.candidates.contains(it));
        may_lead.copied().min_by_key(|to| {
            (!self.is_in_pool(id, *to), self.per_core(self.leads(*to) + 1, *to), *to)
        })
    }

    /// Next replica to move. Rack moves come first, because racks protect the records while pools only protect their
    /// latency.
    fn next_move(&self) -> Option<(LaneId, BrokerId, BrokerId)> {
        let leveling = || self.pools().find_map(|pool| self.next_leveling_move(pool, |_| true));
        self.next_rack_move().or_else(|| self.next_move_into_pool()).or_else(leveling)
    }

    /// Finds a rack that holds too many replicas of one lane, and returns the next move out of that rack as lane,
    /// source and target. Lanes end up in that state while a rack is down.
    fn next_rack_move(&self) -> Option<(LaneId, BrokerId, BrokerId)> {
        let one_per_rack: BTreeMap<&String, BrokerId> =
            self.candidates.iter().filter_map(|id| Some((self.rack(*id)?, *id))).collect();
        self.lanes.iter().find_map(|(id, lane)| {
            let crowd = |broker: BrokerId| self.in_rack(lane, Some(broker), broker);
            let may_leave = |broker: &BrokerId| {
                self.candidates.contains(broker) && lane.leader != Some(*broker)
            };
            let sources = lane.replicas.iter().copied().filter(may_leave);
            let from = sources.max_by_key(|broker| crowd(*broker))?;

            let is_better = |to: &BrokerId| self.in_rack(lane, Some(from), *to) < crowd(from);
            if !one_per_rack.values().any(is_better) {
                return None;
            }
            let to = self.best_target(*id, Some(from)).filter(is_better)?;
            self.has_room(lane, to).then_some((*id, from, to))
        })
    }

    /// Next replica to move: lane, source and target. The target has fewer replicas per core than the source, even
    /// after the move. Prefers the fullest source, the emptiest target, and replicas that do not lead.
    fn next_leveling_move(
        &self,
        pool: Option<PoolName>,
        is_target: impl Fn(BrokerId) -> bool,
    ) -> Option<(LaneId, BrokerId, BrokerId)> {
        let counts = self.count_replicas(|lane| lane.pool == pool);
        let copies = |id: &BrokerId| counts.get(id).copied().unwrap_or(0);
        let now = |id: &BrokerId| self.per_core_of(pool, copies(id), *id);
        let with_new = |id: &BrokerId| self.per_core_of(pool, copies(id) + 1, *id);
        let (mut fullest, mut emptiest) = (self.candidates.clone(), self.candidates.clone());
        fullest.sort_by_cached_key(|id| std::cmp::Reverse((now(id), *id)));
        emptiest.retain(|id| is_target(*id));
        emptiest.sort_by_cached_key(|id| (with_new(id), *id));
        for from in fullest {
            for &to in emptiest.iter().take_while(|to| with_new(to) < now(&from)) {
                let of_pool = self
                    .lanes
                    .iter()
                    .filter(|(id, lane)| lane.pool == pool && self.is_in_pool(**id, to));
                let could = of_pool.filter(|(_, lane)| {
                    let in_rack = |broker| self.in_rack(lane, Some(from), broker);
                    let is_movable = lane.replicas.contains(&from) && !lane.replicas.contains(&to);
                    is_movable && self.has_room(lane, to) && in_rack(to) <= in_rack(from)
                });
                let has_successor = |id: &LaneId, lane: &Lane| {
                    lane.replicas.len() == 1
                        || lane.leader != Some(from)
                        || self.next_leader(*id, from).is_some()
                };
                let best =
                    could.filter(|(id, lane)| has_successor(id, lane)).min_by_key(|(id, lane)| {
                        (
                            lane.leader == Some(from),
                            lane.replicas.first() == Some(&from),
                            self.follows(lane, to),
                            self.copies_beside(**id, to),
                            std::cmp::Reverse(self.copies_beside(**id, from)),
                            **id,
                        )
                    });
                if let Some((lane, _)) = best {
                    return Some((*lane, from, to));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests;
