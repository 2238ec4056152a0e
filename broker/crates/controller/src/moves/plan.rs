//! Chooses the target lanes for an operator's request.
//!
//! Partitions that share a lane and a partition number get the same target and move together. Topics that were colocated
//! for atomic writes therefore stay colocated, if they are named in one request.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::codec::{fields, variants};
use corelog_protocol::ids::{LaneId, PartitionId, TopicId};
use corelog_protocol::message::{
    CleanupPolicy, MOVE_PARTITIONS_MAX, MOVES_MAX, MOVING_PARTITIONS_MAX,
};
use corelog_protocol::pool::PoolName;

use super::Route;
use crate::lane::LaneRecord;
use crate::state::State;
use crate::topic::{Topic, is_internal_name};

/// The partitions that an operator wants to move, and where to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selection {
    pub topics: Vec<TopicId>,
    /// Partition numbers within each topic. An empty list means all partitions.
    pub numbers: Vec<u32>,
    pub destination: Destination,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Destination {
    Pool(PoolName),
    /// Any lane outside the pools.
    Ordinary,
    Lane(LaneId),
}

/// Why partitions cannot be moved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveError {
    UnknownLane,
    TooMany,
    UnknownTopic,
    UnknownPartition(TopicId),
    Internal(TopicId),
    AlreadyMoving(TopicId),
    /// The target may keep records that the source has removed since their copy. They would count toward the topic's size
    /// limit, and push out live records.
    SizeLimited(TopicId),
    /// A partition has been in the destination lane before.
    FormerLane(TopicId),
    /// The destination lane has fewer replicas than a partition's current lane.
    FewerReplicas(TopicId),
}

/// The partitions with the same source lane and number, each with its topic.
type Groups<'a> = BTreeMap<(LaneId, u32), Vec<(&'a Topic, PartitionId)>>;

impl Selection {
    /// The pool in which the controller may have to add a lane. `None` means an ordinary lane.
    pub fn pool(&self) -> Option<PoolName> {
        match self.destination {
            Destination::Pool(pool) => Some(pool),
            Destination::Ordinary | Destination::Lane(_) => None,
        }
    }

    /// Returns the moves that bring the partitions to their destination. If no lane there can take some partition, its
    /// target is the lane after the last one, which has to be added first.
    ///
    /// # Errors
    /// The reason why some partition cannot be moved.
    pub fn plan(&self, state: &State) -> Result<Vec<Route>, MoveError> {
        let new_lane = LaneId(state.lanes().len() as u32 + 1);

        // As for a new topic, spread the selected partitions first, and break ties by the lanes' total partition counts.
        let mut arrivals: BTreeMap<LaneId, usize> = BTreeMap::new();
        let mut open_routes: BTreeMap<(LaneId, LaneId), Vec<PartitionId>> = BTreeMap::new();
        let mut routes = Vec::new();
        for ((source, _), members) in self.groups(state)? {
            let check =
                |lane: &LaneRecord| check_target(state, source, lane, &members).map(|()| lane.id);
            let load =
                |lane: &LaneId| (arrivals.get(lane).copied(), state.partition_count_of(*lane));
            let candidates = state.lanes_for(self.pool()).filter_map(|lane| check(lane).ok());
            let target = match self.destination {
                Destination::Lane(id) if addable_lanes(state).any(|lane| lane == id) => id,
                Destination::Lane(id) => check(state.lane(id).ok_or(MoveError::UnknownLane)?)?,
                Destination::Pool(_) | Destination::Ordinary => {
                    candidates.min_by_key(load).unwrap_or(new_lane)
                }
            };
            *arrivals.entry(target).or_default() += members.len();

            for members in members.chunks(MOVE_PARTITIONS_MAX) {
                let open = open_routes.entry((source, target)).or_default();
                if open.len() + members.len() > MOVE_PARTITIONS_MAX {
                    routes.push(Route { source, target, partitions: std::mem::take(open) });
                }
                open.extend(members.iter().map(|(_, partition)| *partition));
            }
        }

        let rest = open_routes.into_iter();
        routes.extend(rest.map(|((source, target), partitions)| Route {
            source,
            target,
            partitions,
        }));
        routes.iter_mut().for_each(|route| route.partitions.sort_unstable());
        if state.moves().iter().len() + routes.len() > MOVES_MAX {
            return Err(MoveError::TooMany);
        }
        Ok(routes)
    }

    /// Finds the selected partitions that are not at their destination yet.
    fn groups<'a>(&self, state: &'a State) -> Result<Groups<'a>, MoveError> {
        let moving: BTreeSet<PartitionId> = state.moves().partitions().collect();
        let numbers: BTreeSet<u32> = self.numbers.iter().copied().collect();
        let has_arrived = |lane: LaneId| match self.destination {
            Destination::Lane(wanted) => lane == wanted,
            _ => state.lane(lane).and_then(LaneRecord::pool) == self.pool(),
        };

        let (mut groups, mut count) = (Groups::new(), moving.len());
        for id in BTreeSet::from_iter(self.topics.iter().copied()) {
            let topic = state.topic_with_id(id).ok_or(MoveError::UnknownTopic)?;
            if is_internal_name(&topic.name) {
                return Err(MoveError::Internal(id));
            }
            if topic.settings.cleanup.policy != CleanupPolicy::Delete
                && topic.settings.retention_bytes.is_some()
            {
                return Err(MoveError::SizeLimited(id));
            }
            if numbers.last().is_some_and(|last| *last >= topic.settings.partitions) {
                return Err(MoveError::UnknownPartition(id));
            }

            let all = (0..).zip(topic.partitions());
            let selected = all.filter(|(number, _)| numbers.is_empty() || numbers.contains(number));
            for (number, (partition, assignment)) in selected {
                if moving.contains(&partition) {
                    return Err(MoveError::AlreadyMoving(id));
                }
                if !has_arrived(assignment.lane) {
                    groups.entry((assignment.lane, number)).or_default().push((topic, partition));
                    count += 1;
                }
            }
            if count > MOVING_PARTITIONS_MAX {
                return Err(MoveError::TooMany);
            }
        }
        Ok(groups)
    }
}

/// The lanes that an operator can add by naming them as a destination. Consecutive lanes are on different shards, so one
/// of the two is on another core than any given lane. A mistyped number must not add many lanes, because they stay forever.
pub fn addable_lanes(state: &State) -> impl Iterator<Item = LaneId> + use<> {
    (state.lanes().len() as u32 + 1..).take(2).map(LaneId)
}

fn check_target(
    state: &State,
    source: LaneId,
    target: &LaneRecord,
    members: &[(&Topic, PartitionId)],
) -> Result<(), MoveError> {
    let replicas_min = state.lane(source).map_or(0, |source| source.replicas.len());
    members.iter().try_for_each(|(topic, partition)| {
        if topic.has_other_lane(*partition, target.id) {
            Err(MoveError::FormerLane(topic.id))
        } else if target.replicas.len() < replicas_min {
            Err(MoveError::FewerReplicas(topic.id))
        } else {
            Ok(())
        }
    })
}

fields!(Selection { topics, numbers, destination });
variants!(Destination {
    0 => Pool(pool),
    1 => Ordinary,
    2 => Lane(lane),
});
