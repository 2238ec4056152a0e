//! Tracks the disk usage that brokers report to the controller leader, and uses it to decide which disk gets a new
//! replica, how to relieve a full disk, and when an erasure is finished.
//!
//! Reports are a few seconds old, and a new leader starts with none. No invariant depends on the reports, except that
//! an erasure finishes only once every replica has reported completion.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_base::codec::{DecodeError, Field, Reader, Writer};
use corelog_base::io::disk::DirectoryId;
use corelog_protocol::disk_balance::{Disk, Disks};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_replica::{DiskUsage, ErasureProgress, ReplicaUsage};

use super::broker::BrokerRecord;
use super::command::Command;
use super::lane::{LaneRecord, LaneReplica};
use super::state::State;

/// The free space assumed for a disk that has not been reported yet, so that all such disks rank equally and everything
/// fits.
const UNKNOWN_FREE_BYTES: u64 = 1 << 50;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    disks: BTreeMap<BrokerId, Vec<DiskUsage>>,
    replicas: BTreeMap<(LaneId, BrokerId), ReplicaUsage>,
}

impl Usage {
    /// Called when a broker reports its disks.
    pub fn on_disks(&mut self, from: BrokerId, disks: Vec<DiskUsage>) {
        self.disks.insert(from, disks);
    }

    /// Called when a broker reports a replica. If this replica was the last to complete the lane's erasure, returns the
    /// command that finishes the erasure.
    pub fn on_replica(
        &mut self,
        state: &State,
        from: BrokerId,
        usage: ReplicaUsage,
    ) -> Option<Command> {
        let lane = state.lane(usage.lane).filter(|lane| lane.placement(from).is_some())?;
        let before = self.replicas.insert((lane.id, from), usage);
        if before.is_some_and(|before| before.directory != usage.directory) {
            // The replica has moved to another disk. Drop the broker's last disk report, which still counts the old
            // files.
            self.disks.remove(&from);
        }

        let number = lane.erasure?;
        let all = lane.replicas_in_all_sets().map(|replica| self.erasure(lane, replica.broker));
        let all: Vec<ErasureProgress> = all.collect::<Option<_>>()?;

        // Each replica reports where its log ended when the erasure began. A deleted topic's batches may precede that
        // position, and a lagging follower may still receive them, so the erasure is finished only when every log has
        // reached the highest of these LSNs.
        let start_lsn = all.iter().map(|progress| progress.start_lsn).max()?;
        let is_over =
            all.iter().all(|progress| progress.bytes_left == 0 && progress.end >= start_lsn);
        is_over.then_some(Command::LaneErased { lane: lane.id, number })
    }

    /// Forgets the reports about brokers and replicas that are gone.
    pub fn prune(&mut self, state: &State, broker: BrokerId) {
        let is_placed =
            |lane| state.lane(lane).is_some_and(|lane| lane.placement(broker).is_some());
        self.replicas.retain(
            |&(lane, of), _| if of == broker { is_placed(lane) } else { !state.is_removed(of) },
        );
        self.disks.retain(|of, _| !state.is_removed(*of));
    }

    /// The last report about a replica.
    pub fn replica(&self, lane: LaneId, broker: BrokerId) -> Option<&ReplicaUsage> {
        self.replicas.get(&(lane, broker))
    }

    /// A replica's progress in the lane's current erasure.
    pub fn erasure(&self, lane: &LaneRecord, broker: BrokerId) -> Option<ErasureProgress> {
        self.replica(lane.id, broker)?
            .erasure
            .filter(|progress| Some(progress.number) == lane.erasure)
    }

    /// Size of the lane's largest replica. 0 if none was reported.
    pub fn lane_bytes(&self, lane: &LaneRecord) -> u64 {
        let reports =
            lane.replicas.iter().filter_map(|replica| self.replica(lane.id, replica.broker));
        reports.map(|usage| usage.bytes).max().unwrap_or(0)
    }

    /// The broker's last disk report, unless a replica has moved to another disk since that report.
    pub fn reported_disks(&self, state: &State, broker: BrokerId) -> Option<&[DiskUsage]> {
        let has_moved = |lane: &LaneRecord| {
            let reported = self.replica(lane.id, broker).zip(lane.replica(broker));
            reported.is_some_and(|(usage, replica)| usage.directory != replica.directory)
        };
        self.disks.get(&broker).filter(|_| !state.lanes().iter().any(has_moved)).map(Vec::as_slice)
    }

