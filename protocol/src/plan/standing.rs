//! Evaluates a cluster operation against a cluster status: which leaders the operation would change, and how far it has
//! progressed.

use crate::ids::{BrokerId, LaneId};
use crate::message::{ClusterStatusReply, LaneStatus, Operation, ReplicaStatus};

/// A leadership transfer that an operation would cause, as far as that can be predicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedTransfer {
    /// The lane whose leader changes.
    pub lane: LaneId,
    /// Current leader.
    pub from: Option<BrokerId>,
    /// New leader, or `None` if no eligible replica is currently caught up.
    pub to: Option<BrokerId>,
}

/// Progress of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Standing {
    /// The cluster is in the state that the operation aims for.
    Done,
    /// These lanes are unfinished. The list may be empty if all that remains is to move the metadata leader.
    InProgress { lanes: Vec<LaneId> },
    /// The operation was canceled: it took too long, or a later request superseded it.
    Canceled,
}

/// Leadership transfers that the operation would cause if it began now.
#[must_use]
pub fn planned_transfers(
    operation: &Operation,
    status: &ClusterStatusReply,
) -> Vec<PlannedTransfer> {
    let planned =
        |lane: &LaneStatus, to| PlannedTransfer { lane: lane.lane, from: lane.leader, to };
    match *operation {
        // Reassigning replicas does not change the leader, and a broker can be removed only if it has no replicas. A
        // leader that moves to another disk regains leadership afterwards.
        Operation::Replace { .. }
        | Operation::Remove { .. }
        | Operation::AddLanes { .. }
        | Operation::SetReplicas { .. }
        | Operation::MoveReplica { .. }
        | Operation::Erase { .. }
        | Operation::SetCopyRate { .. }
        | Operation::PauseHealing { .. }
        | Operation::Upgrade { .. } => Vec::new(),
        Operation::Transfer { lane, to } => {
            let lane = status.lane(lane).filter(|lane| lane.leader != Some(to));
            lane.map(|lane| planned(lane, Some(to))).into_iter().collect()
        }
        Operation::Drain { broker } => {
            let may_lead = |id: BrokerId| {
                let known = status.broker(id);
                id != broker && known.is_some_and(|it| it.is_alive == Some(true) && !it.is_draining)
            };
            let next = |lane: &LaneStatus| {
                let mut replicas = lane.replicas.iter();
                replicas.find(|it| it.is_caught_up && may_lead(it.broker)).map(|it| it.broker)
            };
            status.led_by(broker).map(|lane| planned(lane, next(lane))).collect()
        }
        Operation::Undrain { broker } => {
            let is_drained = status.broker(broker).is_some_and(|it| it.is_draining);
            let comes_back = |lane: &&LaneStatus| {
                is_drained && lane.preferred() == Some(broker) && lane.leader != Some(broker)
            };
            let lanes = status.lanes.iter().filter(comes_back);
            lanes.map(|lane| planned(lane, Some(broker))).collect()
        }
    }
}

