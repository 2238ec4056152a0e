//! Adds lanes to a cluster, either for new cores or for a large number of partitions.
//!
//! As with the initial lanes ([`super::boot`]), the leader is given and the other replicas rotate from lane to lane.
//! For those replicas, racks that have no replica of the lane are preferred, and then brokers that have the fewest
//! replicas per core.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{LANES_MAX, Operation};
use corelog_protocol::pool::{FIRST_LANES_MAX, PoolName};

use super::broker::BrokerRecord;
use super::command::Command;
use super::lane::{LaneRecord, LaneReplica};
use super::moves::Selection;
use super::operation::Observed;
use super::state::{Outcome, State};
use super::usage::Usage;

/// Lanes are added once every lane has this many partitions.
const FULL_LANE_PARTITIONS: u32 = 256;
/// Once this many lanes exist, no more are added just because there are many partitions. The limit exists because each
/// lane costs extra fsyncs.
const LANES_FOR_PARTITIONS_MAX: usize = 48;
/// As long as any shard leads no lane, the number of lanes doubles whenever the lanes average this many partitions.
const SPREAD_AT_PARTITIONS: usize = 64;
/// Maximum number of lanes that [`spread`] adds in one command. Each new lane costs a scan of all lanes.
const SPREAD_LANES_MAX: usize = 64;
/// Free space that [`spread`] requires per replica, unless the segments are smaller. This is enough for a replica's
/// first segments.
const SPREAD_BYTES_PER_REPLICA: u64 = 32 << 20;

/// Replication factor of a new lane: the configured number, capped at the size of the largest current replica set.
pub(crate) fn replication_factor(state: &State) -> usize {
    let most = usize::from(state.new_topic_replicas());
    let wanted = state.settings().replicas.map_or(most, usize::from);
    // A single-replica lane has two replicas while it moves to another broker. Rounding down to an odd number keeps
    // such a move from raising the replication factor.
    crate::replicas_possible(wanted, most)
}

/// If the broker has gained shards, returns the operation that gives each of its shards a lane to lead. Only the first
/// [`FIRST_LANES_MAX`] ordinary shards of each broker count, and the rest are left to [`for_topic`].
///
/// No lanes are added if two conditions hold: the cluster already has as many lanes as counted shards, and each of this
/// broker's counted shards has a lane that maps to it. In that case, it does not matter which brokers lead those lanes.
/// No lanes are added for a broker without replicas either. Such a broker is new or about to be removed, so it is left
/// to the operator.
pub fn for_idle_shards(state: &State, broker: &BrokerRecord) -> Option<Operation> {
    let wanted =
        |record: &BrokerRecord| usize::from(record.layout().ordinary_shards().min(FIRST_LANES_MAX));
    let layout = broker.layout();
    let led = state.lanes_for(None).filter(|lane| lane.preferred_leader() == broker.id);
    let mut leading: BTreeSet<_> = led.map(|lane| lane.shard_in(layout)).collect();
    if leading.len() >= wanted(broker) || !has_replicas(state, broker.id) {
        return None;
    }

    let others =
        state.brokers().filter(|other| other.id != broker.id && has_replicas(state, other.id));
    let has_enough = state.lanes_for(None).count() >= others.chain([broker]).map(wanted).sum();
    // Check which shards the ordinary lanes map to, because a shard may have lost all of its lanes to pools.
    let reached: BTreeSet<_> = state.lanes_for(None).map(|lane| lane.shard_in(layout)).collect();
    if has_enough && reached.len() >= wanted(broker) {
        return None;
    }

    let class = state.class_of_next_lane(None);
    let mut up_to = LaneId(state.lanes().len() as u32);
    while leading.len() < wanted(broker) {
        up_to = LaneId(up_to.0 + 1);
        leading.insert(layout.shard_of(up_to, class));
    }
    Some(Operation::AddLanes { broker: broker.id, up_to })
}

