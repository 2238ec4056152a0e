//! Places each new partition in the lane that has the fewest partitions of the same topic. Ties go to the lane with the
//! fewest partitions overall. A topic's partitions therefore spread over lanes and cores, even if some lanes are new
//! and empty.

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::pool::{LanePurpose, PoolName};

use crate::{LaneAssignment, LaneRecord, State};

/// Chooses lanes in this pool for a topic's new partitions. `existing` holds the lanes of the topic's current
/// partitions.
pub(crate) fn place_partitions(
    state: &State,
    pool: Option<PoolName>,
    existing: &[LaneAssignment],
    partitions: u32,
) -> Vec<LaneId> {
    let mut of_topic = vec![0; state.lanes().len()];
    for assignment in existing {
        of_topic[assignment.lane.0 as usize - 1] += 1;
    }
    let counts = |lane: LaneId| LanePartitions {
        lane,
        of_topic: of_topic[lane.0 as usize - 1],
        total: state.partition_count_of(lane),
    };

    let is_open = |lane: &&LaneRecord| {
        lane.class.purpose == LanePurpose::of_topic(pool) || is_planted(Bug::PlacementIgnoresPools)
    };
    let open = state.lanes().iter().filter(is_open).map(|lane| (lane.preferred_leader(), lane.id));
    let lanes: Vec<_> = round_robin(open).into_iter().map(counts).collect();
    choose_lanes(&lanes, partitions)
}

/// Partition counts of a lane.
#[derive(Clone, Copy, Debug)]
pub struct LanePartitions {
    pub lane: LaneId,
    /// Partitions of the topic that is being placed.
    pub of_topic: u32,
    /// Partitions of all topics.
    pub total: u32,
}

/// Chooses a lane for each of `partitions` new partitions of one topic. Ties go to the lane that comes first in the
/// list. Returns an empty list if there are no lanes.
pub fn choose_lanes(lanes: &[LanePartitions], partitions: u32) -> Vec<LaneId> {
    let by_count =
        |(at, held): (usize, &LanePartitions)| (held.of_topic, held.total, at, held.lane);
    let mut heap: std::collections::BinaryHeap<_> =
        lanes.iter().enumerate().map(by_count).map(std::cmp::Reverse).collect();
    let mut chosen = Vec::new();
    while chosen.len() < partitions as usize {
        let Some(std::cmp::Reverse((own, all, at, lane))) = heap.pop() else { break };
        chosen.push(lane);
        heap.push(std::cmp::Reverse((own.saturating_add(1), all, at, lane)));
    }
    chosen
}

/// Orders lanes round-robin by preferred leader: first one lane of each broker, then the second of each, and so on.
/// Lanes of the same broker keep their order.
pub fn round_robin(lanes: impl Iterator<Item = (BrokerId, LaneId)>) -> Vec<LaneId> {
    let mut dealt = std::collections::BTreeMap::new();
    let mut order = Vec::new();
    for (broker, lane) in lanes {
        let turn: &mut u32 = dealt.entry(broker).or_default();
        order.push((*turn, lane));
        *turn += 1;
    }
    order.sort();
    order.into_iter().map(|(_, lane)| lane).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_of_a_topic_spread_over_all_lanes_emptiest_first() {
        let held =
            |(lane, own, all)| LanePartitions { lane: LaneId(lane), of_topic: own, total: all };
        let place = |held: &[LanePartitions], partitions| -> Vec<u32> {
            super::choose_lanes(held, partitions).into_iter().map(|lane| lane.0).collect()
        };
        let new = [(1, 0, 2), (2, 0, 0), (3, 0, 1)].map(held);
        assert_eq!(place(&new, 6), [2, 3, 1, 2, 3, 1]);
        assert_eq!(place(&new, 1), [2]);
        assert!(place(&[], 3).is_empty());
        assert!(place(&new, 0).is_empty());
        // Lane 3 is new and empty, but it does not get all of the topic's additional partitions.
        let grown = [(1, 1, 900), (2, 1, 900), (3, 0, 0)].map(held);
        assert_eq!(place(&grown, 5), [3, 3, 1, 2, 3]);
    }

    #[test]
    fn lanes_alternate_between_brokers_with_different_lane_counts() {
        let lanes = [(7, 1), (7, 2), (7, 3), (9, 4), (8, 5), (8, 6)];
        let lanes = lanes.into_iter().map(|(broker, lane)| (BrokerId(broker), LaneId(lane)));
        let order: Vec<u32> = round_robin(lanes).into_iter().map(|lane| lane.0).collect();
        assert_eq!(order, [1, 4, 5, 2, 6, 3]);
        let alone = (1..=4).map(|lane| (BrokerId(1), LaneId(lane)));
        assert_eq!(round_robin(alone), (1..=4).map(LaneId).collect::<Vec<_>>());
    }
}
