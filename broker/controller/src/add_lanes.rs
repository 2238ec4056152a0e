//! Replicas of the lanes that are added to a cluster that has grown.
//!
//! As for the initial lanes ([`super::boot`]), the leader is given and the other replicas rotate from lane to lane.
//! They go to racks without a replica first, then to brokers with the fewest replicas per core.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_protocol::ids::{BrokerId, LaneId};

use super::boot::directory_for;
use super::broker::BrokerRecord;
use super::lane::LaneReplica;
use super::state::State;

/// Replication factor of the cluster: the highest replica count of any lane.
pub fn replication_factor(state: &State) -> usize {
    state.lanes().iter().map(|lane| lane.replicas.len()).max().unwrap_or(1)
}

/// Chooses replicas for all missing lanes through `up_to`, the leader first. `None` if there are too few other
/// brokers.
pub fn new_replica_sets(
    state: &State,
    leader: &BrokerRecord,
    others: &[&BrokerRecord],
    up_to: LaneId,
) -> Option<Vec<Arc<[LaneReplica]>>> {
    let count = replication_factor(state);
    let mut copies: BTreeMap<BrokerId, u64> = BTreeMap::new();
    for replica in state.lanes().iter().flat_map(|lane| lane.replicas.iter()) {
        *copies.entry(replica.broker).or_default() += 1;
    }
    let first = state.lanes().len() as u32 + 1;
    (first..=up_to.0)
        .map(|lane| {
            let mut set = vec![leader];
            while set.len() < count {
                let numbered = others.iter().enumerate();
                let free = numbered.filter(|(_, it)| set.iter().all(|member| member.id != it.id));
                let (_, next) = free.min_by_key(|(at, it)| {
                    let shares_rack = !it.rack.is_empty() && set.iter().any(|m| m.rack == it.rack);
                    // Ties rotate from lane to lane.
                    let turn = (at + lane as usize) % others.len();
                    let with_it = copies.get(&it.id).copied().unwrap_or_default() + 1;
                    (shares_rack, (with_it << 40) / u64::from(it.shards.max(1)), turn)
                })?;
                set.push(*next);
            }
            for member in &set {
                *copies.entry(member.id).or_default() += 1;
            }
            // `boot.rs` chooses directories by lane numbers from 0.
            let replica = |member: &&BrokerRecord| LaneReplica {
                broker: member.id,
                directory: directory_for(member, lane - 1),
            };
            Some(set.iter().map(replica).collect())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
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
        let others: Vec<&BrokerRecord> = state.brokers().filter(|it| it.id != record.id).collect();
        let sets = new_replica_sets(state, record, &others, LaneId(up_to))?;
        let text = |set: &Arc<[LaneReplica]>| set.iter().map(|it| it.broker.to_string()).collect();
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
    fn lanes_are_not_added_with_too_few_brokers() {
        let state = state("---", 3);
        let record = state.broker(BrokerId(1)).expect("known");
        let other = state.broker(BrokerId(2)).expect("known");
        assert_eq!(new_replica_sets(&state, record, &[other], LaneId(4)), None);
        assert_eq!(grown(&state, 1, 3).as_deref(), Some(""), "they are there");
    }
}