/// Progress of an operation, according to `status`. The status must be at least as recent as the metadata version in
/// which the operation started.
#[must_use]
pub fn standing(operation: &Operation, status: &ClusterStatusReply) -> Standing {
    match *operation {
        Operation::Transfer { lane, to } => match status.lane(lane) {
            Some(it) if it.leader == Some(to) && it.is_serving && it.preferred() == Some(to) => {
                Standing::Done
            }
            // The transfer is still in progress: the lane is between two epochs, or its new leader has not yet reported
            // that it is serving.
            Some(it)
                if it.moving_to == Some(to)
                    || it.leader.is_none_or(|leader| leader == to && !it.is_serving) =>
            {
                Standing::InProgress { lanes: vec![lane] }
            }
            _ => Standing::Canceled,
        },
        Operation::Replace { lane, ref replicas } => match status.lane(lane) {
            // A different reassignment has superseded this one. Check this first, because a request for the current
            // replicas cancels any running reassignment.
            Some(it) if it.adding.iter().any(|new| !replicas.contains(&new.broker)) => {
                Standing::Canceled
            }
            // New replicas copy the lane first. Then the leader starts a new epoch with them. The new epoch shows up as
            // a transfer from the leader to itself.
            Some(it)
                if !it.adding.is_empty() || it.leader.is_some() && it.moving_to == it.leader =>
            {
                Standing::InProgress { lanes: vec![lane] }
            }
            Some(it) if has_replicas(it, replicas) => {
                // Replicas on dead brokers are not waited for.
                let is_alive = |id| status.broker(id).is_some_and(|it| it.is_alive == Some(true));
                let lags = |it: &ReplicaStatus| !it.is_caught_up && is_alive(it.broker);
                let is_over = it.before.is_empty() && it.is_serving;
                match is_over && !it.replicas.iter().any(lags) {
                    true => Standing::Done,
                    false => Standing::InProgress { lanes: vec![lane] },
                }
            }
            _ => Standing::Canceled,
        },
        Operation::Drain { broker } => match status.broker(broker) {
            Some(known) if known.is_draining => {
                // A leaderless lane may still get this broker as its next leader.
                let is_left = |lane: &&LaneStatus| match lane.leader {
                    Some(leader) => leader == broker,
                    None => lane.replicas.iter().any(|replica| replica.broker == broker),
                };
                let lanes: Vec<_> =
                    status.lanes.iter().filter(is_left).map(|lane| lane.lane).collect();
                match lanes.is_empty() && status.metadata_leader.is_some_and(|id| id != broker) {
                    true => Standing::Done,
                    false => Standing::InProgress { lanes },
                }
            }
            _ => Standing::Canceled,
        },
        Operation::Undrain { broker } => match status.broker(broker) {
            Some(known) if !known.is_draining => Standing::Done,
            _ => Standing::Canceled,
        },
        Operation::Remove { broker } => match status.broker(broker) {
            None if status.is_member(broker) => Standing::InProgress { lanes: Vec::new() },
            None => Standing::Done,
            Some(_) => Standing::Canceled,
        },
        Operation::AddLanes { broker, up_to } => {
            let is_new = |it: &&LaneStatus| it.lane <= up_to && it.preferred() == Some(broker);
            let waits = status.lanes.iter().filter(is_new).filter(|it| !it.is_serving);
            let lanes: Vec<LaneId> = waits.map(|it| it.lane).collect();
            match status.lane(up_to) {
                None => Standing::Canceled,
                Some(_) if lanes.is_empty() => Standing::Done,
                Some(_) => Standing::InProgress { lanes },
            }
        }
        Operation::SetReplicas { count } => done_if(status.replicas_wanted == count),
        Operation::SetCopyRate { .. } | Operation::PauseHealing { .. } => Standing::Done,
        Operation::Upgrade { version } => done_if(status.cluster_version >= version),
        Operation::MoveReplica { lane, broker, disk } => {
            disk_move_standing(status, lane, broker, disk)
        }
        Operation::Erase { ref lanes } => {
            let lanes: Vec<LaneId> = erasing(status, lanes).map(|it| it.lane).collect();
            if lanes.is_empty() { Standing::Done } else { Standing::InProgress { lanes } }
        }
    }
}

fn done_if(is_done: bool) -> Standing {
    if is_done { Standing::Done } else { Standing::Canceled }
}

fn disk_move_standing(
    status: &ClusterStatusReply,
    id: LaneId,
    broker: BrokerId,
    disk: u16,
) -> Standing {
    let Some((lane, replica)) =
        status.lane(id).and_then(|lane| Some((lane, lane.replica(broker)?)))
    else {
        return Standing::Canceled;
    };
    match replica.files.moving_to_disk {
        // The replica must also be caught up. If its old disk was lost, the replica is assigned to the new disk before
        // the replica has copied the lane.
        None if replica.files.disk == disk && replica.is_caught_up && lane.is_serving => {
            Standing::Done
        }
        None if replica.files.disk == disk => Standing::InProgress { lanes: vec![id] },
        Some(to) if to == disk => Standing::InProgress { lanes: vec![id] },
        _ => Standing::Canceled,
    }
}

/// Returns those of the given lanes whose erasure has not finished. An empty input list means all lanes.
fn erasing<'a>(
    status: &'a ClusterStatusReply,
    lanes: &'a [LaneId],
) -> impl Iterator<Item = &'a LaneStatus> {
    status.lanes.iter().filter(|it| it.is_erasing && (lanes.is_empty() || lanes.contains(&it.lane)))
}

