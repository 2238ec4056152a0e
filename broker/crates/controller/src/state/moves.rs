//! Applies the commands that move partitions between lanes. `crate::moves` describes their phases.
//!
//! A log's deletion of a partition is final, so a lane deletes its copy only if the metadata lists it as a former lane,
//! and no partition ever returns to such a lane. A target is listed in [`Topic::other_lanes`] from the start of its move.
//! The end of a move therefore needs no space in the metadata, and cannot be rejected.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_base::codec::{DecodeError, Reader};
use corelog_base::limits::CONFIG_BYTES_MAX;
use corelog_protocol::ids::{Epoch, LaneId, PartitionId, TopicId};
use corelog_protocol::message::{MOVES_MAX, MOVING_PARTITIONS_MAX};

use super::shares::Item;
use super::{Outcome, State};
use crate::lane::LaneRecord;
use crate::moves::{Move, MoveStep, Moves, Phase, Route};
use crate::topic::{OTHER_LANE_BYTES, Topic};

/// A switch raises a partition's Kafka epoch by at least this much. A broker that has not applied the switch yet may
/// report a few more elections of the source lane, and clients ignore a leader whose epoch is lower than one they have seen.
const EPOCH_MARGIN: u64 = 16;

impl State {
    #[inline]
    pub fn moves(&self) -> &Moves {
        &self.moves
    }

    /// True if the partition has left this lane, or its move to this lane was canceled. The lane may then remove the
    /// partition's data, and the state of its queues.
    pub fn is_former_lane(&self, partition: PartitionId, lane: LaneId) -> bool {
        let partition = partition.without_queue_state();
        self.stored_topic_of(partition).is_some_and(|topic| topic.has_other_lane(partition, lane))
            && self.moves.started_for(partition).is_none_or(|it| it.route.target != lane)
    }

    /// Whether a move has started or switched lanes since an earlier state.
    pub fn has_moved_since(&self, earlier: &Self) -> bool {
        self.stored_topics().filter(|topic| !topic.other_lanes.is_empty()).any(|topic| {
            earlier.stored_topic(topic.id).is_none_or(|old| old.other_lanes != topic.other_lanes)
        })
    }

    /// The live topics that have partitions in a move.
    pub(crate) fn topics_of(&self, route: &Route) -> BTreeSet<TopicId> {
        route.partitions.iter().filter_map(|id| Some(self.topic_of(*id)?.id)).collect()
    }

    pub(super) fn plan_moves(&mut self, routes: &[Route]) -> Outcome {
        let mut moves = self.moves.clone();
        for (index, route) in routes.iter().enumerate().take(MOVES_MAX + 1) {
            moves.set(Move::new(self.version, index, route.clone()));
        }
        // A stored command must have the outcome that it had under its cluster version.
        if self.settings.version < 5 || !self.are_moves_consistent(&moves) {
            return Outcome::Invalid;
        }
        self.moves = moves;
        Outcome::Applied
    }

    pub(super) fn step_move(&mut self, id: u64, step: MoveStep) -> Outcome {
        let Some(current) = self.moves.get(id).cloned() else { return Outcome::Invalid };
        match (step, current.phase) {
            (MoveStep::Start, Phase::Planned) => return self.start_move(current),
            (MoveStep::Seal { attempt, timeout_ms }, Phase::Copying)
                if current.attempt.checked_add(1) == Some(attempt) =>
            {
                self.moves.set(Move { phase: Phase::Sealed { timeout_ms }, attempt, ..current })
            }
            (MoveStep::Unseal { attempt }, _) if current.is_sealed_in(attempt) => {
                self.moves.set(Move { phase: Phase::Copying, ..current })
            }
            (MoveStep::Switch { attempt, source_epoch }, _) if current.is_sealed_in(attempt) => {
                self.moves.remove(id);
                self.switch_lanes(&current.route, source_epoch);
            }
            (MoveStep::Cancel, _) => self.cancel_move(&current),
            _ => return Outcome::Invalid,
        }
        Outcome::Applied
    }

    fn start_move(&mut self, planned: Move) -> Outcome {
        // Each partition may be the first one of its topic to move, which also adds the list's length.
        let bytes_max = planned.route.partitions.len() * (OTHER_LANE_BYTES + size_of::<u32>());
        if self.config_bytes + bytes_max > CONFIG_BYTES_MAX {
            return Outcome::LimitReached;
        }

        let target = planned.route.target;
        self.change_partitions(&planned.route, |topic, id| topic.other_lanes.push((id, target)));
        self.moves.set(Move { phase: Phase::Copying, ..planned });
        Outcome::Applied
    }

