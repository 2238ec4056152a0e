//! Tracks each lane's purpose, that is, which pool it serves. `crate::pools` decides when a lane's purpose changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::codec::{DecodeError, Reader};
use corelog_protocol::ids::LaneId;
use corelog_protocol::pool::{LaneClass, LanePurpose, PoolName};

use super::{Outcome, State};
use crate::{LaneRecord, Topic};

impl State {
    /// The lanes that accept new partitions for the given pool's topics. If `pool` is `None`, returns the lanes for
    /// topics outside all pools.
    pub fn lanes_for(&self, pool: Option<PoolName>) -> impl Iterator<Item = &LaneRecord> {
        let purpose = LanePurpose::of_topic(pool);
        self.lanes.iter().filter(move |lane| lane.class.purpose == purpose)
    }

    /// Whether any of the topic's partitions is in a lane that belongs to a pool.
    pub fn reaches_pool(&self, topic: &Topic) -> bool {
        topic
            .assignments
            .iter()
            .any(|assignment| self.lane(assignment.lane).and_then(LaneRecord::pool).is_some())
    }

    /// The class of the lanes that are added next.
    pub(crate) fn class_of_next_lane(&self, pool: Option<PoolName>) -> LaneClass {
        let others = self.lanes.iter().filter(|lane| lane.class.purpose.made_for() != pool);
        LaneClass { purpose: LanePurpose::of_topic(pool), skipped: others.count() as u32 }
    }

    pub(super) fn give_lane(&mut self, id: LaneId, pool: Option<PoolName>) -> Outcome {
        // A lane's shard depends on the pool that the lane was created for, so that pool must never change.
        let may_change = self.lane(id).is_some_and(|lane| lane.class.purpose.made_for().is_none());
        let leaves_ordinary_lane = pool.is_none() || self.lanes_for(None).any(|lane| lane.id != id);
        if !may_change || !leaves_ordinary_lane {
            return Outcome::Invalid;
        }
        self.change(id, |lane| {
            lane.class.purpose = pool.map_or(LanePurpose::Ordinary, LanePurpose::GivenTo)
        })
    }

    pub(super) fn has_pooled_lanes(&self) -> bool {
        self.lanes.iter().any(|lane| lane.pool().is_some())
    }

    /// Reads each lane's purpose from a snapshot, and derives the rest of its class.
    pub(super) fn read_lane_classes(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let mut counts: BTreeMap<Option<PoolName>, u32> = BTreeMap::new();
        for (earlier, lane) in (0..).zip(Arc::make_mut(&mut self.lanes)) {
            let purpose: LanePurpose = reader.get()?;
            let alike = counts.entry(purpose.made_for()).or_default();
            lane.class = LaneClass { purpose, skipped: earlier - *alike };
            *alike += 1;
        }

        let is_possible = self.has_pooled_lanes() && self.lanes_for(None).next().is_some();
        is_possible.then_some(()).ok_or(DecodeError)
    }
}
