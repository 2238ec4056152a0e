//! State changes that concern replica files: moves between a broker's disks, erasure, and the recovery of a new cluster
//! from brokers' files.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId};
use corelog_protocol::message::FailedPrecondition;

use super::{Outcome, PartitionRange, State, insert_merged};
use crate::Command;
use crate::broker::BrokerRecord;
use crate::lane::{DiskMove, LaneRecord, LaneReplica};

impl State {
    pub(super) fn begin_disk_move(
        &mut self,
        id: LaneId,
        broker: BrokerId,
        to: DirectoryId,
    ) -> Outcome {
        let Some(replica) = self.lane(id).and_then(|lane| lane.replica(broker)) else {
            return Outcome::PreconditionFailed(FailedPrecondition::NoReplica { lane: id, broker });
        };
        let disk_move =
            (replica.directory != to).then_some(DiskMove { broker, to, number: self.version });
        self.change(id, |lane| lane.disk_move = disk_move)
    }

    /// Returns the disk move that a report from the process `life` is allowed to finish.
    ///
    /// A report from an earlier process may arrive late. By then the restarted broker may have appended entries to the
    /// old files, and the new copy lacks those entries. Such a report is always rejected, because a process registers
    /// its `life` before it opens a moving replica.
    fn reported_disk_move(&self, id: LaneId, number: u64, life: u64) -> Option<DiskMove> {
        let disk_move = self.lane(id)?.disk_move.filter(|disk_move| disk_move.number == number)?;
        // A standalone broker is not registered, and its commands are never late.
        self.broker(disk_move.broker).is_none_or(|broker| broker.life == life).then_some(disk_move)
    }

    /// Builds the command that finishes a disk move. Returns `None` if the report is stale.
    pub fn disk_move_ended(
        &self,
        lane: LaneId,
        number: u64,
        life: u64,
        is_complete: bool,
    ) -> Option<Command> {
        self.reported_disk_move(lane, number, life).map(|_| Command::LaneEndDiskMove {
            lane,
            number,
            life,
            is_complete,
        })
    }

    pub(super) fn end_disk_move(
        &mut self,
        id: LaneId,
        number: u64,
        life: u64,
        is_complete: bool,
    ) -> Outcome {
        let Some(DiskMove { broker, to, .. }) = self.reported_disk_move(id, number, life) else {
            return Outcome::Invalid;
        };
        self.change(id, |lane| {
            lane.disk_move = None;
            if is_complete {
                lane.set_directory(broker, to);
            }
        })
    }

    pub(super) fn begin_erasure(&mut self, ids: &[LaneId]) -> Outcome {
        if let Some(&lane) = ids.iter().find(|id| self.lane(**id).is_none()) {
            return Outcome::PreconditionFailed(FailedPrecondition::UnknownLane { lane });
        }
        let lanes = Arc::make_mut(&mut self.lanes).iter_mut();
        for lane in lanes.filter(|lane| ids.is_empty() || ids.contains(&lane.id)) {
            lane.erasure = Some(self.version);
        }
        Outcome::Applied
    }

    pub(super) fn end_erasure(&mut self, id: LaneId, number: u64) -> Outcome {
        match self.lane(id) {
            Some(lane) if lane.erasure == Some(number) => {
                self.change(id, |lane| lane.erasure = None)
            }
            _ => Outcome::Invalid,
        }
    }

    /// Returns the state for a new cluster that is built from this cluster's files. Topics, users and ACL rules are
    /// kept.
    ///
    /// `brokers` is sorted, and is empty for a standalone broker. `replicas` yields the single replica of each lane, in
    /// lane order.
    pub fn recovered(
        &self,
        brokers: Vec<BrokerRecord>,
        replicas: impl Iterator<Item = LaneReplica>,
    ) -> Self {
        let with_one_replica = |(lane, replica): (&LaneRecord, LaneReplica)| LaneRecord {
            // Keep the epoch. The other replicas' files have promised it, and a later reassignment may reuse those
            // files.
            epoch: lane.epoch,
            erasure: lane.erasure,
            class: lane.class,
            ..LaneRecord::new(lane.id, [replica].into())
        };
        let mut state = self.clone();
        state.lanes = Arc::new(self.lanes.iter().zip(replicas).map(with_one_replica).collect());
        assert_eq!(state.lanes.len(), self.lanes.len());

        state.brokers = Arc::new(brokers);
        (state.removed_brokers, state.draining) = Default::default();
        state.admissions.clear();
        // The lanes' files may have been cut at different times, so a partial copy cannot be continued.
        state.moves = Default::default();
        state.first_lanes = 0;

        // Give up the bucket. The old cluster may still be running, and the two clusters would delete each other's
        // objects.
        if let Some(bucket) = state.bucket.as_mut() {
            Arc::make_mut(bucket).give_up("this cluster was made from a copy of its owner");
        }
        state
    }

    /// Updates recovered metadata with the bucket that the restore point came from. If a claim's `generation` is given,
    /// the cluster owns that bucket.
    pub fn set_restored_bucket(&mut self, url: &str, generation: Option<u64>, now: Wall) {
        if let Some(bucket) = &mut self.bucket {
            Arc::make_mut(bucket).on_restored(url, generation, now);
        }
    }

    /// Marks the unassigned partition ids below `end` as purged. Lanes may hold records for partitions that the
    /// recovered metadata does not know about yet. If a new topic reused such a partition id, it would serve those
    /// records.
    pub fn give_up_partitions_below(&mut self, end: PartitionId) {
        let first = PartitionId(self.next_partition.max(1));
        if end > first {
            insert_merged(&mut self.purged, PartitionRange { first, count: end.0 - first.0 });
            self.next_partition = end.0;
        }
    }
}
