//! The lanes that are added to a cluster: for new cores, and for many partitions.
//!
//! As for the initial lanes ([`super::boot`]), the leader is given and the other replicas rotate from lane to lane.
//! They go to racks without a replica first, then to brokers with the fewest replicas per core.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::Operation;

use super::broker::BrokerRecord;
use super::command::Command;
use super::lane::{LaneRecord, LaneReplica};
use super::operation::Observed;
use super::state::State;
use super::usage::Usage;

/// Lanes are added when each one has so many partitions.
const FULL_LANE_PARTITIONS: u32 = 256;
/// Lanes are added for partitions only up to this number. Each one costs flushes.
const LANES_FOR_PARTITIONS_MAX: usize = 48;

/// Replicas of a new lane: the wanted number, but no more than the largest replica set has now.
pub(crate) fn replication_factor(state: &State) -> usize {
    let most = usize::from(state.new_topic_replicas());
    let wanted = state.settings().replicas.map_or(most, usize::from);
    // Rounds down to an odd number, because a lane with one copy has two replicas while it moves to another broker.
    crate::replicas_possible(wanted, most)
}

/// The operation that gives each shard of the broker a lane to lead, if the broker has got more shards.
///
/// Nothing is added once there are as many lanes as shards, however the leaders are spread. A broker without replicas is
/// new or about to be removed, and is left to the operator.
pub fn for_idle_shards(state: &State, broker: &BrokerRecord) -> Option<Operation> {
    let has_replicas = |id| state.lanes().iter().any(|lane| lane.replica(id).is_some());
    let mut idle: Vec<bool> = vec![true; usize::from(broker.shards)];
    let shard_of = |lane: LaneId| usize::from(lane.shard(broker.shards).0);
    for lane in state.lanes().iter().filter(|lane| lane.preferred_leader() == broker.id) {
        idle[shard_of(lane.id)] = false;
    }
    if !idle.contains(&true) || !has_replicas(broker.id) {
        return None;
    }
    let others = state.brokers().filter(|other| other.id != broker.id && has_replicas(other.id));
    let shards: usize = others.chain([broker]).map(|record| usize::from(record.shards)).sum();
    let mut up_to = LaneId(state.lanes().len() as u32);
    if up_to.0 as usize >= shards {
        return None;
    }
    while idle.contains(&true) {
        up_to = LaneId(up_to.0 + 1);
        idle[shard_of(up_to)] = false;
    }
    Some(Operation::AddLanes { broker: broker.id, up_to })
}

/// Bounds of the lanes that are added for partitions. They are never removed, so they must fit for good.
#[derive(Clone, Copy, Debug)]
pub struct LaneLimits {
    /// Mean number of lanes that a shard leads.
    pub led_per_shard: usize,
    /// Mean number of replicas on a shard.
    pub replicas_per_shard: usize,
    /// Free space that a broker needs for each new replica.
    pub bytes_per_replica: u64,
}

/// The command that gives every shard one more lane to lead, if all lanes are full of partitions.
///
/// A partition never leaves its lane. So only lanes that exist while partitions are created can carry them to the cores
/// and brokers that come later.
pub fn for_many_partitions(
    state: &State,
    observed: Observed<'_>,
    limits: LaneLimits,
) -> Option<Command> {
    let is_full = |lane: &LaneRecord| state.partition_count_of(lane.id) >= FULL_LANE_PARTITIONS;
    if state.lanes().is_empty() || !state.lanes().iter().all(is_full) {
        return None;
    }

    // A broker without replicas is new or about to be removed.
    let has_replicas =
        |broker: &&BrokerRecord| state.lanes().iter().any(|lane| lane.replica(broker.id).is_some());
    let leaders: Vec<&BrokerRecord> = match observed.cluster {
        Some(_) => observed.candidates(state).filter(has_replicas).collect(),
        None => vec![observed.own],
    };
    // A broker that is restarting would miss its lanes, and its rack their replicas.
    if leaders.len() < state.brokers().filter(has_replicas).count() {
        return None;
    }

    let per_shard_max =
        limits.led_per_shard.min(limits.replicas_per_shard / replication_factor(state));
    let shards: usize = leaders.iter().map(|broker| usize::from(broker.shards)).sum();
    let lanes_max = LANES_FOR_PARTITIONS_MAX.min(shards * per_shard_max);
    if state.lanes().len() + shards > lanes_max {
        return None;
    }

    // All brokers get their lanes in one command. Otherwise the next partitions would all go to the first of them.
    let first = LaneId(state.lanes().len() as u32 + 1);
    let mut grown = state.clone();
    let mut lanes: Vec<Arc<[LaneReplica]>> = Vec::new();
    for leader in &leaders {
        let others: Vec<&BrokerRecord> =
            leaders.iter().copied().filter(|other| other.id != leader.id).collect();
        let count = grown.lanes().len() as u32;
        let up_to = LaneId(count + u32::from(leader.shards));
        let sets = new_replica_sets(&grown, observed.usage, leader, &others, up_to)?;
        lanes.extend(sets.iter().cloned());
        grown.apply(&Command::LanesAdd { first: LaneId(count + 1), lanes: sets });
    }

    let has_room = |broker: &&BrokerRecord| {
        let new = lanes.iter().filter(|set| set.iter().any(|replica| replica.broker == broker.id));
        let needed = limits.bytes_per_replica.saturating_mul(new.count() as u64);
        let disks = observed.usage.disks(state, broker);
        disks.0.iter().map(|disk| disk.free_bytes).fold(0, u64::saturating_add) >= needed
    };
    leaders.iter().all(has_room).then_some(Command::LanesAdd { first, lanes })
}

/// Chooses replicas for all missing lanes through `up_to`, the leader first. `None` if there are too few other
/// brokers.
pub(crate) fn new_replica_sets(
    state: &State,
    usage: &Usage,
    leader: &BrokerRecord,
    others: &[&BrokerRecord],
    up_to: LaneId,
) -> Option<Vec<Arc<[LaneReplica]>>> {
    let count = replication_factor(state);
    let mut copies: BTreeMap<BrokerId, u64> = BTreeMap::new();
    for replica in state.lanes().iter().flat_map(|lane| lane.replicas.iter()) {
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
                    // Ties rotate from lane to lane.
                    let turn = (at + lane as usize) % others.len();
                    let with_it = copies.get(&candidate.id).copied().unwrap_or_default() + 1;
                    // Replicas per core, as a fixed-point number.
                    (in_rack, (with_it << 40) / u64::from(candidate.shards.max(1)), turn)
                })?;
                set.push(*next);
            }

            // The next lane must see these replicas, or all new lanes would choose the same brokers.
            for member in &set {
                *copies.entry(member.id).or_default() += 1;
            }
            let replica = |member: &&BrokerRecord| {
                let disks = disks.entry(member.id).or_insert_with(|| usage.disks(state, member));
                let disk = disks.best_for(0)?.number;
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

    /// Brokers with these racks (`-`: none). The first `first` brokers began the cluster, with one lane each.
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
        let sets = new_replica_sets(state, &Usage::default(), record, &others, LaneId(up_to))?;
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
    fn lanes_are_not_added_with_too_few_brokers() {
        let state = state("---", 3);
        let record = state.broker(BrokerId(1)).expect("known");
        let other = state.broker(BrokerId(2)).expect("known");
        assert_eq!(new_replica_sets(&state, &Usage::default(), record, &[other], LaneId(4)), None);
        assert_eq!(grown(&state, 1, 3).as_deref(), Some(""), "they are there");
    }
}