    /// The broker's working disks, each with the replicas that it stores. This includes replicas that a reassignment is
    /// adding or removing.
    pub fn disks(&self, state: &State, broker: &BrokerRecord) -> Disks {
        let reported = self.disks.get(&broker.id).map_or(&[][..], Vec::as_slice);
        let disk = |directory: &DirectoryId| {
            let free_bytes = match reported.iter().find(|usage| usage.directory == *directory) {
                Some(usage) => usage.free_bytes?,
                None => UNKNOWN_FREE_BYTES,
            };
            let is_here = |lane: &&LaneRecord| {
                lane.placement(broker.id).is_some_and(|replica| replica.directory == *directory)
            };
            let size = |lane: &LaneRecord| {
                (lane.id, self.replica(lane.id, broker.id).map_or(0, |files| files.bytes))
            };
            let replicas = state.lanes().iter().filter(is_here).map(size).collect();
            let pool = broker.layout().pool_of_disk(directory.0);
            Some(Disk { number: directory.0, free_bytes, replicas, pool })
        };
        Disks(broker.directories.iter().filter_map(disk).collect())
    }

    /// Returns the lane's replicas on these brokers, placing each new one on the least full disk where it fits. Returns
    /// `None` if the lane or a broker is unknown, or if a broker has no working disk.
    pub fn replicas_on(
        &self,
        state: &State,
        id: LaneId,
        brokers: &[BrokerId],
    ) -> Option<Arc<[LaneReplica]>> {
        let lane = state.lane(id)?;
        let place = |&broker: &BrokerId| match lane.replica(broker) {
            Some(replica) => Some(*replica),
            None => {
                let disks = self.disks(state, state.broker(broker)?);
                let directory =
                    DirectoryId(disks.best_for(lane.pool(), self.lane_bytes(lane))?.number);
                Some(LaneReplica { broker, directory })
            }
        };
        brokers.iter().map(place).collect()
    }

    /// Builds the command that moves one of the broker's replicas, either from a full disk to a disk with space, or to
    /// the disk that the pools require. Only one move runs at a time.
    pub fn relieve_full_disk(&self, state: &State, broker: &BrokerRecord) -> Option<Command> {
        let is_moving =
            |lane: &LaneRecord| lane.disk_move.is_some_and(|moving| moving.broker == broker.id);
        if broker.directories.len() < 2 || state.lanes().iter().any(is_moving) {
            return None;
        }

        // The controller moves no replica until the broker has reported the free space of its disks.
        self.reported_disks(state, broker.id)?;
        let mut disks = self.disks(state, broker);
        let is_movable = |id: LaneId| {
            let is_free =
                |lane: &LaneRecord| lane.disk_move.is_none() && lane.replica(broker.id).is_some();
            // Do not move a damaged replica. It would restart empty on the new disk, and its current files may hold the
            // only copy of some records.
            let is_intact = self.replica(id, broker.id).is_some_and(|files| !files.is_damaged);
            state.lane(id).is_some_and(is_free) && is_intact
        };
        disks.0.iter_mut().for_each(|disk| disk.replicas.retain(|(lane, _)| is_movable(*lane)));

        let pool_of = |lane| state.lane(lane)?.pool();
        let (lane, to) = disks
            .next_move(Disk::is_full, pool_of)
            .or_else(|| disks.next_move_for_pools(pool_of))?;
        Some(Command::LaneMoveDisk { lane, broker: broker.id, to: DirectoryId(to) })
    }
}

impl Field for Usage {
    fn write(&self, writer: &mut Writer) {
        writer.put(&self.disks.clone().into_iter().collect::<Vec<_>>());
        writer.put(
            &self.replicas.iter().map(|((_, broker), usage)| (*broker, *usage)).collect::<Vec<_>>(),
        );
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let disks: Vec<(BrokerId, Vec<DiskUsage>)> = reader.get()?;
        let replicas: Vec<(BrokerId, ReplicaUsage)> = reader.get()?;
        let are_sorted = disks.is_sorted_by(|one, next| one.0 < next.0)
            && replicas.is_sorted_by(|one, next| (one.1.lane, one.0) < (next.1.lane, next.0));

        let replicas = replicas.into_iter().map(|(broker, usage)| ((usage.lane, broker), usage));
        are_sorted
            .then(|| Self { disks: disks.into_iter().collect(), replicas: replicas.collect() })
            .ok_or(DecodeError)
    }
}
