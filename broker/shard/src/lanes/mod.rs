//! The lanes with a replica on this shard.

pub mod batch;
pub mod lane;
pub mod latency;
pub mod leaderless;
pub mod lost_ranges;
pub mod own_batch;
pub mod partitions;
pub mod replication;
pub mod stage_clock;

use std::ops::{Index, IndexMut};

use corelog_base::io::disk::DirectoryId;
use corelog_protocol::ids::LaneId;

use crate::Cx;
use crate::lanes::lane::{Lane, LaneState};
use crate::lanes::latency::RecentLatency;

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// The position of a lane is also the owner number in [`OpId`](corelog_base::io::disk::OpId)s, so lanes are never taken out.
    /// On shard 0 the first is the metadata lane.
    list: Vec<Lane>,
    /// Position in `list` for each lane id. `None`: the lane has no replica here.
    indexes: Vec<Option<u16>>,
    /// Time from a commit's write order to its completion, and from there to the completion of its flush.
    pub commit_writes: RecentLatency,
    pub commit_flushes: RecentLatency,
}

impl Lanes {
    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Lane> {
        self.list.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, Lane> {
        self.list.iter_mut()
    }

    pub fn index_of(&self, lane: LaneId) -> Option<u16> {
        self.indexes.get(lane.0 as usize).copied().flatten()
    }

    pub fn push(&mut self, lane: Lane) {
        let at = lane.id.0 as usize;
        if self.indexes.len() <= at {
            self.indexes.resize(at + 1, None);
        }
        self.indexes[at] = Some(u16::try_from(self.list.len()).expect("far fewer lanes"));
        self.list.push(lane);
    }

    /// Forgets that the lane has a replica here. The lane itself stays: disk orders refer to it.
    pub fn mark_removed(&mut self, lane: LaneId) {
        self.indexes[lane.0 as usize] = None;
    }

    /// Whether this broker is no longer a replica of the lane. The lane's log is stopping or has stopped.
    pub fn is_removed(&self, at: usize) -> bool {
        self.index_of(self.list[at].id) != Some(at as u16)
    }

    pub fn has_removed(&self) -> bool {
        (0..self.list.len()).any(|at| self.is_removed(at))
    }

    /// Closes the vote files of removed lanes, as soon as no write to them is in flight.
    pub fn close_votes_of_removed(&mut self, cx: &mut Cx<'_>) {
        for lane in 0..self.list.len() {
            if self.is_removed(lane)
                && let Some(context) = &mut self.list[lane].replica_context
            {
                context.close(cx);
            }
        }
    }

    /// Closes all vote files. True when none is open.
    pub fn close_votes(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut are_closed = true;
        for lane in &mut self.list {
            are_closed &= lane.close_vote(cx);
        }
        are_closed
    }

    /// Whether the disk of this directory is stalled, as seen by a leader here whose followers keep flushing.
    pub fn is_directory_stalled(&self, directory: DirectoryId) -> bool {
        self.iter()
            .filter(|lane| lane.log.config().directory == directory)
            .any(Lane::is_disk_stalled)
    }

    /// The disk failed: fails the logs of all lanes in this data directory.
    pub fn fail_directory(&mut self, directory: DirectoryId) {
        for lane in &mut self.list {
            if lane.log.config().directory == directory
                && matches!(lane.state, LaneState::Serving | LaneState::Recovering)
            {
                lane.log.fail();
            }
        }
    }
}

impl Index<usize> for Lanes {
    type Output = Lane;

    #[inline]
    fn index(&self, at: usize) -> &Lane {
        &self.list[at]
    }
}

impl IndexMut<usize> for Lanes {
    #[inline]
    fn index_mut(&mut self, at: usize) -> &mut Lane {
        &mut self.list[at]
    }
}
