//! The status of brokers and lanes, as an operator gets it.

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Refusal, Reply};
use corelog_controller::membership::broker_of;
use corelog_controller::raft::{Members, ReplicaId};
use corelog_controller::status::ReplicationStatus;
use corelog_controller::{BrokerRecord, LaneRecord};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{
    BrokerStatus, ClusterStatusReply, LANES_MAX, LaneLoad, LaneStatus, ReplicaStatus,
};

use super::registration::own_record;
use crate::Cx;

/// Upper bounds for a lane, a replica and a broker in a reply, in bytes.
const LANE_BYTES: usize = 176;
const REPLICA_BYTES: usize = 40;
const BROKER_BYTES: usize = 512;

/// Returns the status as a reply, unless it is too large for a frame or for the budget.
pub(super) fn status_reply(cx: &Cx<'_>, status: ClusterStatusReply) -> Result<Reply, Refusal> {
    let replicas: usize = status.lanes.iter().map(|lane| lane.replicas.len()).sum();
    let bytes = status.brokers.len() * BROKER_BYTES
        + status.lanes.len() * LANE_BYTES
        + replicas * REPLICA_BYTES;
    if status.lanes.len() > LANES_MAX || bytes > cx.config.frame_bytes_max {
        return Err(Refusal::new(ErrorCode::LimitReached, "too many lanes for one reply"));
    }
    if cx.can_hold(bytes) { Ok(Reply::ClusterStatus(Box::new(status))) } else { Err(OVERLOADED) }
}

/// Builds the status of brokers and lanes from this broker's view. `replication`: the report of the controller
/// leader, if it answered.
pub(crate) fn cluster_status(
    cx: &Cx<'_>,
    members: Option<&Members>,
    metadata_leader: Option<BrokerId>,
    replication: Option<&ReplicationStatus>,
) -> ClusterStatusReply {
    let state = cx.view.state();
    let own = own_record(cx.config);
    // A single broker is not registered in the metadata.
    let alone = (!cx.config.is_clustered()).then_some(&own);
    let broker = |record: &BrokerRecord| BrokerStatus {
        id: record.id,
        address: record.address,
        rack: record.rack.to_string(),
        shards: record.shards,
        incarnation: record.incarnation,
        is_alive: match replication {
            _ if record.id == cx.config.broker => Some(true),
            Some(replication) => Some(replication.reachable.contains(&record.id)),
            None => None,
        },
        is_draining: state.is_draining(record.id),
        kafka: cx.view.kafka_addresses(record.id).unwrap_or_default(),
    };
    // Group members and brokers have the same ids.
    let ids = |of: fn(&Members) -> &[ReplicaId]| -> Vec<BrokerId> {
        let ids = members.map_or(&[][..], of).iter();
        ids.copied().filter_map(broker_of).collect()
    };
    let mut voters = ids(|members| &members.voters);
    // During a membership change, both voter sets decide.
    voters.extend(ids(|members| &members.voters_outgoing));
    voters.sort_unstable();
    voters.dedup();
    ClusterStatusReply {
        voters,
        learners: ids(|members| &members.learners),
        version: cx.view.version(),
        me: cx.config.broker,
        metadata_leader,
        brokers: state.brokers().chain(alone).map(broker).collect(),
        lanes: state.lanes().iter().map(|lane| lane_status(lane, replication)).collect(),
    }
}

fn lane_status(lane: &LaneRecord, replication: Option<&ReplicationStatus>) -> LaneStatus {
    let leader = lane.leader_id();
    // Replication status of an earlier epoch is outdated.
    let progress = replication.and_then(|replication| replication.lane(lane.id));
    let progress = progress.filter(|progress| leader.is_some() && progress.epoch == lane.epoch);
    let is_serving = progress.is_some() || !lane.is_replicated();
    let replica = |broker: BrokerId| {
        if leader == Some(broker) {
            let behind = is_serving.then_some(0);
            return ReplicaStatus { broker, behind, is_caught_up: is_serving };
        }
        let follower = progress.and_then(|progress| Some((progress, progress.follower(broker)?)));
        ReplicaStatus {
            broker,
            behind: follower.map(|(progress, follower)| progress.lag(follower)),
            is_caught_up: follower.is_some_and(|(_, follower)| follower.is_caught_up),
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
        replicas: lane.replicas.iter().map(|member| replica(member.broker)).collect(),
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