/// Bytes that the operation has yet to copy or to rewrite, as far as the replicas have reported their sizes. Counts
/// only the replica with the most work left, since replicas work in parallel.
#[must_use]
pub fn bytes_left(operation: &Operation, status: &ClusterStatusReply) -> u64 {
    let lacks = |lane: &LaneStatus, has: Option<u64>| {
        lane.bytes().unwrap_or(0).saturating_sub(has.unwrap_or(0))
    };
    let left = match *operation {
        Operation::Replace { lane, ref replicas } => status.lane(lane).and_then(|lane| {
            let is_new = |id: &BrokerId| lane.replica(*id).is_none();
            match lane.adding.is_empty() {
                true => replicas.iter().any(is_new).then(|| lacks(lane, None)),
                false => lane.adding.iter().map(|it| lacks(lane, it.files.bytes)).max(),
            }
        }),
        Operation::MoveReplica { lane, broker, disk } => status.lane(lane).and_then(|lane| {
            let files = lane.replica(broker)?.files;
            Some(lacks(
                lane,
                if files.disk == disk { files.bytes } else { Some(files.moved_bytes) },
            ))
        }),
        Operation::Erase { ref lanes } => {
            let of_lane = |lane: &LaneStatus| {
                lane.replicas
                    .iter()
                    .filter_map(|it| it.files.erasing_bytes.or(it.files.bytes))
                    .max()
                    .unwrap_or(0)
            };
            erasing(status, lanes).map(of_lane).max()
        }
        _ => None,
    };
    left.unwrap_or(0)
}

