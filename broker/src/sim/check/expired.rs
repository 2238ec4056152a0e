//! The entries that retention may have removed from the disks: whole segments in which every batch lies before its
//! partition's log start, or belongs to a deleted partition.

use std::collections::BTreeMap;

use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Offset, PartitionId};

use crate::controller::State;

#[derive(Debug, Default)]
pub struct Expired {
    /// The run has retention or deletes topics.
    pub is_possible: bool,
    starts: BTreeMap<PartitionId, Offset>,
    /// The latest that was told.
    state: State,
}

impl Expired {
    /// A broker has this state of the metadata, and these log starts.
    pub fn note(&mut self, state: &State, starts: impl Iterator<Item = (PartitionId, Offset)>) {
        if state.version() > self.state.version() {
            self.state = state.clone();
        }
        for (partition, start) in starts {
            let known = self.starts.entry(partition).or_default();
            *known = start.max(*known);
        }
    }

    /// Whether the segment with this entry may be gone, as far as the entry goes.
    pub fn may_be_gone(&self, header: &EntryHeader) -> bool {
        if header.kind != EntryKind::Batch {
            return self.is_possible;
        }
        if self.state.is_deleted(header.partition) {
            return true;
        }
        let end = header.base_offset.0 + u64::from(header.offsets);
        self.starts.get(&header.partition).is_some_and(|start| end <= start.0)
    }
}
