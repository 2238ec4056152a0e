//! The broker and lane status that is reported to operators.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Refusal, Reply};
use corelog_base::io::connection::ListenerName;
use corelog_base::io::disk::DirectoryId;
use corelog_controller::membership::broker_of;
use corelog_controller::raft::{Members, ReplicaId};
use corelog_controller::status::ReplicationStatus;
use corelog_controller::usage::Usage;
use corelog_controller::{BrokerRecord, LaneRecord, LaneReplica};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{
    AdminAnswer, BrokerStatus, ClusterStatusReply, DiskStatus, LaneLoad, LaneStatus, ReplicaFiles,
    ReplicaStatus,
};
use corelog_protocol::pool::Pool;
use corelog_replica::DiskUsage;
use corelog_step::Cx;

use super::registration::own_record;

/// Upper bounds on the encoded size of a lane, a replica, a broker and a disk in a reply, in bytes.
const LANE_BYTES: usize = 192;
const REPLICA_BYTES: usize = 96;
const BROKER_BYTES: usize = 768;
const DISK_BYTES: usize = 40;
/// Upper bound on the encoded size of a pool, excluding its lane list, in bytes. The same bound covers the pool name in
/// a lane's entry.
const POOL_BYTES: usize = 96;

fn lane_bytes(lane: &LaneRecord) -> usize {
    LANE_BYTES
        + lane.pool().map_or(0, |_| POOL_BYTES)
        + lane.replicas_in_all_sets().count() * REPLICA_BYTES
}

fn broker_bytes(brokers: &[BrokerStatus]) -> usize {
    let pool_bytes = |pool: &Pool| POOL_BYTES + size_of_val(&pool.lanes[..]);
    let pools = brokers.iter().flat_map(|broker| &broker.pools).map(pool_bytes);
    brokers.iter().map(|broker| BROKER_BYTES + broker.disks.len() * DISK_BYTES).chain(pools).sum()
}

/// Returns the status as a reply, unless the reply would be too large for a frame or for the budget.
pub(super) fn status_reply(cx: &Cx<'_>, status: ClusterStatusReply) -> Result<Reply, Refusal> {
    if status.has_more_lanes && status.lanes.is_empty() {
        return Err(Refusal::new(
            ErrorCode::LimitReached,
            "too many brokers for one frame: raise network.frame_bytes_max",
        ));
    }
    let lanes = status.lanes.iter().filter_map(|lane| cx.view.lane(lane.lane));
    let bytes = broker_bytes(&status.brokers) + lanes.map(lane_bytes).sum::<usize>();
    if cx.can_hold(bytes) { Ok(AdminAnswer::ClusterStatus(status).into()) } else { Err(OVERLOADED) }
}

/// Builds the broker and lane status from this broker's view. `replication` is the controller leader's report, if the
/// leader responded. Lists as many lanes after `lanes_after` as fit into a frame.
pub(crate) fn cluster_status(
    cx: &Cx<'_>,
    members: Option<&Members>,
    metadata_leader: Option<BrokerId>,
    replication: Option<&ReplicationStatus>,
    lanes_after: LaneId,
) -> ClusterStatusReply {
    let state = cx.view.state();
    let own = own_record(cx.config);
    // A standalone broker is not registered in the metadata.
    let alone = (!cx.config.is_clustered()).then_some(&own);
    let broker = |record: &BrokerRecord| BrokerStatus {
        id: record.id,
        address: record.address,
        rack: record.rack.to_string(),
        shards: record.shards,
        pools: record.options.pools.clone(),
        incarnation: record.incarnation,
        is_alive: match replication {
            _ if record.id == cx.config.broker => Some(true),
            Some(replication) => Some(replication.reachable.contains(&record.id)),
            None => None,
        },
        is_draining: state.is_draining(record.id),
        kafka: cx.view.kafka_addresses(record.id, ListenerName::MAIN).unwrap_or_default(),
        disks: disks(
            record,
            replication.and_then(|status| status.usage.reported_disks(state, record.id)),
        ),
        cluster_version: record.cluster_version,
    };

    // Group members and brokers have the same ids.
    let ids = |of: fn(&Members) -> &[ReplicaId]| -> Vec<BrokerId> {
        let ids = members.map_or(&[][..], of).iter();
        ids.copied().filter_map(broker_of).collect()
    };
    let mut voters = ids(|members| &members.voters);
    // During a membership change, both voter sets count.
    voters.extend(ids(|members| &members.voters_outgoing));
    voters.sort_unstable();
    voters.dedup();

    let brokers: Vec<BrokerStatus> = state.brokers().chain(alone).map(broker).collect();
    let rest = state.lanes().get(lanes_after.0 as usize..).unwrap_or_default();
    let mut lanes = Vec::new();
    let mut bytes = broker_bytes(&brokers);
    for lane in rest {
        bytes += lane_bytes(lane);
        if bytes > cx.config.frame_bytes_max {
            break;
        }
        lanes.push(lane_status(lane, replication));
    }

    ClusterStatusReply {
        has_more_lanes: lanes.len() < rest.len(),
        replicas_wanted: cx.config.replicas_wanted(state),
        copy_bytes_per_second: state.settings().copy_bytes_per_second,
        cluster_version: state.settings().version,
        healing: replication.and_then(|replication| replication.healing),
        voters,
        learners: ids(|members| &members.learners),
        version: cx.view.version(),
        me: cx.config.broker,
        metadata_leader,
        brokers,
        lanes,
    }
}

