//! Cluster status and operations (drain, transfer, reassign…), as requested by an operator. Shard 0 answers both:
//! the controller collects the status, and operations are changes of the metadata.

use corelog_base::io::connection::Conn;
use corelog_controller::membership::broker_of;
use corelog_controller::raft::{Members, ReplicaId};
use corelog_controller::status::ReplicationStatus;
use corelog_controller::{BrokerRecord, LaneRecord};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::{
    BrokerStatus, ClusterStatusReply, LANES_MAX, LaneLoad, LaneStatus, Operate, OperateReply,
    ReplicaStatus,
};

use super::topics::{AdminHandler, LocalChange};
use crate::Cx;
use crate::lanes::lane::ReplyTarget;
use crate::route::forward::{Forward, ForwardKind};
use crate::step::message::{Answer, Change, Refusal, ShardMessage};
use crate::wire::replies::OVERLOADED;

/// Upper bounds for a lane, a replica and a broker in a reply, in bytes.
const LANE_BYTES: usize = 176;
const REPLICA_BYTES: usize = 40;
const BROKER_BYTES: usize = 512;

impl AdminHandler<'_> {
    pub(crate) fn on_operate(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        operate: Operate,
    ) -> Option<LocalChange> {
        let Operate { operation, check_only, .. } = operate;
        let change = Change::Operate { operation, check_only };
        self.ask_change(cx, conn, ForwardKind::Operate { conn, correlation }, change)
    }

    pub(crate) fn on_operated(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        answer: Answer,
    ) {
        let reply = match answer {
            Answer::Operated(result) => Ok(OperateReply { result }),
            Answer::Refused(refusal) => Err(refusal),
            answer => unreachable!("an operation was answered with {answer:?}"),
        };
        self.connections.reply(cx, conn, correlation, FrameKind::Operate, reply);
    }

    pub(crate) fn on_cluster_status_answer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        answer: Answer,
    ) {
        let Answer::ClusterStatus(reply) = answer else {
            unreachable!("a question about the cluster was answered with {answer:?}")
        };
        let replicas: usize = reply.lanes.iter().map(|lane| lane.replicas.len()).sum();
        let bytes = reply.brokers.len() * BROKER_BYTES
            + reply.lanes.len() * LANE_BYTES
            + replicas * REPLICA_BYTES;
        let refusal = match reply.lanes.len() {
            count if count > LANES_MAX || bytes > cx.config.frame_bytes_max => {
                Some(Refusal::new(ErrorCode::LimitReached, "too many lanes for one reply"))
            }
            _ if !cx.can_hold(bytes) => Some(OVERLOADED),
            _ => None,
        };
        let reply = refusal.map_or(Ok(*reply), Err);
        self.connections.reply(cx, conn, correlation, FrameKind::ClusterStatus, reply);
    }

    /// Handles a request for the cluster status. On shard 0 it returns where the controller's answer goes.
    pub(crate) fn on_cluster_status(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
    ) -> Option<ReplyTarget> {
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.requests += 1;
        }
        let shard = ShardId(0);
        let kind = ForwardKind::ClusterStatus { conn, correlation };
        let forward = Forward { shard, kind, held_bytes: 512 };
        if cx.config.shard == shard {
            *cx.held_bytes += forward.held_bytes;
            return Some(ReplyTarget::FanOut(self.forwards.insert(forward)));
        }
        let message = |token| ShardMessage::ClusterStatus { token };
        if self.forwards.send(cx, forward, message).is_none() {
            self.connections.end_request(conn);
            let kind = FrameKind::ClusterStatus.to_wire();
            self.connections.refuse_conn(cx, conn, correlation, kind, OVERLOADED);
        }
        None
    }
}

/// Builds the status of brokers and lanes from this broker's view. `survey`: replication status from the metadata
/// leader, if it answered.
pub(crate) fn cluster_status(
    cx: &Cx<'_>,
    members: Option<&Members>,
    metadata_leader: Option<BrokerId>,
    survey: Option<&ReplicationStatus>,
) -> ClusterStatusReply {
    let state = cx.view.state();
    let own = crate::cluster::own_record(cx.config);
    // A single broker is not registered in the metadata.
    let alone = (!cx.config.is_clustered()).then_some(&own);
    let broker = |record: &BrokerRecord| BrokerStatus {
        id: record.id,
        address: record.address,
        rack: record.rack.to_string(),
        shards: record.shards,
        incarnation: record.incarnation,
        is_alive: match survey {
            _ if record.id == cx.config.broker => Some(true),
            Some(survey) => Some(survey.reachable.contains(&record.id)),
            None => None,
        },
        is_draining: state.is_draining(record.id),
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
        lanes: state.lanes().iter().map(|lane| lane_status(lane, survey)).collect(),
    }
}

fn lane_status(lane: &LaneRecord, survey: Option<&ReplicationStatus>) -> LaneStatus {
    let leader = lane.leader_id();
    // Replication status of an earlier epoch is outdated.
    let progress = survey.and_then(|survey| survey.lane(lane.id));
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
    let rates = survey.and_then(|survey| survey.rates(lane.id)).filter(|_| progress.is_some());
    LaneStatus {
        lane: lane.id,
        epoch: lane.epoch,
        leader,
        is_serving,
        moving_to: lane.transfer.map(|moving| moving.to),
        replicas: lane.replicas.iter().map(|it| replica(it.broker)).collect(),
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