/// Called before an ordinary topic grows to the given total number of partitions. Returns the command that adds lanes
/// on more shards.
///
/// A large host starts with few lanes, so that its partitions share fsyncs. But partitions do not move by
/// themselves, so a topic uses all cores only if those cores have lanes before the partitions are created.
pub fn for_topic(
    state: &State,
    observed: Observed<'_>,
    limits: LaneLimits,
    partitions: u32,
) -> Option<Command> {
    let count = state.lanes_for(None).count();
    let held: u32 = state.lanes_for(None).map(|lane| state.partition_count_of(lane.id)).sum();
    let is_crowded = held as usize >= SPREAD_AT_PARTITIONS * count;
    let useful = (partitions as usize).max(if is_crowded { 2 * count } else { 0 });
    if useful <= count {
        return None;
    }

    let mut brokers = brokers_for_new_lanes(state, observed);
    brokers.retain(|broker| has_replicas(state, broker.id));
    spread(state, observed.usage, limits, &brokers, None, useful.min(shard_total(&brokers, None)))
}

/// Returns the command that adds a lane if no existing lane at the destination can take some selected partition.
pub fn for_move(
    state: &State,
    observed: Observed<'_>,
    limits: LaneLimits,
    selection: &Selection,
) -> Option<Command> {
    let routes = selection.plan(state).ok()?;
    let lacking = routes.iter().find(|route| state.lane(route.target).is_none())?;
    // A new lane must be able to take the partitions, or lanes would be added without end.
    let sources = routes.iter().filter(|route| route.target == lacking.target);
    let replicas_min =
        sources.filter_map(|it| Some(state.lane(it.source)?.replicas.len())).max()?;
    if replication_factor(state) < replicas_min {
        return None;
    }

    let (brokers, pool) = (brokers_for_new_lanes(state, observed), selection.pool());
    let missing = lacking.target.0 as usize - state.lanes().len();
    spread(state, observed.usage, limits, &brokers, pool, state.lanes_for(pool).count() + missing)
}

/// Returns the command that brings a lane count closer to `wanted`. The count covers either one pool's lanes or the
/// ordinary lanes. Returns `None` if there are already enough lanes, if there are too few brokers, or if there is too
/// little disk space.
pub(crate) fn spread(
    state: &State,
    usage: &Usage,
    limits: LaneLimits,
    brokers: &[&BrokerRecord],
    pool: Option<PoolName>,
    wanted: usize,
) -> Option<Command> {
    let missing = wanted.saturating_sub(state.lanes_for(pool).count());
    let count = missing.min(SPREAD_LANES_MAX).min(LANES_MAX.saturating_sub(state.lanes().len()));
    if count == 0 {
        return None;
    }
    let command = |first, lanes| match pool {
        Some(pool) => Command::PoolLanesAdd { pool, first, lanes },
        None => Command::LanesAdd { first, lanes },
    };

    let first = LaneId(state.lanes().len() as u32 + 1);
    let mut grown = state.clone();
    let mut lanes = Vec::new();
    for id in (first.0..).map(LaneId).take(count) {
        let leader = next_leader(&grown, brokers, pool, id)?;
        let others: Vec<_> =
            brokers.iter().copied().filter(|other| other.id != leader.id).collect();
        let sets = new_replica_sets(&grown, usage, pool, leader, &others, id)?;
        lanes.extend(sets.iter().cloned());
        // Try the command on a copy of the state, because a command that is bound to fail would be proposed over and
        // over.
        if grown.apply(&command(id, sets)) != Outcome::Applied {
            return None;
        }
    }

    let bytes = limits.bytes_per_replica.min(SPREAD_BYTES_PER_REPLICA);
    have_room(state, usage, pool, brokers, &lanes, bytes).then(|| command(first, lanes))
}