/// The controller leader's own status, with all lanes.
pub(super) fn whole_status(
    cx: &Cx<'_>,
    members: &Members,
    replication: &ReplicationStatus,
) -> ClusterStatusReply {
    let (me, lanes) = (Some(cx.config.broker), cx.view.state().lanes());
    let mut status = cluster_status(cx, Some(members), me, Some(replication), LaneId(0));
    let rest = lanes.iter().skip(status.lanes.len());
    status.lanes.extend(rest.map(|lane| lane_status(lane, Some(replication))));
    ClusterStatusReply { has_more_lanes: false, ..status }
}

fn disks(record: &BrokerRecord, reported: Option<&[DiskUsage]>) -> Vec<DiskStatus> {
    let disk = |directory: &DirectoryId| {
        let usage = reported.unwrap_or_default().iter().find(|usage| usage.directory == *directory);
        let free_bytes = usage.and_then(|usage| usage.free_bytes);
        DiskStatus {
            disk: directory.0,
            free_bytes,
            has_failed: usage.is_some() && free_bytes.is_none(),
        }
    };
    record.directories.iter().map(disk).collect()
}

fn files(lane: &LaneRecord, replica: &LaneReplica, usage: Option<&Usage>) -> ReplicaFiles {
    let reported = usage.and_then(|usage| usage.replica(lane.id, replica.broker));
    let disk_move = lane.disk_move.filter(|disk_move| disk_move.broker == replica.broker);
    ReplicaFiles {
        disk: replica.directory.0,
        bytes: reported.map(|files| files.bytes),
        moving_to_disk: disk_move.map(|disk_move| disk_move.to.0),
        moved_bytes: disk_move.and(reported).map_or(0, |files| files.moved_bytes),
        erasing_bytes: usage
            .and_then(|usage| usage.erasure(lane, replica.broker))
            .map(|files| files.bytes_left),
    }
}

fn lane_status(lane: &LaneRecord, replication: Option<&ReplicationStatus>) -> LaneStatus {
    let leader = lane.leader_id();
    // Replication status of an earlier epoch is outdated.
    let progress = replication.and_then(|replication| replication.lane(lane.id));
    let progress = progress.filter(|progress| leader.is_some() && progress.epoch == lane.epoch);
    let is_serving = progress.is_some() || !lane.is_replicated();

    let replica = |replica: &LaneReplica| {
        let broker = replica.broker;
        let files = files(lane, replica, replication.map(|status| &status.usage));
        let follower = progress.and_then(|progress| Some((progress, progress.follower(broker)?)));
        // A leader is shown as behind only if its own disk does not keep up.
        if leader == Some(broker) && follower.is_none_or(|(_, own)| own.is_caught_up) {
            let behind = is_serving.then_some(0);
            return ReplicaStatus { broker, behind, is_caught_up: is_serving, files };
        }
        ReplicaStatus {
            broker,
            behind: follower.map(|(progress, follower)| progress.lag(follower)),
            is_caught_up: follower.is_some_and(|(_, follower)| follower.is_caught_up),
            files,
        }
    };

    let before = lane.previous_replicas.iter().flat_map(|before| before.iter());
    let rates = replication
        .and_then(|replication| replication.rates(lane.id))
        .filter(|_| progress.is_some());
    LaneStatus {
        lane: lane.id,
        epoch: lane.epoch,
        leader,
        is_serving,
        moving_to: lane.transfer.map(|moving| moving.to),
        replicas: lane.replicas.iter().map(replica).collect(),
        adding: lane.adding_replicas().map(replica).collect(),
        is_erasing: lane.erasure.is_some(),
        class: lane.class,
        before: before.map(|replica| replica.broker).collect(),
        load: rates.map(|rates| LaneLoad {
            load: rates.load(lane.replicas.len() - 1),
            bytes_in: rates.bytes_in,
            records_in: rates.records_in,
            bytes_out: rates.bytes_out,
            requests: rates.requests,
        }),
    }
}
