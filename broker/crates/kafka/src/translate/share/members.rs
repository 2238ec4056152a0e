//! ShareGroupHeartbeat and ShareGroupDescribe.

use corelog_api::kafka_group::{
    CLIENT_TEXT_BYTES_MAX, ConsumerGroup, ConsumerHeartbeat, ConsumerHeartbeatReply,
    ConsumerMember, ConsumerReply, ConsumerRequest, ShareRequest,
};
use corelog_protocol::access::Operation;
use corelog_protocol::message::GroupHeartbeat;

use super::{check_group, error_of};
use crate::message::{
    ConsumerGroupHeartbeatResponse, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
    ShareGroupDescribeResponseDescribedGroup, ShareGroupDescribeResponseMember,
    ShareGroupHeartbeatRequest,
};
use crate::translate::consumer_groups::{describe_assignment, heartbeat_response};
use crate::translate::coordinator::{GroupFailure, WRONG_REPLY, ask_coordinator};
use crate::translate::repeats::Repeats;
use crate::translate::shortened;
use crate::{Broker, KafkaError};

/// The name of Kafka's only assignor for share groups.
const ASSIGNOR: &str = "simple";

pub async fn share_group_heartbeat(
    broker: &Broker,
    request: ShareGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let member_id = request.member_id.clone();
    heartbeat_response(broker, member_id, send_heartbeat(broker, request).await)
}

async fn send_heartbeat(
    broker: &Broker,
    request: ShareGroupHeartbeatRequest,
) -> Result<ConsumerHeartbeatReply, GroupFailure> {
    check_group(broker, Operation::Read, &request.group_id)?;
    let is_join = request.member_epoch == GroupHeartbeat::JOIN;
    let heartbeat = ConsumerHeartbeat {
        member: request.member_id,
        epoch: request.member_epoch,
        rack: request.rack_id.filter(|rack| !rack.is_empty()),
        topics: request.subscribed_topic_names,
        // A member owns no partitions, so it needs no time to release them.
        rebalance_timeout_ms: is_join.then_some(0),
        owned: is_join.then(Vec::new),
        client_id: shortened(broker.client_id(), CLIENT_TEXT_BYTES_MAX).to_owned(),
        client_host: broker.client_host(),
        ..ConsumerHeartbeat::default()
    };
    heartbeat.check().map_err(|rule| GroupFailure::new(KafkaError::INVALID_REQUEST, rule))?;
    let heartbeat = ConsumerRequest::Share(ShareRequest::Heartbeat(heartbeat));
    match ask_coordinator(broker, &request.group_id, heartbeat).await? {
        ConsumerReply::Heartbeat(reply) => Ok(reply),
        _ => Err(WRONG_REPLY.into()),
    }
}

pub async fn share_group_describe(
    broker: &Broker,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut repeats = Repeats::new();
    for group_id in request.group_ids.into_iter().filter(|id| repeats.admit(id.clone())) {
        let mut described = ShareGroupDescribeResponseDescribedGroup::default();
        match describe(broker, &group_id).await {
            Ok(group) => {
                described.group_state = group.state.into();
                (described.group_epoch, described.assignment_epoch) = (group.epoch, group.epoch);
                described.assignor_name = ASSIGNOR.into();
                let members = group.members.into_iter();
                described.members = members.map(|member| describe_member(broker, member)).collect();
                if request.include_authorized_operations {
                    described.authorized_operations = broker.group_operations(&group_id);
                }
            }
            Err(failure) => {
                (described.error_code, described.error_message) = error_of(Some(failure))
            }
        }
        groups.push(ShareGroupDescribeResponseDescribedGroup { group_id, ..described });
    }
    ShareGroupDescribeResponse { groups, ..Default::default() }
}

async fn describe(broker: &Broker, group: &str) -> Result<ConsumerGroup, GroupFailure> {
    check_group(broker, Operation::Describe, group)?;
    match ask_coordinator(broker, group, ConsumerRequest::Share(ShareRequest::Describe)).await? {
        ConsumerReply::Described(group) => Ok(group),
        _ => Err(WRONG_REPLY.into()),
    }
}

fn describe_member(broker: &Broker, member: ConsumerMember) -> ShareGroupDescribeResponseMember {
    ShareGroupDescribeResponseMember {
        member_id: member.id,
        rack_id: Some(member.rack).filter(|rack| !rack.is_empty()),
        member_epoch: member.epoch,
        client_id: member.client_id,
        client_host: member.client_host,
        subscribed_topic_names: member.subscription.topics,
        assignment: describe_assignment(broker, member.assigned),
    }
}