fn has_replicas(lane: &LaneStatus, brokers: &[BrokerId]) -> bool {
    lane.replicas.len() == brokers.len()
        && lane.replicas.iter().all(|it| brokers.contains(&it.broker))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Incarnation};
    use crate::message::BrokerStatus;

    const LANES: [LaneId; 2] = [LaneId(1), LaneId(2)];

    /// Brokers 1 to 3, all alive. Broker 1 leads both lanes; 2 and 3 are caught up.
    fn status() -> ClusterStatusReply {
        let broker = |id: u32| BrokerStatus {
            id: BrokerId(id),
            address: ([127, 0, 0, 1], 7420).into(),
            rack: String::new(),
            shards: 1,
            incarnation: Incarnation(1),
            is_alive: Some(true),
            is_draining: false,
            kafka: String::new(),
            disks: Vec::new(),
            cluster_version: 1,
            pools: Vec::new(),
        };
        let replica = |id| ReplicaStatus {
            broker: BrokerId(id),
            behind: Some(0),
            is_caught_up: true,
            ..ReplicaStatus::default()
        };
        let lane = |lane| LaneStatus {
            lane,
            epoch: Epoch(1),
            leader: Some(BrokerId(1)),
            is_serving: true,
            moving_to: None,
            replicas: vec![replica(1), replica(2), replica(3)],
            ..LaneStatus::default()
        };
        ClusterStatusReply {
            version: 9,
            me: BrokerId(2),
            metadata_leader: Some(BrokerId(2)),
            brokers: (1..=3).map(broker).collect(),
            lanes: LANES.map(lane).to_vec(),
            voters: (1..=3).map(BrokerId).collect(),
            ..ClusterStatusReply::default()
        }
    }

    #[test]
    fn transfer_is_done_when_its_target_serves_as_preferred_leader() {
        let [lane, _] = LANES;
        let operation = Operation::Transfer { lane, to: BrokerId(3) };
        let mut status = status();
        let planned = PlannedTransfer { lane, from: Some(BrokerId(1)), to: Some(BrokerId(3)) };
        assert_eq!(planned_transfers(&operation, &status), [planned]);
        assert_eq!(standing(&operation, &status), Standing::Canceled);
        let under_way = Standing::InProgress { lanes: vec![lane] };
        status.lanes[0].moving_to = Some(BrokerId(3));
        assert_eq!(standing(&operation, &status), under_way);
        status.lanes[0].leader = None;
        assert_eq!(standing(&operation, &status), under_way);
        status.lanes[0].moving_to = None;
        status.lanes[0].leader = Some(BrokerId(3));
        status.lanes[0].is_serving = false;
        assert_eq!(standing(&operation, &status), under_way);
        status.lanes[0].is_serving = true;
        assert_eq!(standing(&operation, &status), Standing::Canceled, "it does not prefer it");
        status.lanes[0].replicas.rotate_right(1);
        assert_eq!(standing(&operation, &status), Standing::Done);
        assert_eq!(planned_transfers(&operation, &status), []);
        status.lanes[0].leader = Some(BrokerId(2));
        assert_eq!(standing(&operation, &status), Standing::Canceled);
    }

    #[test]
    fn reassignment_is_in_progress_until_new_replicas_are_caught_up() {
        let [lane, _] = LANES;
        let to = |ids: [u32; 3]| Operation::Replace { lane, replicas: ids.map(BrokerId).to_vec() };
        let (other, as_now) = (to([1, 2, 4]), to([1, 2, 3]));
        let mut status = status();
        assert_eq!(standing(&other, &status), Standing::Canceled);
        assert_eq!(standing(&as_now, &status), Standing::Done);
        status.lanes[0].moving_to = Some(BrokerId(1));
        let under_way = Standing::InProgress { lanes: vec![lane] };
        // A plan waits for a reassignment in progress, and does not request one that would change nothing.
        assert_eq!(standing(&other, &status), under_way);
        assert_eq!(standing(&as_now, &status), under_way);
        status.lanes[0].moving_to = None;
        status.lanes[0].replicas[2].broker = BrokerId(4);
        status.lanes[0].before = (1..=3).map(BrokerId).collect();
        assert_eq!(standing(&other, &status), under_way);
        status.lanes[0].before.clear();
        assert_eq!(standing(&other, &status), Standing::Done);
    }

    #[test]
    fn adding_lanes_is_done_when_the_new_lanes_serve() {
        let operation = Operation::AddLanes { broker: BrokerId(1), up_to: LaneId(3) };
        let mut status = status();
        assert_eq!(standing(&operation, &status), Standing::Canceled, "not yet, or not at all");
        assert_eq!(planned_transfers(&operation, &status), []);
        let new = LaneStatus { lane: LaneId(3), is_serving: false, ..status.lanes[0].clone() };
        status.lanes.push(new);
        let lanes = vec![LaneId(3)];
        assert_eq!(standing(&operation, &status), Standing::InProgress { lanes });
        status.lanes[2].is_serving = true;
        assert_eq!(standing(&operation, &status), Standing::Done);
    }

    #[test]
    fn drain_is_done_when_the_broker_leads_no_lane_and_no_metadata() {
        let operation = Operation::Drain { broker: BrokerId(1) };
        let mut status = status();
        status.brokers[1].is_draining = true;
        status.lanes[1].replicas[2].is_caught_up = false;
        let moves = planned_transfers(&operation, &status);
        assert_eq!(moves.iter().map(|it| it.to).collect::<Vec<_>>(), [Some(BrokerId(3)), None]);
        assert_eq!(standing(&operation, &status), Standing::Canceled);
        status.brokers[0].is_draining = true;
        assert_eq!(standing(&operation, &status), Standing::InProgress { lanes: LANES.to_vec() });
        status.lanes[0].leader = None;
        status.lanes[1].leader = Some(BrokerId(3));
        let nobody_yet = Standing::InProgress { lanes: vec![LANES[0]] };
        assert_eq!(standing(&operation, &status), nobody_yet);
        status.lanes[0].leader = Some(BrokerId(2));
        assert_eq!(standing(&operation, &status), Standing::Done);
        for leader in [None, Some(BrokerId(1))] {
            status.metadata_leader = leader;
            assert_eq!(standing(&operation, &status), Standing::InProgress { lanes: vec![] });
        }
        // Both lanes prefer broker 1, so their leadership returns to broker 1 once it may lead again.
        let back = Operation::Undrain { broker: BrokerId(1) };
        assert_eq!(planned_transfers(&back, &status).len(), 2);
        assert_eq!(standing(&back, &status), Standing::Canceled);
        status.brokers[0].is_draining = false;
        assert_eq!(standing(&back, &status), Standing::Done);
    }

    #[test]
    fn removal_is_done_when_the_broker_is_neither_listed_nor_a_raft_member() {
        let operation = Operation::Remove { broker: BrokerId(3) };
        let mut status = status();
        assert_eq!(planned_transfers(&operation, &status), []);
        assert_eq!(standing(&operation, &status), Standing::Canceled);
        status.brokers.pop();
        assert_eq!(standing(&operation, &status), Standing::InProgress { lanes: vec![] });
        status.voters.pop();
        status.learners.push(BrokerId(3));
        assert_eq!(standing(&operation, &status), Standing::InProgress { lanes: vec![] });
        status.learners.pop();
        assert_eq!(standing(&operation, &status), Standing::Done);
    }
}
