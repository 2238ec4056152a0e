//! I39: all lanes that have had a partition agree on its records.
//!
//! The first committed batch at an offset is the original. Any later one is a copy, and must have the same records, except
//! those that no consumer may get or needs any more. A source lane that accepts a write after the switch therefore shows up
//! as a wrong copy of the target's batch, or the other way around. A lane is also assigned a partition only if it has all
//! of the partition's offsets.

use std::collections::BTreeMap;

use corelog_controller::State;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{LaneId, PartitionId};

use super::expired::{Content, Expired, Keyed};
use crate::trace::{Checked, Violation};

#[derive(Debug, Default)]
pub struct MoveCheck {
    originals: BTreeMap<(PartitionId, u64), Keyed>,
    /// The end of each partition in each lane that has had it.
    ends: BTreeMap<(PartitionId, LaneId), u64>,
    pub copies_looked: u64,
    pub switches_looked: u64,
}

impl MoveCheck {
    pub fn on_committed_batch(
        &mut self,
        header: &EntryHeader,
        Content { records, .. }: &Content,
        expired: &Expired,
    ) -> Checked {
        let (partition, offsets) = (header.partition, header.base_offset.0..header.next_offset().0);
        let end = self.end_of(partition);
        self.ends.insert((partition, header.lane), offsets.end);
        if offsets.start >= end {
            self.originals.extend(records.iter().map(|it| ((partition, it.offset), *it)));
            return Ok(());
        }

        self.copies_looked += 1;
        let is_wrong = |copy: &&Keyed| {
            self.originals.get(&(partition, copy.offset)) != Some(copy)
                || expired.is_void(partition, copy.offset)
        };
        let is_missing = |original: &&Keyed| {
            !records.contains(original)
                && original.offset >= expired.log_start(partition).0
                && !expired.may_be_compacted(partition, original.offset)
        };
        let originals = self.originals.range((partition, offsets.start)..(partition, offsets.end));
        let missing = originals.map(|(_, original)| original).find(is_missing);
        match (records.iter().find(is_wrong), missing) {
            (None, None) if offsets.end <= end => Ok(()),
            (wrong, missing) => Err(Violation::new(
                "I39",
                format!(
                    "{header:?} is no copy up to {end}: it has {wrong:?}, and lacks {missing:?}"
                ),
            )),
        }
    }

    /// Called with consecutive states, when any broker has applied a new one.
    pub fn on_view(&mut self, before: &State, after: &State) -> Checked {
        for partition in before.moves().started().flat_map(|it| it.route.with_queue_states()) {
            let id = partition.without_queue_state();
            let lane_in = |state: &State| Some(state.topic_of(id)?.assignment(id)?.lane);
            let Some(lane) = lane_in(after).filter(|lane| lane_in(before) != Some(*lane)) else {
                continue;
            };

            self.switches_looked += 1;
            let (has, end) = (self.ends.get(&(partition, lane)), self.end_of(partition));
            if has.copied().unwrap_or(0) != end {
                let text =
                    format!("{partition} ends at {end}, and goes to lane {lane} with {has:?}");
                return Err(Violation::new("I39", text));
            }
        }
        Ok(())
    }

    fn end_of(&self, partition: PartitionId) -> u64 {
        let lanes = self.ends.range((partition, LaneId(0))..=(partition, LaneId(u32::MAX)));
        lanes.map(|(_, end)| *end).max().unwrap_or(0)
    }
}
