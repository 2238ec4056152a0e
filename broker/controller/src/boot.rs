//! The initial lanes of a cluster, with replicas and preferred leaders.
//!
//! ```text
//! brokers 1, 2, 3 with 2 shards each, 2 lanes led per shard: replicas of each lane, the preferred leader first
//! lane   1   2   3   4 │  5   6   7   8 │  9  10  11  12
//!       123 123 132 132│ 231 231 213 213│ 312 312 321 321
//! shard  0   1   0   1 │  0   1   0   1 │  0   1   0   1     `lane_shard` on each broker
//! ```
//! Each broker leads one block of consecutive lanes. The length of a block is a multiple of the broker's shard count,
//! so all its shards lead the same number. The second replica changes from row to row: when a broker fails, its lanes
//! get leaders on all remaining brokers.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;

use super::broker::BrokerRecord;
use super::command::Command;
use super::lane::{LaneReplica, REPLICAS_MAX};

/// Builds the command for these brokers, which are sorted by id. Each broker leads `lanes_per_shard` lanes per shard.
/// Each lane gets `replicas` replicas, limited by the number of brokers, and rounded down to an odd number.
pub fn boot_command(brokers: &[&BrokerRecord], lanes_per_shard: u16, replicas: usize) -> Command {
    let count = replicas.clamp(1, REPLICAS_MAX).min(brokers.len().max(1));
    let count = count - usize::from(count.is_multiple_of(2));
    let mut lanes: Vec<Arc<[LaneReplica]>> = Vec::new();
    for (at, leader) in brokers.iter().enumerate() {
        let others: Vec<&BrokerRecord> =
            brokers[at + 1..].iter().chain(&brokers[..at]).copied().collect();
        for row in 0..usize::from(lanes_per_shard) {
            let set = choose(leader, &others, row, count);
            for _ in 0..leader.shards {
                let lane = lanes.len() as u32;
                let replica = |broker: &&BrokerRecord| LaneReplica {
                    broker: broker.id,
                    directory: directory_for(broker, lane),
                };
                lanes.push(set.iter().map(replica).collect());
            }
        }
    }
    Command::Boot { lanes }
}

/// Chooses the replicas of a lane: the leader, then brokers in racks that have no replica yet, then any broker. `row`
/// rotates the order in which they are tried.
fn choose<'a>(
    leader: &'a BrokerRecord,
    others: &[&'a BrokerRecord],
    row: usize,
    count: usize,
) -> Vec<&'a BrokerRecord> {
    let mut set = vec![leader];
    let mut left: Vec<&BrokerRecord> = others.to_vec();
    left.rotate_left(row % others.len().max(1));
    while set.len() < count && !left.is_empty() {
        let is_apart = |broker: &&BrokerRecord| set.iter().all(|member| member.rack != broker.rack);
        let next = left.iter().position(is_apart).unwrap_or(0);
        set.push(left.remove(next));
    }
    set
}

/// Directory of a new replica, by the number of its lane from 0. Lanes of one shard are `shards` apart; this formula
/// spreads them over the directories.
pub(super) fn directory_for(broker: &BrokerRecord, lane: u32) -> DirectoryId {
    let directory = (lane / u32::from(broker.shards) + lane) % u32::from(broker.directories);
    DirectoryId(directory as u16)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use corelog_protocol::ids::{BrokerId, LaneId};

    use super::*;
    use crate::view::lane_shard;

    fn broker(id: u32, shards: u16, directories: u16, rack: &str) -> BrokerRecord {
        let plain = BrokerRecord::for_test(BrokerId(id), shards);
        BrokerRecord { rack: rack.into(), directories, ..plain }
    }

    fn lanes(brokers: &[BrokerRecord], per_shard: u16, replicas: usize) -> Vec<Arc<[LaneReplica]>> {
        match boot_command(&brokers.iter().collect::<Vec<_>>(), per_shard, replicas) {
            Command::Boot { lanes } => lanes,
            other => panic!("{other:?}"),
        }
    }

    fn as_text(lanes: &[Arc<[LaneReplica]>]) -> String {
        let set = |set: &Arc<[LaneReplica]>| set.iter().map(|one| one.broker.to_string()).collect();
        lanes.iter().map(set).collect::<Vec<String>>().join(" ")
    }

    #[test]
    fn lanes_form_one_block_per_broker_and_second_replicas_rotate() {
        let brokers = [1, 2, 3].map(|id| broker(id, 2, 1, ""));
        assert_eq!(
            as_text(&lanes(&brokers, 2, 3)),
            "123 123 132 132 231 231 213 213 312 312 321 321"
        );
        assert_eq!(as_text(&lanes(&brokers[..2], 1, 3)), "1 1 2 2", "two replicas are no gain");
        assert_eq!(as_text(&lanes(&brokers, 1, 2)), "1 1 2 2 3 3");
    }

    #[test]
    fn single_broker_spreads_its_lanes_over_its_directories() {
        let lanes = lanes(&[broker(1, 2, 2, "")], 2, 3);
        let directories: Vec<u16> = lanes.iter().map(|set| set[0].directory.0).collect();
        assert_eq!(directories, [0, 1, 1, 0]);
        assert!(lanes.iter().all(|set| set.len() == 1));
    }

    #[test]
    fn replicas_prefer_distinct_racks_over_broker_order() {
        let racks = ["a", "a", "b", "b", "c"];
        let brokers: Vec<_> = (1..).zip(racks).map(|(id, rack)| broker(id, 1, 1, rack)).collect();
        assert_eq!(as_text(&lanes(&brokers, 1, 3)), "135 235 351 451 513");
    }

    #[test]
    fn every_shard_leads_the_same_number_of_lanes() {
        for shards in [[1, 1, 1], [3, 2, 5], [4, 1, 2]] {
            let brokers: Vec<_> =
                (1..).zip(shards).map(|(id, shards)| broker(id, shards, 2, "")).collect();
            let lanes = lanes(&brokers, 3, 3);
            let mut led: BTreeMap<(u32, u16), u32> = BTreeMap::new();
            for (set, id) in lanes.iter().zip(1..) {
                let broker = set[0].broker.0;
                let shard = lane_shard(LaneId(id), shards[broker as usize - 1]);
                *led.entry((broker, shard.0)).or_default() += 1;
            }
            assert_eq!(led.len(), shards.iter().map(|&count| usize::from(count)).sum::<usize>());
            assert!(led.values().all(|&count| count == 3), "{led:?}");
        }
    }
}