/// Picks the broker where the shard for the new lane currently leads the fewest lanes. Ties go to the broker that leads
/// the fewest lanes per core.
fn next_leader<'a>(
    state: &State,
    brokers: &[&'a BrokerRecord],
    pool: Option<PoolName>,
    id: LaneId,
) -> Option<&'a BrokerRecord> {
    let class = state.class_of_next_lane(pool);
    let with_pool = brokers.iter().copied().filter(|broker| broker.layout().shard_count(pool) > 0);
    with_pool.min_by_key(|broker| {
        let layout = broker.layout();
        let shard = layout.shard_of(id, class);
        let led = || state.lanes_for(pool).filter(|lane| lane.preferred_leader() == broker.id);
        let on_shard = led().filter(|lane| lane.shard_in(layout) == shard).count();
        (on_shard, (led().count() << 16) / usize::from(layout.shard_count(pool)))
    })
}

pub(crate) fn shard_total(brokers: &[&BrokerRecord], pool: Option<PoolName>) -> usize {
    brokers.iter().map(|broker| usize::from(broker.layout().shard_count(pool))).sum()
}

/// Whether any lane has a replica on this broker. A broker without replicas is new, or about to be removed.
fn has_replicas(state: &State, broker: BrokerId) -> bool {
    state.lanes().iter().any(|lane| lane.replica(broker).is_some())
}

/// The brokers that receive new lanes, when lanes are added for a pool or by [`for_topic`]. Unlike [`settled_brokers`],
/// this never waits for an absent broker.
///
/// A single absent broker is included too, because the lanes have a quorum without it. Otherwise a topic that is
/// created during a rolling restart would permanently miss that broker's cores and rack.
pub(crate) fn brokers_for_new_lanes<'a>(
    state: &'a State,
    observed: Observed<'a>,
) -> Vec<&'a BrokerRecord> {
    if observed.cluster.is_none() {
        return vec![observed.own];
    }

    let mut brokers: Vec<_> = observed.candidates(state).collect();
    let is_absent = |broker: &&BrokerRecord| {
        brokers.iter().all(|present| present.id != broker.id) && has_replicas(state, broker.id)
    };
    let absent: Vec<_> = state.brokers().filter(is_absent).collect();
    if absent.len() == 1 && replication_factor(state) >= 3 {
        brokers.extend(absent);
    }
    brokers
}

/// The brokers that receive new lanes, when lanes are added because there are many partitions. Returns `None` while any
/// of these brokers is absent.
fn settled_brokers<'a>(state: &'a State, observed: Observed<'a>) -> Option<Vec<&'a BrokerRecord>> {
    let has_replicas = |broker: &&BrokerRecord| has_replicas(state, broker.id);
    let brokers: Vec<&BrokerRecord> = match observed.cluster {
        Some(_) => observed.candidates(state).filter(has_replicas).collect(),
        None => vec![observed.own],
    };
    // Wait for all brokers. A broker that is restarting would get none of the new lanes, and its rack could get none of
    // their replicas.
    (brokers.len() >= state.brokers().filter(has_replicas).count()).then_some(brokers)
}

fn have_room(
    state: &State,
    usage: &Usage,
    pool: Option<PoolName>,
    brokers: &[&BrokerRecord],
    lanes: &[Arc<[LaneReplica]>],
    bytes_per_replica: u64,
) -> bool {
    brokers.iter().all(|broker| {
        let new = lanes.iter().filter(|set| set.iter().any(|replica| replica.broker == broker.id));
        let needed = bytes_per_replica.saturating_mul(new.count() as u64);
        let disks = usage.disks(state, broker);
        let suitable = disks.0.iter().filter(|disk| !disks.is_misplaced(pool, disk));
        suitable.map(|disk| disk.free_bytes).fold(0, u64::saturating_add) >= needed
    })
}

/// Limits on the lanes that are added for partitions. Lanes are never removed, so they must fit permanently.
#[derive(Clone, Copy, Debug)]
pub struct LaneLimits {
    /// Mean number of lanes that a shard leads.
    pub led_per_shard: usize,
    /// Mean number of replicas on a shard.
    pub replicas_per_shard: usize,
    /// Free space that a broker needs for each new replica.
    pub bytes_per_replica: u64,
}