    fn cancel_move(&mut self, canceled: &Move) {
        self.moves.remove(canceled.id);
        // Shards look only at topics that were replaced, and the target lane has to drop its copy now.
        self.change_partitions(&canceled.route, |_, _| {});
    }

    /// Cancels the moves that involve a topic, because the topic is being deleted.
    pub(super) fn cancel_moves_of(&mut self, topic: &Topic) {
        for unfinished in self.moves.clone().iter() {
            if unfinished.route.partitions.iter().any(|id| topic.index_of(*id).is_some()) {
                self.cancel_move(unfinished);
            }
        }
    }

    /// Assigns partitions to the target lane, and makes their source a former lane. Besides a move, only a recovery may
    /// call this.
    pub fn switch_lanes(&mut self, route: &Route, source_epoch: Epoch) {
        let &Route { source, target, .. } = route;
        let lane_epoch = self.lane(source).map(|lane| lane.epoch).unwrap_or_default();
        let rise = source_epoch.max(lane_epoch).0.saturating_add(EPOCH_MARGIN);

        let mut count = 0;
        self.change_partitions(route, |topic, partition| {
            let Some(index) = topic.index_of(partition) else { return };
            let assignment = &mut topic.assignments[index as usize];
            assignment.lane = target;
            assignment.epoch_base =
                assignment.epoch_base.saturating_add(rise.try_into().unwrap_or(u32::MAX));
            topic.other_lanes.retain(|other| *other != (partition, target));
            topic.other_lanes.push((partition, source));
            count += 1;
        });
        self.partition_counts[source.0 as usize - 1] -= count;
        self.partition_counts[target.0 as usize - 1] += count;

        let pool = self.lane(target).and_then(LaneRecord::pool);
        for id in self.topics_of(route) {
            let Some(topic) = self.topics.get(&id) else { continue };
            let is_there = |lane| self.lane(lane).and_then(LaneRecord::pool) == pool;
            if topic.assignments.iter().all(|assignment| is_there(assignment.lane)) {
                // The config decides only where new partitions go, so it stays as it is if the metadata is full.
                let mut topic = Topic::clone(topic);
                topic.configs.set_pool(pool);
                if self.config_bytes + topic.configs.stored_bytes() <= CONFIG_BYTES_MAX {
                    self.replace_topic(topic);
                }
            }
        }
    }

    /// Replaces each live topic of a move, after calling `change` for each of its moving partitions.
    fn change_partitions(
        &mut self,
        route: &Route,
        mut change: impl FnMut(&mut Topic, PartitionId),
    ) {
        for id in self.topics_of(route) {
            let Some(old) = self.topics.get(&id).cloned() else { continue };
            let mut topic = Topic::clone(&old);
            for &partition in route.partitions.iter().filter(|id| old.index_of(**id).is_some()) {
                change(&mut topic, partition);
            }
            topic.other_lanes.sort();
            self.replace_topic(topic);
        }
    }

    fn replace_topic(&mut self, topic: Topic) {
        let id = topic.id;
        self.config_bytes += topic.config_bytes();
        self.config_bytes -= self.topics.get(&id).map_or(0, |old| old.config_bytes());
        self.topics.insert_mut(id, Arc::new(topic));
        self.recount(Item::Topic(id));
    }

    /// Reads the moves from a snapshot, whose topics must have been read first.
    pub(super) fn read_moves(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let list: Vec<Move> =
            reader.get_if(|list: &Vec<_>| (1..=MOVES_MAX).contains(&list.len()))?;
        list.iter().for_each(|unfinished| self.moves.set(unfinished.clone()));
        let is_valid = self.moves.iter().eq(&list) && self.are_moves_consistent(&self.moves);
        is_valid.then_some(()).ok_or(DecodeError)
    }

    /// Whether these moves are within the limits, and each partition is in its source lane and in at most one move.
    fn are_moves_consistent(&self, moves: &Moves) -> bool {
        let mut seen = BTreeSet::new();
        let mut is_consistent = |unfinished: &Move| {
            let Route { source, target, partitions } = &unfinished.route;
            let is_started = unfinished.phase != Phase::Planned;
            let may_move = |partition: PartitionId, topic: &Topic| {
                topic.assignment(partition).is_some_and(|assigned| assigned.lane == *source)
                    && topic.has_other_lane(partition, *target) == is_started
            };
            self.lane(*target).is_some()
                && partitions.iter().all(|&id| {
                    seen.insert(id) && self.topic_of(id).is_some_and(|topic| may_move(id, topic))
                })
        };
        moves.iter().len() <= MOVES_MAX
            && moves.iter().all(&mut is_consistent)
            && seen.len() <= MOVING_PARTITIONS_MAX
    }
}
