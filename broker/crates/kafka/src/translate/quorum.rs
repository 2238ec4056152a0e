//! DescribeQuorum: the members and the leader of the metadata Raft group.

use corelog_api::{AdminRequest, Reply};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{AdminAnswer, ClusterStatus, ClusterStatusReply};

use super::changes::{Failure, error_of};
use crate::message::{
    DescribeQuorumRequest, DescribeQuorumResponse, DescribeQuorumResponsePartition,
    DescribeQuorumResponseReplicaState, DescribeQuorumResponseTopic,
};
use crate::{Broker, KafkaError};

/// Kafka's name for the metadata log, whose only partition is 0.
const METADATA_TOPIC: &str = "__cluster_metadata";

const UNKNOWN: i64 = -1;

pub(super) async fn describe_quorum(
    broker: &Broker,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let mut response = DescribeQuorumResponse::default();
    if let Err(denial) = broker.require_cluster(Operation::Describe) {
        (response.error_code, response.error_message) = error_of::<()>(Err(denial.into()));
        return response;
    }

    let names_one_log = matches!(&request.topics[..], [topic] if topic.partitions.len() == 1);
    for topic in request.topics {
        let mut partitions = Vec::new();
        for partition in topic.partitions {
            let partition_index = partition.partition_index;
            let is_metadata = topic.topic_name == METADATA_TOPIC && partition_index == 0;
            partitions.push(match names_one_log && is_metadata {
                true => quorum(broker).await,
                false => DescribeQuorumResponsePartition {
                    partition_index,
                    error_code: KafkaError::UNKNOWN_TOPIC_OR_PARTITION,
                    ..Default::default()
                },
            });
        }
        response
            .topics
            .push(DescribeQuorumResponseTopic { topic_name: topic.topic_name, partitions });
    }
    response
}

async fn quorum(broker: &Broker) -> DescribeQuorumResponsePartition {
    let without_lanes = ClusterStatus { lanes_after: LaneId(u32::MAX) };
    let described = match broker.call(AdminRequest::call(without_lanes)).await {
        Ok(Reply::Admin(ref answer)) if let AdminAnswer::ClusterStatus(status) = &**answer => {
            describe(broker, status)
        }
        Ok(reply) => unreachable!("{reply:?} answers another request"),
        Err(refusal) => Err(refusal.into()),
    };
    described.unwrap_or_else(|Failure { code, message }| DescribeQuorumResponsePartition {
        error_code: code,
        error_message: Some(message),
        ..Default::default()
    })
}

fn describe(
    broker: &Broker,
    status: &ClusterStatusReply,
) -> Result<DescribeQuorumResponsePartition, Failure> {
    let view = broker.view();
    // If there is one node per shard, the metadata Raft group is reported as running on each broker's first node.
    let node_of = |id: BrokerId| view.nodes().find(|node| node.broker == id).map(|node| node.id);
    let Some(leader_id) = status.metadata_leader.and_then(node_of) else {
        let message = "this broker knows no controller: see `corelog cluster status`";
        return Err(Failure::new(KafkaError::NOT_LEADER_OR_FOLLOWER, message));
    };

    // The controller reports whether it is in contact with a member, but not the member's progress. So if the
    // controller is in contact with a member, that member is reported as having reached the high watermark.
    let high_watermark = status.version.cast_signed();
    let state_of = |&id: &BrokerId| {
        let has_contact = status.broker(id).is_some_and(|member| member.is_alive == Some(true));
        let (log_end_offset, timestamp) = match has_contact {
            true => (high_watermark, broker.now().wall.0),
            false => (UNKNOWN, UNKNOWN),
        };
        Some(DescribeQuorumResponseReplicaState {
            replica_id: node_of(id)?,
            log_end_offset,
            last_fetch_timestamp: timestamp,
            last_caught_up_timestamp: timestamp,
            ..Default::default()
        })
    };
    Ok(DescribeQuorumResponsePartition {
        leader_id,
        leader_epoch: UNKNOWN as i32,
        high_watermark,
        current_voters: status.voters.iter().filter_map(state_of).collect(),
        observers: status.learners.iter().filter_map(state_of).collect(),
        ..Default::default()
    })
}
