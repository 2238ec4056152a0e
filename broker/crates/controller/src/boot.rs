//! The initial lanes of a cluster, with replicas and preferred leaders.
//!
//! ```text
//! brokers 1, 2, 3 with 2 shards each, 2 lanes led per shard: replicas of each lane, the preferred leader first
//! lane   1   2   3   4 │  5   6   7   8 │  9  10  11  12
//!       123 132 123 132│ 231 213 231 213│ 312 321 312 321
//! shard  0   1   0   1 │  0   1   0   1 │  0   1   0   1     on each broker
//! ```
//! Each broker leads one block of consecutive lanes. Its shards each lead the same number of lanes, except that on a
//! large host some lead none at first. A lane's followers are placed on the brokers that so far follow the fewest of
//! this leader's lanes. When a broker fails, its lanes therefore fail over to as many brokers as possible.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::limits::LANES_PER_SHARD_DEFAULT;
use corelog_protocol::pool::FIRST_LANES_MAX;

use super::broker::BrokerRecord;
use super::command::Command;
use super::lane::LaneReplica;
use super::settings::replicas_possible;

/// Builds the command for these brokers, which are sorted by id. Each broker leads `lanes_per_shard` lanes per shard.
/// The replication factor is `replicas`, capped at the number of brokers and then rounded down to an odd number.
pub fn boot_command(brokers: &[&BrokerRecord], lanes_per_shard: u16, replicas: usize) -> Command {
    let count = replicas_possible(replicas, brokers.len());
    let mut lanes: Vec<Arc<[LaneReplica]>> = Vec::new();
    for (at, leader) in brokers.iter().enumerate() {
        let others = brokers[at + 1..].iter().chain(&brokers[..at]);
        let mut followers: Vec<Follower<'_>> =
            others.map(|broker| Follower { broker, replicas: 0, seconds: 0 }).collect();
        for _ in 0..first_lane_count(leader.shards, lanes_per_shard) {
            let lane = lanes.len() as u32;
            let replica = |broker: &BrokerRecord| LaneReplica {
                broker: broker.id,
                directory: directory_for(broker, lane),
            };
            lanes.push(choose(leader, &mut followers, count).into_iter().map(replica).collect());
        }
    }
    Command::Boot { lanes }
}

/// Number of lanes that a broker leads initially. If `lanes_per_shard` is 0, a large host starts with as few lanes as a
/// small one.
fn first_lane_count(shards: u16, lanes_per_shard: u16) -> u32 {
    if lanes_per_shard > 0 {
        return u32::from(lanes_per_shard) * u32::from(shards);
    }
    let used_shards = shards.min(FIRST_LANES_MAX);
    u32::from(used_shards * LANES_PER_SHARD_DEFAULT.min(FIRST_LANES_MAX / used_shards))
}

/// A broker, together with the number of replicas that it holds so far in one leader's lanes.
struct Follower<'a> {
    broker: &'a BrokerRecord,
    replicas: u32,
    /// Number of those lanes in which this broker is the second replica. The second replica becomes the next leader if
    /// all logs are equal.
    seconds: u32,
}

/// Chooses the replicas of a lane, starting with the leader. Each follower comes from a rack that has the fewest
/// replicas of this lane. Within those racks, this picks the broker that follows the fewest of this leader's lanes,
/// relative to its number of cores.
fn choose<'a>(
    leader: &'a BrokerRecord,
    followers: &mut [Follower<'a>],
    count: usize,
) -> Vec<&'a BrokerRecord> {
    let mut set = vec![leader];
    while set.len() < count {
        let is_second = set.len() == 1;
        let free = followers
            .iter_mut()
            .filter(|follower| set.iter().all(|member| member.id != follower.broker.id));
        let next = free.min_by_key(|Follower { broker, replicas, seconds }| {
            let in_rack =
                set.iter().filter(|member| !member.rack.is_empty() && member.rack == broker.rack);
            let per_core = (u64::from(*replicas) << 16) / u64::from(broker.shards);
            (in_rack.count(), per_core, if is_second { *seconds } else { 0 })
        });
        let Some(next) = next else { break };
        next.replicas += 1;
        next.seconds += u32::from(is_second);
        set.push(next.broker);
    }
    set
}

/// The directory for an initial replica, given its zero-based lane number. The numbers of one shard's lanes are
/// `shards` apart, and this formula spreads those lanes over the directories.
fn directory_for(broker: &BrokerRecord, lane: u32) -> DirectoryId {
    let shards = u32::from(broker.shards);
    let turn = lane / shards + lane % shards;
    broker.directories[turn as usize % broker.directories.len()]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use corelog_protocol::ids::{BrokerId, LaneId};

    use super::*;

    fn broker(id: u32, shards: u16, directories: u16, rack: &str) -> BrokerRecord {
        let plain = BrokerRecord::for_test(BrokerId(id), shards);
        let directories = (0..directories).map(DirectoryId).collect();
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
            "123 132 123 132 231 213 231 213 312 321 312 321"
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
    fn no_two_of_sixty_brokers_share_more_than_one_lane_of_a_leader() {
        for racks in [1, 3, 60] {
            let rack = |id: u32| if racks == 1 { String::new() } else { (id % racks).to_string() };
            let brokers: Vec<_> = (1..=60).map(|id| broker(id, 4, 1, &rack(id))).collect();
            let (mut pairs, mut copies) = (BTreeMap::new(), BTreeMap::new());
            for set in lanes(&brokers, 2, 3) {
                let mut in_racks: Vec<_> =
                    set.iter().map(|replica| rack(replica.broker.0)).collect();
                in_racks.sort();
                in_racks.dedup();
                assert!(racks == 1 || in_racks.len() == 3, "{set:?}");
                for follower in &set[1..] {
                    *pairs.entry((set[0].broker, follower.broker)).or_insert(0) += 1;
                    *copies.entry(follower.broker).or_insert(0) += 1;
                }
            }
            assert!(pairs.values().all(|count| *count == 1), "{racks} racks");
            assert!(copies.values().all(|count| *count == 16), "{racks} racks: {copies:?}");
        }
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
                let shard = LaneId(id).shard(shards[broker as usize - 1]);
                *led.entry((broker, shard.0)).or_default() += 1;
            }
            assert_eq!(led.len(), shards.iter().map(|&count| usize::from(count)).sum::<usize>());
            assert!(led.values().all(|&count| count == 3), "{led:?}");
        }
    }
}