/// Returns the command that gives every shard one more lane to lead, if all lanes are full of partitions.
///
/// Partitions do not move by themselves. So enough lanes must exist when partitions are created, or those partitions do
/// not spread to cores and brokers that are added later.
pub fn for_many_partitions(
    state: &State,
    observed: Observed<'_>,
    limits: LaneLimits,
) -> Option<Command> {
    let is_full = |lane: &LaneRecord| state.partition_count_of(lane.id) >= FULL_LANE_PARTITIONS;
    if state.lanes().is_empty() || !state.lanes_for(None).all(is_full) {
        return None;
    }

    let leaders = settled_brokers(state, observed)?;

    let per_shard_max =
        limits.led_per_shard.min(limits.replicas_per_shard / replication_factor(state));
    let shards = shard_total(&leaders, None);
    let lanes_max = LANES_FOR_PARTITIONS_MAX.min(shards * per_shard_max);
    if state.lanes_for(None).count() + shards > lanes_max {
        return None;
    }

    // Add the lanes of all brokers in one command. Otherwise the next partitions would all go to the broker that got
    // its new lanes first.
    let first = LaneId(state.lanes().len() as u32 + 1);
    let mut grown = state.clone();
    let mut lanes: Vec<Arc<[LaneReplica]>> = Vec::new();
    for leader in &leaders {
        let others: Vec<&BrokerRecord> =
            leaders.iter().copied().filter(|other| other.id != leader.id).collect();
        let count = grown.lanes().len() as u32;
        let up_to = LaneId(count + u32::from(leader.layout().ordinary_shards()));
        let sets = new_replica_sets(&grown, observed.usage, None, leader, &others, up_to)?;
        lanes.extend(sets.iter().cloned());
        grown.apply(&Command::LanesAdd { first: LaneId(count + 1), lanes: sets });
    }

    have_room(state, observed.usage, None, &leaders, &lanes, limits.bytes_per_replica)
        .then_some(Command::LanesAdd { first, lanes })
}

