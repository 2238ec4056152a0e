//! Plans that move replicas between the disks of one broker.

use super::{NoPlan, unfinished_reassignment};
use crate::disk_balance::{Disk, Disks};
use crate::ids::BrokerId;
use crate::message::{BrokerStatus, ClusterStatusReply, DiskStatus, LaneStatus, Operation};

/// The working disks of a broker, each with the replicas that it holds or is receiving. Returns `None` if the disks'
/// free space is unknown.
pub(super) fn disks_of(status: &ClusterStatusReply, broker: &BrokerStatus) -> Option<Disks> {
    let disk = |disk: &DiskStatus| {
        let size_here = |lane: &LaneStatus| {
            let files = lane.replica(broker.id)?.files;
            (files.disk == disk.disk)
                .then_some((lane.lane, files.bytes.or(lane.bytes()).unwrap_or(0)))
        };
        let replicas = status.lanes.iter().filter_map(size_here).collect();
        let pool = broker.layout().pool_of_disk(disk.disk);
        Some(Disk { number: disk.disk, free_bytes: disk.free_bytes?, replicas, pool })
    };
    let working = broker.disks.iter().filter(|disk| !disk.has_failed);
    working.map(disk).collect::<Option<_>>().map(Disks).filter(|_| !broker.disks.is_empty())
}

/// Returns a step for each move that is in progress between this broker's disks, so that the plan waits for those
/// moves.
fn unfinished_moves(
    status: &ClusterStatusReply,
    broker: BrokerId,
) -> impl Iterator<Item = Operation> {
    status.lanes.iter().filter_map(move |lane| {
        let disk = lane.replica(broker)?.files.moving_to_disk?;
        Some(Operation::MoveReplica { lane: lane.lane, broker, disk })
    })
}

/// Steps that spread the replicas of each running broker over its disks.
pub(super) fn plan_disk_balance(status: &ClusterStatusReply) -> Result<Vec<Operation>, NoPlan> {
    let (mut steps, mut unknown) = (Vec::new(), None);
    for known in status.brokers.iter().filter(|it| it.disks.len() > 1 && it.is_alive == Some(true))
    {
        let broker = known.id;
        let unfinished: Vec<Operation> = unfinished_moves(status, broker).collect();
        match disks_of(status, known) {
            _ if !unfinished.is_empty() => steps.extend(unfinished),
            None => unknown = Some(NoPlan::SpaceNotKnown { broker }),
            Some(mut disks) => {
                let pool_of = |lane| status.lane(lane)?.class.purpose.pool();
                while let Some((lane, disk)) = disks.next_move(|_| true, pool_of) {
                    let mut replicas = disks.0.iter().flat_map(|disk| &disk.replicas);
                    let bytes = replicas.find(|(id, _)| *id == lane).map_or(0, |(_, bytes)| *bytes);
                    disks.place(lane, bytes, disk);
                    steps.push(Operation::MoveReplica { lane, broker, disk });
                }
            }
        }
    }
    unknown.filter(|_| steps.is_empty()).map_or(Ok(steps), Err)
}

/// Steps that move all replicas from one of a broker's disks to that broker's other disks. Replicas on a failed or
/// missing disk are rebuilt from the other brokers.
///
/// # Errors
/// [`NoPlan`] says why there is no plan.
pub fn plan_disk_drain(
    status: &ClusterStatusReply,
    broker: BrokerId,
    disk: u16,
) -> Result<Vec<Operation>, NoPlan> {
    let known = status.broker(broker).ok_or(NoPlan::UnknownBroker { broker })?;
    let mut steps: Vec<Operation> = unfinished_moves(status, broker).collect();
    let is_added_there = |lane: &&LaneStatus| {
        lane.adding.iter().any(|it| it.broker == broker && it.files.disk == disk)
    };
    steps.extend(status.lanes.iter().filter(is_added_there).filter_map(unfinished_reassignment));
    let stays = |lane: &&LaneStatus| {
        lane.replica(broker)
            .is_some_and(|it| it.files.disk == disk && it.files.moving_to_disk.is_none())
    };
    let mut lanes: Vec<&LaneStatus> = status.lanes.iter().filter(stays).collect();
    // Place the largest replicas first, while the most space is available.
    lanes.sort_by_key(|lane| std::cmp::Reverse(lane.bytes()));
    if lanes.is_empty() {
        return Ok(steps);
    }
    let mut disks = disks_of(status, known).ok_or(NoPlan::SpaceNotKnown { broker })?;
    disks.0.retain(|other| other.number != disk);
    for known in lanes {
        let (lane, bytes) = (known.lane, known.bytes().unwrap_or(0));
        let target = disks
            .best_for(known.class.purpose.pool(), bytes)
            .filter(|target| target.lacks(bytes) == 0);
        let disk = target.ok_or(NoPlan::NoRoom { lane, broker })?.number;
        disks.place(lane, bytes, disk);
        steps.push(Operation::MoveReplica { lane, broker, disk });
    }
    Ok(steps)
}