/// Chooses replicas, leader first, for all missing lanes up to and including `up_to`. Returns `None` if there are too
/// few other brokers.
pub(crate) fn new_replica_sets(
    state: &State,
    usage: &Usage,
    pool: Option<PoolName>,
    leader: &BrokerRecord,
    others: &[&BrokerRecord],
    up_to: LaneId,
) -> Option<Vec<Arc<[LaneReplica]>>> {
    let count = replication_factor(state);
    let mut copies: BTreeMap<BrokerId, u64> = BTreeMap::new();
    for replica in state.lanes_for(pool).flat_map(|lane| lane.replicas.iter()) {
        *copies.entry(replica.broker).or_default() += 1;
    }

    let mut disks = BTreeMap::new();
    let first = state.lanes().len() as u32 + 1;
    (first..=up_to.0)
        .map(|lane| {
            let mut set = vec![leader];
            while set.len() < count {
                let numbered = others.iter().enumerate();
                let free = numbered
                    .filter(|(_, candidate)| set.iter().all(|member| member.id != candidate.id));
                let (_, next) = free.min_by_key(|(at, candidate)| {
                    let is_beside = |member: &&&BrokerRecord| {
                        !candidate.rack.is_empty() && member.rack == candidate.rack
                    };
                    let in_rack = set.iter().filter(is_beside).count();
                    // Break ties in an order that rotates from lane to lane.
                    let turn = (at + lane as usize) % others.len();
                    let with_it = copies.get(&candidate.id).copied().unwrap_or_default() + 1;
                    let shards = candidate.layout().shard_count(pool);
                    // Replicas per core, as a fixed-point number.
                    (in_rack, shards == 0, (with_it << 40) / u64::from(shards.max(1)), turn)
                })?;
                set.push(*next);
            }

            // The next lane must see these replicas, or all new lanes would choose the same brokers.
            for member in &set {
                *copies.entry(member.id).or_default() += 1;
            }
            let replica = |member: &&BrokerRecord| {
                let disks = disks.entry(member.id).or_insert_with(|| usage.disks(state, member));
                let disk = disks.best_for(pool, 0)?.number;
                disks.place(LaneId(lane), 0, disk);
                Some(LaneReplica { broker: member.id, directory: DirectoryId(disk) })
            };
            set.iter().map(replica).collect()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot::boot_command;

    /// Brokers with these racks (`-` for none). The first `first` brokers founded the cluster, with one lane each.
    fn state(racks: &str, first: usize) -> State {
        let mut state = State::default();
        for (id, rack) in (1..).zip(racks.chars()) {
            let rack = if rack == '-' { "".into() } else { rack.to_string().into() };
            let record = BrokerRecord { rack, ..BrokerRecord::for_test(BrokerId(id), 1) };
            state.apply(&Command::BrokerRegister { record });
        }
        let brokers: Vec<&BrokerRecord> = state.brokers().take(first).collect();
        let command = boot_command(&brokers, 1, 3);
        state.apply(&command);
        state
    }

    fn grown(state: &State, leader: u32, up_to: u32) -> Option<String> {
        let record = state.broker(BrokerId(leader)).expect("known");
        let others: Vec<&BrokerRecord> =
            state.brokers().filter(|other| other.id != record.id).collect();
        let sets =
            new_replica_sets(state, &Usage::default(), None, record, &others, LaneId(up_to))?;
        let text = |set: &Arc<[LaneReplica]>| {
            set.iter().map(|replica| replica.broker.to_string()).collect()
        };
        Some(sets.iter().map(text).collect::<Vec<String>>().join(" "))
    }

    #[test]
    fn new_replicas_go_to_other_racks_and_the_least_used_brokers() {
        let state = state("-----", 3);
        assert_eq!(state.lanes().len(), 3);
        assert_eq!(grown(&state, 4, 5).as_deref(), Some("451 452"));
        let racks = self::state("aabbc", 3);
        assert_eq!(grown(&racks, 4, 4).as_deref(), Some("451"), "4 is in the rack of 3");
    }

    #[test]
    fn broker_with_more_shards_gets_lanes_until_each_shard_leads_one() {
        let mut state = State::default();
        let broker = |shards| BrokerRecord::for_test(BrokerId(1), shards);
        state.apply(&boot_command(&[&broker(1)], 2, 3));
        assert_eq!(for_idle_shards(&state, &broker(2)), None);
        let add = Operation::AddLanes { broker: BrokerId(1), up_to: LaneId(4) };
        assert_eq!(for_idle_shards(&state, &broker(4)), Some(add));
        let joined = BrokerRecord::for_test(BrokerId(2), 8);
        assert_eq!(for_idle_shards(&state, &joined), None);
    }

    #[test]
    fn shard_whose_lanes_were_all_given_to_a_pool_gets_a_new_one() {
        let mut state = State::default();
        let broker = BrokerRecord::for_test(BrokerId(1), 2);
        state.apply(&boot_command(&[&broker], 2, 1));
        for lane in [2, 4].map(LaneId) {
            assert_eq!(for_idle_shards(&state, &broker), None);
            state.apply(&Command::LaneGive { lane, pool: "fast".parse().ok() });
        }
        assert_eq!(
            for_idle_shards(&state, &broker),
            Some(Operation::AddLanes { broker: broker.id, up_to: LaneId(6) })
        );
    }

    #[test]
    fn lanes_are_not_added_with_too_few_brokers() {
        let state = state("---", 3);
        let record = state.broker(BrokerId(1)).expect("known");
        let other = state.broker(BrokerId(2)).expect("known");
        assert_eq!(
            new_replica_sets(&state, &Usage::default(), None, record, &[other], LaneId(4)),
            None
        );
        assert_eq!(grown(&state, 1, 3).as_deref(), Some(""), "they are there");
    }
}
